# Recording rules that give Google's names to Landline's metrics, and alerts. For Prometheus itself and, by the chart, for its
# operator. Counters keep the labels of their node: take rates first and sums after, as always.
#
# The labels namespace and job identify an installation. Every aggregation and every match keeps both, so that installations can
# share a Prometheus.
#
# Each runbook_url is a path in Landline's source tree. For links that a browser can open, replace the part before the # with the
# URL of your copy of that page. The chart does so with metrics.prometheusRule.runbookUrl.
groups:
  - name: landline-google-names
    rules:
      - record: pubsub_googleapis_com:topic_send_message_operation_count
        expr: landline_topic_send_messages_total
        labels: {monitored_resource: pubsub_topic}
      - record: pubsub_googleapis_com:topic_byte_cost
        expr: landline_topic_sent_bytes_total
        labels: {monitored_resource: pubsub_topic}
      - record: pubsub_googleapis_com:topic_send_request_count
        expr: landline_topic_send_requests_total
        labels: {monitored_resource: pubsub_topic}
      - record: pubsub_googleapis_com:subscription_num_undelivered_messages
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_num_undelivered_messages)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_oldest_unacked_message_age
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_oldest_unacked_message_age_seconds)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_num_outstanding_messages
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_num_outstanding_messages)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_backlog_bytes
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_backlog_bytes)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_num_retained_acked_messages
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_num_retained_acked_messages)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_open_streaming_pulls
        expr: sum by (namespace, job, project_id, subscription_id) (landline_subscription_open_streaming_pulls)
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_sent_message_count
        expr: landline_subscription_sent_messages_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_byte_cost
        expr: landline_subscription_sent_bytes_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_ack_message_count
        expr: landline_subscription_ack_messages_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_mod_ack_deadline_message_count
        expr: landline_subscription_mod_ack_deadline_messages_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_expired_ack_deadlines_count
        expr: landline_subscription_expired_ack_deadlines_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_dead_letter_message_count
        expr: landline_subscription_dead_letter_messages_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_pull_request_count
        expr: landline_subscription_pull_requests_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_streaming_pull_response_count
        expr: landline_subscription_streaming_pull_responses_total
        labels: {monitored_resource: pubsub_subscription}
      - record: pubsub_googleapis_com:subscription_push_request_count
        expr: landline_subscription_push_requests_total
        labels: {monitored_resource: pubsub_subscription}
  - name: landline-alerts
    rules:
      # A node that has never started has no metrics, so its target is recognized by the name of its job or container.
      - alert: LandlineDown
        expr: (up{job=~".*landline.*"} or up{container="landline"} or (up and on (namespace, job, instance) last_over_time(landline_build_info[1d]))) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "Prometheus cannot scrape the node. Check that it is running, and the log of its last start."
          runbook_url: "docs/operating/runbooks.md#landlinedown"
      - alert: LandlineNoNodes
        expr: group by (namespace, job) (last_over_time(landline_build_info[1d])) unless on (namespace, job) landline_build_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} reports metrics"
          description: "All nodes have stopped, or their pods cannot be created or scheduled."
          runbook_url: "docs/operating/runbooks.md#landlinenonodes"
      - alert: LandlineRestarting
        expr: changes(process_start_time_seconds[30m]) > 2 and on (namespace, job, instance) last_over_time(landline_build_info[30m])
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          description: "Check the log of the previous process, and whether it ran out of memory."
          runbook_url: "docs/operating/runbooks.md#landlinerestarting"
      - alert: LandlineNotReady
        expr: min by (namespace, job, instance) (landline_ready) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "The broker is unavailable or the node is draining. Run landline diagnose."
          runbook_url: "docs/operating/runbooks.md#landlinenotready"
      - alert: LandlineBacklogOld
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_oldest_unacked_message_age_seconds) > 600 unless on (namespace, job, project_id, subscription_id) (landline_subscription_paused == 1 or landline_audit_subscription_info)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.subscription_id }} have been unacknowledged for over ten minutes"
          description: "Subscribers are missing or cannot keep up: see open_streaming_pulls and sent_messages."
          runbook_url: "docs/operating/runbooks.md#landlinebacklogold"
      - alert: LandlinePausedBacklogExpires
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_retention_used_ratio) > 0.8 and on (namespace, job, project_id, subscription_id) landline_subscription_paused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subscription_id }} is paused, and its oldest messages will expire soon"
          description: "Resume it, or increase its message retention."
          runbook_url: "docs/operating/runbooks.md#landlinepausedbacklogexpires"
      - alert: LandlineTopicDeleted
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_topic_deleted) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The topic of {{ $labels.subscription_id }} was deleted, so it receives no messages"
          description: "If that was a mistake, do not delete the subscription or create the topic. landline diagnose names the topic, and the command that brings it back."
          runbook_url: "docs/operating/runbooks.md#landlinetopicdeleted"
      - alert: LandlineTopicIncomplete
        expr: max by (namespace, job, project_id, topic_id) (landline_topic_incomplete) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic_id }} rejects publishes, because an undo, a restore or an apply has not finished"
          description: "If the command was interrupted, run it again. The topic's label landline-incomplete names it."
          runbook_url: "docs/operating/runbooks.md#landlinetopicincomplete"
      - alert: LandlineWaitingKeysLimit
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_waiting_keys_limit_reached) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subscription_id }} delivers no new messages, because too many ordering keys wait"
          description: "Raise the memory limit of the nodes, or publish scheduled messages without ordering keys."
          runbook_url: "docs/operating/runbooks.md#landlinewaitingkeyslimit"
      - alert: LandlineLeasesExpire
        expr: sum by (namespace, job, project_id, subscription_id) (rate(landline_subscription_expired_ack_deadlines_total[10m])) > 0.1 * sum by (namespace, job, project_id, subscription_id) (rate(landline_subscription_sent_messages_total[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Ack deadlines expire for over 10% of deliveries on {{ $labels.subscription_id }}"
          description: "Its consumers take longer than the ack deadline, or exit without a nack."
          runbook_url: "docs/operating/runbooks.md#landlineleasesexpire"
      # Without its topic, a dead letter does not wait but returns to the subscription. The range exceeds the longest ack deadline.
      - alert: LandlineDeadLettersStuck
        expr: max by (namespace, job, project_id, subscription_id) (landline_subscription_num_dead_letters > 0 or increase(landline_subscription_returned_dead_letters_total[12m]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Dead letters of {{ $labels.subscription_id }} are not forwarded"
          description: "Its dead-letter topic is most likely missing."
          runbook_url: "docs/operating/runbooks.md#landlinedeadlettersstuck"
      - alert: LandlinePushFails
        expr: sum by (namespace, job, project_id, subscription_id) (rate(landline_subscription_push_requests_total{response_class!="ack"}[10m])) > 0.5 * sum by (namespace, job, project_id, subscription_id) (rate(landline_subscription_push_requests_total[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Most pushes of {{ $labels.subscription_id }} fail"
          description: "response_class shows how the endpoint responds."
          runbook_url: "docs/operating/runbooks.md#landlinepushfails"
      - alert: LandlineErrors
        expr: sum by (namespace, job, instance) (rate(landline_requests_total{code=~"INTERNAL|UNAVAILABLE|UNKNOWN|DATA_LOSS"}[5m])) > 0.01 * sum by (namespace, job, instance) (rate(landline_requests_total[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails more than 1% of requests"
          description: "Check the node's log."
          runbook_url: "docs/operating/runbooks.md#landlineerrors"
      - alert: LandlineShortOfSpace
        expr: max by (namespace, job, instance) (landline_broker_short_of_space) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The broker of {{ $labels.instance }} is out of space"
          description: "Publishes are rejected, or soon will be. Enlarge the volume, Redis's maxmemory or PostgreSQL's max_size, or reduce the backlog."
          runbook_url: "docs/operating/runbooks.md#landlineshortofspace"
      - alert: LandlineLargestBacklog
        expr: topk by (namespace, job) (1, max by (namespace, job, project_id, subscription_id) (landline_subscription_backlog_bytes) > 0) and on (namespace, job) landline_broker_short_of_space == 1
        labels: {severity: warning}
        annotations:
          summary: "The broker is out of space, and {{ $labels.project_id }}/{{ $labels.subscription_id }} has the largest backlog"
          description: "It holds {{ $value | humanize1024 }}B. Consume it, purge it, shorten its retention or delete it."
          runbook_url: "docs/operating/runbooks.md#landlinelargestbacklog"
      - alert: LandlineStaleSentinels
        expr: max by (namespace, job) (max_over_time(landline_broker_stale_sentinels[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} unreachable Sentinels count towards the majority that {{ $labels.job }} needs"
          description: "If they were replaced, run SENTINEL RESET with the master's name on each Sentinel, 30 seconds apart. If they are running, list them in BROKER_URL."
          runbook_url: "docs/operating/runbooks.md#landlinestalesentinels"
      - alert: LandlineDurabilityAtRisk
        expr: max by (namespace, job) (landline_durability_risks) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A crash or failover of the broker of {{ $labels.job }}, or of an export's database, can lose confirmed messages"
          description: "The node's log, the console and landline diagnose name the cause and the setting to change."
          runbook_url: "docs/operating/runbooks.md#landlinedurabilityatrisk"
      - alert: LandlineCorruptData
        expr: max by (namespace, job, instance) (landline_broker_corrupt_records_total) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt data since it started"
          description: "The node's log names the files and what was lost. Check the disk, stop the node and run landline verify."
          runbook_url: "docs/operating/runbooks.md#landlinecorruptdata"
      - alert: LandlineSlowSyncs
        expr: histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(landline_broker_sync_duration_seconds_bucket[10m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than half a second"
          description: "Publishes wait for them: the disk is too slow or shared."
          runbook_url: "docs/operating/runbooks.md#landlineslowsyncs"
      - alert: LandlineFilesRunOut
        expr: max by (namespace, job, instance) (process_open_fds / process_max_fds and on (namespace, job, instance) landline_build_info) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of its file descriptors"
          description: "Each connection uses one. Raise the limit or lower MAX_CONNECTIONS."
          runbook_url: "docs/operating/runbooks.md#landlinefilesrunout"
      - alert: LandlineFileNotReloaded
        expr: max by (namespace, job, instance, file) (landline_file_reload_failed) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reload its {{ $labels.file }} file, and uses the last valid version"
          description: "No change in the file takes effect, not even a revocation. landline diagnose names the file and the error."
          runbook_url: "docs/operating/runbooks.md#landlinefilenotreloaded"
      - alert: LandlineEncryptionKeyMissing
        expr: max by (namespace, job, key) (landline_encryption_key_missing) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A node lacks the encryption key {{ $labels.key }}"
          description: "Publishes that need the key fail, and its messages wait until their retention ends. landline diagnose names them."
          runbook_url: "docs/operating/runbooks.md#landlineencryptionkeymissing"
      - alert: LandlineEncryptionKeysDiffer
        expr: max by (namespace, job) (landline_encryption_keys_differ) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The nodes have different encryption keys"
          description: "A rotation or an erasure is not in effect until every node has the same file. landline diagnose names the nodes."
          runbook_url: "docs/operating/runbooks.md#landlineencryptionkeysdiffer"
      - alert: LandlineCertificateExpiresSoon
        expr: min by (namespace, job, instance, listener) (landline_tls_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.listener }} certificate of {{ $labels.instance }} expires within a week"
          description: "Renew it. If the file has already been replaced, the node's log says why it was rejected."
          runbook_url: "docs/operating/runbooks.md#landlinecertificateexpiressoon"
      # gRPC clients wait up to two minutes between attempts.
      - alert: LandlineHandshakesFail
        expr: sum by (namespace, job, listener, cause) (rate(landline_tls_handshake_failures_total{cause!="reset"}[3m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "TLS handshakes keep failing on the {{ $labels.listener }} port of {{ $labels.job }}: {{ $labels.cause }}"
          description: "The nodes' logs name a client and its error. After a renewal, check that clients trust the certificate's CA."
          runbook_url: "docs/operating/runbooks.md#landlinehandshakesfail"
      - alert: LandlineBackupFailed
        expr: sum by (namespace, job, instance) (increase(landline_backups_total{outcome="failed"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A backup from {{ $labels.instance }} failed in the last hour"
          description: "Check the output of landline backup and the node's log."
          runbook_url: "docs/operating/runbooks.md#landlinebackupfailed"
      - alert: LandlineAuditRecordsUnpublished
        expr: sum by (namespace, job, instance) (increase(landline_audit_unpublished_records_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Audit records of {{ $labels.instance }} did not reach AUDIT_TOPIC in the last hour"
          description: "The node's log has the records and the cause."
          runbook_url: "docs/operating/runbooks.md#landlineauditrecordsunpublished"
      - alert: LandlineQuotaNearLimit
        expr: max by (namespace, job, project_id, quota) (landline_project_quota_usage / landline_project_quota_limit) >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Project {{ $labels.project_id }} uses 80% or more of the quota {{ $labels.quota }}"
          description: "Reduce the usage, or raise the limit under quotas in AUTH_POLICY_FILE."
          runbook_url: "docs/operating/runbooks.md#landlinequotanearlimit"
      - alert: LandlineQuotaExceeded
        expr: sum by (namespace, job, project_id, quota) (increase(landline_project_quota_refusals_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The quota {{ $labels.quota }} is rejecting requests of project {{ $labels.project_id }}"
          description: "Reduce the usage, or raise the limit under quotas in AUTH_POLICY_FILE."
          runbook_url: "docs/operating/runbooks.md#landlinequotaexceeded"
      - alert: LandlineKeyExpiresSoon
        expr: min by (namespace, job, key_id) (landline_key_expiry_timestamp_seconds) - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The service account key {{ $labels.key_id }} expires within a week, or has expired"
          description: "landline keys list --long shows its account. Replace the key, and then delete it."
          runbook_url: "docs/operating/runbooks.md#landlinekeyexpiressoon"
      # A node does not see a job that never reaches it. These series come from kube-state-metrics.
      - alert: LandlineBackupJobFailed
        expr: >-
          max by (namespace, cronjob) (kube_cronjob_status_last_schedule_time{cronjob=~".*landline.*-backup"}
          unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time
          unless kube_cronjob_status_active > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The latest job of {{ $labels.namespace }}/{{ $labels.cronjob }} failed"
          description: "Check the job's events and the logs of its pods."
          runbook_url: "docs/operating/runbooks.md#landlinebackupjobfailed"
      - alert: LandlineBackupTooOld
        expr: >-
          time() - (max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{cronjob=~".*landline.*-backup"})
          or max by (namespace, cronjob) (kube_cronjob_created{cronjob=~".*landline.*-backup"})) > 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.cronjob }} has made no backup for {{ $value | humanizeDuration }}"
          description: "Check that the CronJob is not suspended, and the logs of its pods."
          runbook_url: "docs/operating/runbooks.md#landlinebackuptooold"
