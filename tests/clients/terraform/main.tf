variable "updated" { default = false }

resource "google_pubsub_schema" "order" {
  name = "order"
  type = "AVRO"
  definition = jsonencode({
    type   = "record"
    name   = "Order"
    fields = [for name in var.updated ? ["id", "total"] : ["id"] : { name = name, type = "int", default = 0 }]
  })
}

resource "google_pubsub_topic" "checked" {
  name                       = "checked"
  labels                     = { team = var.updated ? "billing" : "shop" }
  message_retention_duration = var.updated ? null : "86400s"
  schema_settings {
    schema   = google_pubsub_schema.order.id
    encoding = "JSON"
  }
}

resource "google_pubsub_subscription" "pull" {
  name                         = "pull"
  topic                        = google_pubsub_topic.checked.id
  ack_deadline_seconds         = var.updated ? 60 : 20
  filter                       = "attributes.region = \"eu\""
  enable_message_ordering      = true
  enable_exactly_once_delivery = true
  retain_acked_messages        = var.updated
  expiration_policy { ttl = "" }
  retry_policy { minimum_backoff = "1.5s" }
  dead_letter_policy {
    dead_letter_topic     = google_pubsub_topic.orders.id
    max_delivery_attempts = var.updated ? 10 : 5
  }
}

resource "google_pubsub_subscription" "push" {
  name  = "push"
  topic = google_pubsub_topic.checked.id
  # Nothing is published, so the endpoint is never called.
  push_config {
    push_endpoint = "http://localhost/${var.updated ? "new" : "old"}"
    no_wrapper { write_metadata = true }
  }
  message_transforms {
    javascript_udf {
      function_name = "keep"
      code          = "function keep(message, metadata) { return message; }"
    }
  }
}

resource "google_pubsub_topic_iam_member" "publisher" {
  topic  = google_pubsub_topic.checked.id
  role   = "roles/pubsub.publisher"
  member = "serviceAccount:orders@shop.example"
}

resource "google_pubsub_subscription_iam_member" "subscriber" {
  subscription = google_pubsub_subscription.pull.name
  role         = "roles/pubsub.subscriber"
  member       = "serviceAccount:billing@shop.example"
}
