variable "port" {}
variable "updated" { default = false }

provider "google" {
  project                         = "shop"
  access_token                    = "unused"
  pubsub_custom_endpoint          = "http://127.0.0.1:${var.port}/v1/"
  add_terraform_attribution_label = false
}

resource "google_pubsub_topic" "orders" {
  name = "orders"
}

resource "google_pubsub_subscription" "files" {
  name  = "files"
  topic = google_pubsub_topic.orders.id
  cloud_storage_config {
    bucket                   = "archive"
    filename_prefix          = "orders/"
    filename_datetime_format = "YYYY-MM-DD/hh_mm_ssZ"
    max_duration             = var.updated ? "60s" : "120s"
    max_bytes                = var.updated ? null : 1000000
    avro_config { write_metadata = !var.updated }
  }
}

resource "google_pubsub_subscription" "rows" {
  name  = "rows"
  topic = google_pubsub_topic.orders.id
  bigquery_config {
    table                 = "shop.sales.orders"
    use_table_schema      = var.updated
    service_account_email = "exporter@shop.example"
  }
}

resource "google_pubsub_subscription" "switching" {
  name                 = "switching"
  topic                = google_pubsub_topic.orders.id
  ack_deadline_seconds = 300
  dynamic "bigquery_config" {
    for_each = var.updated ? [] : [1]
    content { table = "shop:sales.orders" }
  }
  dynamic "cloud_storage_config" {
    for_each = var.updated ? [1] : []
    content { bucket = "lake" }
  }
}
