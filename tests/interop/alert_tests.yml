# Unit tests of deploy/monitoring/alerts.yml, for `promtool test rules`. Samples are one minute apart.
rule_files: [../../deploy/monitoring/alerts.yml]
tests:
  # Jobs of other software stay silent: https://github.com/cozystack/cozystack/issues/1443
  - interval: 1m
    input_series:
      - { series: 'up{job="a",instance="n1"}', values: '1x4 0x60' }
      - { series: 'millrace_shards{job="a",instance="n1"}', values: '2x4 stale' }
      - { series: 'up{job="other",instance="n1"}', values: '0x65' }
    alert_rule_test:
      - { alertname: MillraceNodeDown, eval_time: 5m, exp_alerts: [] }
      - alertname: MillraceNodeDown
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 is down or cannot be scraped"
              description: "Check the process, its host and the admin port."
  - interval: 1m
    input_series:
      - { series: 'millrace_shards{job="a",instance="n1"}', values: '2x1 stale' }
      - { series: 'millrace_shards{job="a",instance="n2"}', values: '2x4 stale' }
      - { series: 'millrace_shards{job="b",instance="n1"}', values: '2x10' }
    alert_rule_test:
      - { alertname: MillraceClusterDown, eval_time: 0m, exp_alerts: [] }
      - { alertname: MillraceClusterDown, eval_time: 5m, exp_alerts: [] }
      - alertname: MillraceClusterDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: "a: no node responds"
              description: "All nodes are down, or Prometheus no longer finds them."
  # The broker that is cut off still has metadata in which it is not fenced.
  - interval: 1m
    input_series:
      - { series: 'millrace_broker_fenced{job="a",instance="n1",broker="3"}', values: '0x4 1x6 0' }
      - { series: 'millrace_quorum_has_leader{job="a",instance="n1"}', values: '1x12' }
      - { series: 'millrace_broker_fenced{job="a",instance="n3",broker="3"}', values: '0x12' }
      - { series: 'millrace_quorum_has_leader{job="a",instance="n3"}', values: '0x12' }
    alert_rule_test:
      - { alertname: MillraceBrokerFenced, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceBrokerFenced, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceBrokerFenced
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, broker: 3 }
            exp_annotations:
              summary: "a: broker 3 is fenced"
              description: "The broker is down or cut off from the controller. Start it, or remove it from the cluster."
  # An election does not fire it, and another cluster does not hide it:
  # https://github.com/canonical/kafka-operator/pull/252, https://github.com/redhat-developer/observability-operator/pull/4
  - interval: 1m
    input_series:
      - { series: 'millrace_quorum_has_leader{job="a",instance="n1",namespace="x"}', values: '1 0 1 1 1 0 0 1' }
      - { series: 'millrace_quorum_has_leader{job="a",instance="n2",namespace="x"}', values: '0x7' }
      - { series: 'millrace_quorum_has_leader{job="a",instance="n1",namespace="y"}', values: '1x7' }
    alert_rule_test:
      - { alertname: MillraceNoActiveController, eval_time: 1m, exp_alerts: [] }
      - { alertname: MillraceNoActiveController, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceNoActiveController, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceNoActiveController
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, namespace: x }
            exp_annotations:
              summary: "a: there is no active controller"
              description: "Failed leaders cannot be replaced. Bring back a majority of the voters."
  - interval: 1m
    input_series:
      - { series: 'millrace_quorum_voters{job="a",instance="n1"}', values: '3x12' }
      - { series: 'millrace_quorum_voters_reachable{job="a",instance="n1"}', values: '3x4 2x6 3' }
    alert_rule_test:
      - { alertname: MillraceQuorumDegraded, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceQuorumDegraded, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceQuorumDegraded
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: "a: a node cannot reach 1 of the voters"
              description: "Restart no other voter until they are back."
  - interval: 1m
    input_series:
      - { series: 'millrace_quorum_epoch{job="a",instance="n1"}', values: '1+1x6 7x20' }
    alert_rule_test:
      - { alertname: MillraceControllerFlaps, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceControllerFlaps, eval_time: 25m, exp_alerts: [] }
      - alertname: MillraceControllerFlaps
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: "a: the controller is elected repeatedly"
              description: "Check the voters' disks and the network between them."
  # Neither the sawtooth of retention nor a mostly empty disk fires it.
  - interval: 1m
    input_series:
      - { series: 'millrace_log_dir_free_bytes{job="a",instance="n1",path="/a"}', values: '390-1x90' }
      - { series: 'millrace_log_dir_capacity_bytes{job="a",instance="n1",path="/a"}', values: '1000x90' }
      - { series: 'millrace_log_dir_free_bytes{job="a",instance="n1",path="/retention"}', values: '300-5x9 300-5x9 300-5x9 300-5x9 300-5x9 300-5x9 300-5x9 300-5x9 300-5x9' }
      - { series: 'millrace_log_dir_capacity_bytes{job="a",instance="n1",path="/retention"}', values: '1000x90' }
      - { series: 'millrace_log_dir_free_bytes{job="a",instance="n1",path="/new"}', values: '990-5x90' }
      - { series: 'millrace_log_dir_capacity_bytes{job="a",instance="n1",path="/new"}', values: '1000x90' }
    alert_rule_test:
      - { alertname: MillraceDiskWillFill, eval_time: 14m, exp_alerts: [] }
      - alertname: MillraceDiskWillFill
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, path: /a }
            exp_annotations:
              summary: "n1: /a will be full within 6 hours"
              description: "Shorten retention, move partitions or add space."
  - interval: 1m
    input_series:
      - { series: 'millrace_log_dir_free_bytes{job="a",instance="n1",path="/a"}', values: '10x4 5x6 50' }
      - { series: 'millrace_log_dir_capacity_bytes{job="a",instance="n1",path="/a"}', values: '100x12' }
    alert_rule_test:
      - { alertname: MillraceDiskSpaceLow, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceDiskSpaceLow, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceDiskSpaceLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1, path: /a }
            exp_annotations:
              summary: "n1: /a has 5% free space"
              description: "Shorten retention, move partitions or add space."
  - interval: 1m
    input_series:
      - { series: 'millrace_certificate_expiry_timestamp_seconds{job="a",instance="n1",listener="SSL"}', values: '1209870x6 9000000' }
    alert_rule_test:
      - { alertname: MillraceCertificateExpiring, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceCertificateExpiring, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceCertificateExpiring
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, listener: SSL }
            exp_annotations:
              summary: "n1: the certificate of SSL expires within 14 days"
              description: "Renew the certificate or its CA. The broker reloads the files without a restart."
  - interval: 1m
    input_series:
      - { series: 'millrace_certificate_expiry_timestamp_seconds{job="a",instance="n1",listener="SSL"}', values: '270x6 9000000' }
    alert_rule_test:
      - { alertname: MillraceCertificateExpired, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceCertificateExpired, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceCertificateExpired
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1, listener: SSL }
            exp_annotations:
              summary: "n1: the certificate of SSL has expired"
              description: "New TLS connections fail. Renew the certificate or its CA."
  - interval: 1m
    input_series:
      - { series: 'millrace_serving{job="a",instance="n1"}', values: '2x4 1x6 2x5' }
      - { series: 'millrace_shards{job="a",instance="n1"}', values: '2x15' }
    alert_rule_test:
      - { alertname: MillraceNotServing, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceNotServing, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceNotServing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 has shards that are not serving clients"
              description: "The broker is starting, shutting down or waiting for the cluster. Check /readyz and the broker's log."
  - interval: 1m
    input_series:
      - { series: 'millrace_log_dirs_offline{job="a",instance="n1"}', values: '0x4 2x2 0x5' }
      - { series: 'millrace_partitions_offline{job="a",instance="n1"}', values: '0x4 9x2 0x5' }
    alert_rule_test:
      - { alertname: MillracePartitionsOffline, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillracePartitionsOffline, eval_time: 8m, exp_alerts: [] }
      - alertname: MillracePartitionsOffline
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 has offline partitions or log directories"
              description: "A log directory is missing or unreadable. Check that its disk is mounted."
  - interval: 1m
    input_series:
      - { series: 'millrace_log_dirs_stalled{job="a",instance="n1"}', values: '0x4 1x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceNodeStalled, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceNodeStalled, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceNodeStalled
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 is stalled or unreachable"
              description: "The node has given up its leaderships. Its log names the disk, shard or listener."
  - interval: 1m
    input_series:
      - { series: 'millrace_follower_slow_seconds{job="a",instance="n1",follower="3"}', values: '0+60x7 stale' }
    alert_rule_test:
      - { alertname: MillraceFollowerSlow, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceFollowerSlow, eval_time: 9m, exp_alerts: [] }
      - alertname: MillraceFollowerSlow
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, follower: "3" }
            exp_annotations:
              summary: "n1 keeps the slow broker 3 out of its ISRs"
              description: "Those partitions have one copy fewer. Check that broker's CPU steal, disks and network."
  - interval: 1m
    input_series:
      - { series: 'millrace_retention_disk_blocked{job="a",instance="n1"}', values: '0x4 1x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceRetentionBlocked, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceRetentionBlocked, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceRetentionBlocked
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: retention by disk cannot free a disk"
              description: "Producers will be refused when it is full. The node's log names the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_clock_skewed{job="a",instance="n1"}', values: '0x4 1x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceClockSkewed, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceClockSkewed, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceClockSkewed
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: the clock is wrong or has jumped"
              description: "Check the time synchronization of the host."
  - interval: 1m
    input_series:
      - { series: 'millrace_disk_full{job="a",instance="n1"}', values: '0x4 2x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceDiskFull, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceDiskFull, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceDiskFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 partitions are out of disk space"
              description: "Writes are rejected until space is available. Delete records or topics, or shorten retention."
  - interval: 1m
    input_series:
      - { series: 'millrace_logs_failed_total{job="a",instance="n1"}', values: '0x4 2x1 0x5' }
    alert_rule_test:
      - { alertname: MillraceLogFailed, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceLogFailed, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceLogFailed
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 partition logs have failed"
              description: "A write or an fsync failed. Check the disk, then restart the broker to bring the partitions back online."
  - interval: 1m
    input_series:
      - { series: 'millrace_corruptions_total{job="a",instance="n1"}', values: '3x4 4x65' }
    alert_rule_test:
      - { alertname: MillraceCorruption, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceCorruption, eval_time: 66m, exp_alerts: [] }
      - alertname: MillraceCorruption
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 found corrupt data"
              description: "The corrupt data was quarantined. Run `millrace log verify` to see what remains, and check the disk."
  # The event happened during startup, so no scrape saw the counter at zero.
  - interval: 1m
    input_series:
      - { series: 'millrace_corruptions_total{job="a",instance="n1"}', values: '1x70' }
      - { series: 'process_start_time_seconds{job="a",instance="n1"}', values: '0x70' }
    alert_rule_test:
      - { alertname: MillraceCorruption, eval_time: 61m, exp_alerts: [] }
      - alertname: MillraceCorruption
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 found corrupt data"
              description: "The corrupt data was quarantined. Run `millrace log verify` to see what remains, and check the disk."
  - interval: 1m
    input_series:
      - { series: 'millrace_segments_corrupt{job="a",instance="n1"}', values: '0x4 2x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceSegmentCorrupt, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceSegmentCorrupt, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceSegmentCorrupt
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 corrupt segments could not be repaired"
              description: "The broker's log names the partition and the offset. No in-sync replica had a usable copy."
  - interval: 1m
    input_series:
      - { series: 'millrace_transactions_late{job="a",instance="n1"}', values: '0x4 2x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceTransactionsLate, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceTransactionsLate, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceTransactionsLate
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 transactions are open for longer than transaction.max.timeout.ms"
              description: "They block read_committed consumers. Run `millrace transaction list` to find their producers."
  - interval: 1m
    input_series:
      - { series: 'millrace_transactions_hanging_total{job="a",instance="n1"}', values: '3x4 4x65' }
    alert_rule_test:
      - { alertname: MillraceTransactionsHanging, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceTransactionsHanging, eval_time: 66m, exp_alerts: [] }
      - alertname: MillraceTransactionsHanging
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 aborted hanging transactions that no coordinator tracked"
              description: "The broker's log names their producers and partitions."
  - interval: 1m
    input_series:
      - { series: 'millrace_stage_seconds_bucket{job="a",instance="n1",stage="append",le="0.1"}', values: '0+60x9 540x20' }
      - { series: 'millrace_stage_seconds_bucket{job="a",instance="n1",stage="append",le="1.1"}', values: '0+60x30' }
      - { series: 'millrace_stage_seconds_bucket{job="a",instance="n1",stage="append",le="+Inf"}', values: '0+60x30' }
    alert_rule_test:
      - { alertname: MillraceAppendsSlow, eval_time: 19m, exp_alerts: [] }
      - alertname: MillraceAppendsSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: p99 append latency is 1.09s"
              description: "If the `sync` stage is as slow, the disk is the cause; otherwise it is the CPU. Check /slowest and run `millrace tune check`."
  - interval: 1m
    input_series:
      - { series: 'millrace_consumer_group_lag{job="a",instance="n1",group="g",topic="t",partition="0"}', values: '20000+100x40' }
      - { series: 'millrace_consumer_group_lag{job="a",instance="n1",group="recovering",topic="t",partition="0"}', values: '90000-100x40' }
      - { series: 'millrace_consumer_group_lag{job="a",instance="n1",group="small",topic="t",partition="0"}', values: '0+10x40' }
    alert_rule_test:
      - { alertname: MillraceConsumerFallsBehind, eval_time: 30m, exp_alerts: [] }
      - alertname: MillraceConsumerFallsBehind
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, group: g, topic: t }
            exp_annotations:
              summary: "The lag of g on t is 23500 records and growing"
              description: "Run `millrace group describe` to see the lag and the consumer of each partition."
  - interval: 1m
    input_series:
      - { series: 'millrace_consumer_group_deleted_unread{job="a",instance="n1",group="g",topic="t",partition="0"}', values: '0x4 9x4 0x70' }
      - { series: 'millrace_records_deleted_unread_total{job="a",instance="n1"}', values: '0x4 9x75' }
    alert_rule_test:
      - { alertname: MillraceGroupOvertaken, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceGroupOvertaken, eval_time: 70m, exp_alerts: [] }
      - alertname: MillraceGroupOvertaken
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, group: g, topic: t }
            exp_annotations:
              summary: "n1: records were deleted before g had read them"
              description: "Run `millrace doctor`, or search the node's log for event=records_deleted_unread."
      - alertname: MillraceGroupOvertaken
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: records were deleted before a group had read them"
              description: "Run `millrace doctor`, or search the node's log for event=records_deleted_unread."
  - interval: 1m
    input_series:
      - { series: 'millrace_produce_rejections_by_client_total{job="a",instance="n1",topic="t",client_id="web",error="INVALID_RECORD"}', values: '_x5 1x14 stale' }
    alert_rule_test:
      - { alertname: MillraceRecordsRejected, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceRecordsRejected, eval_time: 21m, exp_alerts: [] }
      - alertname: MillraceRecordsRejected
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, topic: t, client_id: web, error: INVALID_RECORD }
            exp_annotations:
              summary: "n1 rejects records of client web for topic t: INVALID_RECORD"
              description: "The producer may have dropped them. Run `millrace doctor` for its address and the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_topic_refusals_by_client_total{job="a",instance="n1",topic="t",client_id="web",error="TOPIC_AUTHORIZATION_FAILED"}', values: '_x5 1x14 stale' }
    alert_rule_test:
      - { alertname: MillraceTopicRefused, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceTopicRefused, eval_time: 21m, exp_alerts: [] }
      - alertname: MillraceTopicRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, topic: t, client_id: web, error: TOPIC_AUTHORIZATION_FAILED }
            exp_annotations:
              summary: "n1 refuses topic t to client web: TOPIC_AUTHORIZATION_FAILED"
              description: "A producer may have dropped its records. Run `millrace doctor` for its address and the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_logins_failed_total{job="a",instance="n1"}', values: '0 2x3 30x15' }
    alert_rule_test:
      - { alertname: MillraceLoginsFailing, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceLoginsFailing, eval_time: 16m, exp_alerts: [] }
      - alertname: MillraceLoginsFailing
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "Clients repeatedly fail to log in to n1"
              description: "A producer drops its records after a timeout. Run `millrace doctor` for the client, its address and the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_exhausted_total{job="a",instance="n1"}', values: '3x4 4x15' }
    alert_rule_test:
      - { alertname: MillraceShortOfDescriptors, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceShortOfDescriptors, eval_time: 16m, exp_alerts: [] }
      - alertname: MillraceShortOfDescriptors
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 is running out of file descriptors or memory"
              description: "Partitions and listeners wait until they are available. Raise LimitNOFILE in the systemd unit, or add memory."
  - interval: 1m
    input_series:
      - { series: 'millrace_compaction_uncleanable_partitions{job="a",instance="n1"}', values: '0x4 2x1 0x5' }
    alert_rule_test:
      - { alertname: MillraceCompactionStands, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceCompactionStands, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceCompactionStands
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 partitions are no longer compacted"
              description: "Compaction failed; the broker's log gives the reason. The partitions grow until the broker is restarted."
  - interval: 1m
    input_series:
      - { series: 'millrace_partitions_leaderless{job="a",instance="n1"}', values: '0x4 2x2 0x5' }
    alert_rule_test:
      - { alertname: MillracePartitionsLeaderless, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillracePartitionsLeaderless, eval_time: 8m, exp_alerts: [] }
      - alertname: MillracePartitionsLeaderless
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: "a: 2 partitions have no leader"
              description: "All in-sync replicas are offline. Run `millrace cluster status` to see which brokers are down."
  - interval: 1m
    input_series:
      - { series: 'millrace_unclean_leader_elections_total{job="a",instance="n1"}', values: '3x4 4x65' }
    alert_rule_test:
      - { alertname: MillraceUncleanElection, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceUncleanElection, eval_time: 66m, exp_alerts: [] }
      - alertname: MillraceUncleanElection
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 became a partition leader in an unclean leader election"
              description: "All in-sync replicas crashed, or an unclean election was allowed. Records may have been lost."
  # The event happened during startup, so no scrape saw the counter at zero.
  - interval: 1m
    input_series:
      - { series: 'millrace_unclean_leader_elections_total{job="a",instance="n1"}', values: '1x70' }
      - { series: 'process_start_time_seconds{job="a",instance="n1"}', values: '0x70' }
    alert_rule_test:
      - { alertname: MillraceUncleanElection, eval_time: 61m, exp_alerts: [] }
      - alertname: MillraceUncleanElection
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 became a partition leader in an unclean leader election"
              description: "All in-sync replicas crashed, or an unclean election was allowed. Records may have been lost."
  - interval: 1m
    input_series:
      - { series: 'millrace_replicas_ahead_of_leader{job="a",instance="n1"}', values: '0x4 2x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceLeaderStale, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceLeaderStale, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceLeaderStale
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 replicas have committed records that their leader lacks"
              description: "The controller has not elected them. The broker's log names the partitions and offsets."
  - interval: 1m
    input_series:
      - { series: 'millrace_replicas_set_aside_total{job="a",instance="n1"}', values: '3x4 4x65' }
    alert_rule_test:
      - { alertname: MillraceReplicaSetAside, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceReplicaSetAside, eval_time: 66m, exp_alerts: [] }
      - alertname: MillraceReplicaSetAside
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: a leader has replaced committed records"
              description: "The replaced records are in a *-stray directory. The broker's log names the partition and offsets."
  # The event happened during startup, so no scrape saw the counter at zero.
  - interval: 1m
    input_series:
      - { series: 'millrace_replicas_set_aside_total{job="a",instance="n1"}', values: '1x70' }
      - { series: 'process_start_time_seconds{job="a",instance="n1"}', values: '0x70' }
    alert_rule_test:
      - { alertname: MillraceReplicaSetAside, eval_time: 61m, exp_alerts: [] }
      - alertname: MillraceReplicaSetAside
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: a leader has replaced committed records"
              description: "The replaced records are in a *-stray directory. The broker's log names the partition and offsets."
  - interval: 1m
    input_series:
      - { series: 'millrace_replica_corrupt_fetches_total{job="a",instance="n1"}', values: '3x4 4x10' }
    alert_rule_test:
      - { alertname: MillraceReplicationCorrupt, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceReplicationCorrupt, eval_time: 11m, exp_alerts: [] }
      - alertname: MillraceReplicationCorrupt
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 receives a corrupt batch from a leader and cannot replicate past it"
              description: "The broker's log names the partition, the offset and the leader. Check the leader's disk."
  - interval: 1m
    input_series:
      - { series: 'millrace_partitions_under_min_isr{job="a",instance="n1"}', values: '0x4 2x2 0x5' }
    alert_rule_test:
      - { alertname: MillraceUnderMinIsr, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceUnderMinIsr, eval_time: 8m, exp_alerts: [] }
      - alertname: MillraceUnderMinIsr
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 rejects acks=all for 2 partitions"
              description: "Fewer replicas are in sync than min.insync.replicas."
  - interval: 1m
    input_series:
      - { series: 'millrace_partitions_under_replicated{job="a",instance="n1"}', values: '0x4 2x11 0x5' }
    alert_rule_test:
      - { alertname: MillraceUnderReplicated, eval_time: 14m, exp_alerts: [] }
      - { alertname: MillraceUnderReplicated, eval_time: 17m, exp_alerts: [] }
      - alertname: MillraceUnderReplicated
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 leads 2 under-replicated partitions"
              description: "A broker is down or lagging. Run `millrace cluster status` to find it."
  - interval: 1m
    input_series:
      - { series: 'millrace_isr_shrinks_total{job="a",instance="n1"}', values: '0+1x6 6x35' }
    alert_rule_test:
      - { alertname: MillraceIsrFlaps, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceIsrFlaps, eval_time: 40m, exp_alerts: [] }
      - alertname: MillraceIsrFlaps
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: the ISR shrinks repeatedly"
              description: "Check the followers' disks and the network between the brokers."
  - interval: 1m
    input_series:
      - { series: 'millrace_tier_upload_lag_seconds{job="a",instance="n1"}', values: '900x4 901x1 900x5' }
    alert_rule_test:
      - { alertname: MillraceUploadLag, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceUploadLag, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceUploadLag
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 has records that have waited 901 s for their upload"
              description: "Its disks are filling, and a restore would lose them. Check the store, the upload quota and open transactions."
  - interval: 1m
    input_series:
      - { series: 'millrace_tier_failing{job="a",instance="n1"}', values: '0x4 2x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceStoreFailing, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceStoreFailing, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceStoreFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 cannot use the object store"
              description: "The broker's log names the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_tier_unreadable_partitions{job="a",instance="n1"}', values: '0x4 2x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceStoreUnreadable, eval_time: 5m, exp_alerts: [] }
      - { alertname: MillraceStoreUnreadable, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceStoreUnreadable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 cannot read the stored records of 2 partitions"
              description: "The broker's log names the cause. See `millrace tier repair`."
  - interval: 1m
    input_series:
      - { series: 'millrace_tier_corruptions_total{job="a",instance="n1"}', values: '3x4 4x20' }
    alert_rule_test:
      - { alertname: MillraceStoreCorrupt, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceStoreCorrupt, eval_time: 21m, exp_alerts: [] }
      - alertname: MillraceStoreCorrupt
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 found corrupt data in the object store or before an upload"
              description: "The broker's log names it. Run `millrace tier verify`."
  - interval: 1m
    input_series:
      - { series: 'millrace_mirror_partitions_failed{job="a",instance="n1"}', values: '0x4 2x1 0x5' }
    alert_rule_test:
      - { alertname: MillraceMirrorFailed, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceMirrorFailed, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceMirrorFailed
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: 2 mirrored partitions have stopped"
              description: "Run `millrace mirror status` for the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_mirror_partitions_stalled{job="a",instance="n1"}', values: '0x4 2x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceMirrorStalled, eval_time: 9m, exp_alerts: [] }
      - { alertname: MillraceMirrorStalled, eval_time: 12m, exp_alerts: [] }
      - alertname: MillraceMirrorStalled
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 cannot fetch 2 mirrored partitions from their source"
              description: "Run `millrace mirror status` for the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_mirror_sync_errors{job="a",instance="n1"}', values: '0x4 2x11 0x5' }
    alert_rule_test:
      - { alertname: MillraceMirrorSyncFailing, eval_time: 14m, exp_alerts: [] }
      - { alertname: MillraceMirrorSyncFailing, eval_time: 17m, exp_alerts: [] }
      - alertname: MillraceMirrorSyncFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1 cannot copy topics or group offsets from a source"
              description: "Run `millrace mirror status` for the cause."
  - interval: 1m
    input_series:
      - { series: 'millrace_mirror_lag_seconds{job="a",instance="n1"}', values: '300x4 301x11 300x5' }
    alert_rule_test:
      - { alertname: MillraceMirrorLag, eval_time: 14m, exp_alerts: [] }
      - { alertname: MillraceMirrorLag, eval_time: 17m, exp_alerts: [] }
      - alertname: MillraceMirrorLag
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: a mirrored partition has been behind its source for 301 s"
              description: "A forced promotion would lose the missing records. Check the throttle and the network."
  - interval: 1m
    input_series:
      - { series: 'millrace_balancer_paused_seconds{job="a",instance="n1"}', values: '3360+60x6 0x5' }
    alert_rule_test:
      - { alertname: MillraceBalancerPaused, eval_time: 4m, exp_alerts: [] }
      - { alertname: MillraceBalancerPaused, eval_time: 7m, exp_alerts: [] }
      - alertname: MillraceBalancerPaused
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: the balancer has been held up for more than an hour"
              description: "The node's log names the cause. Run `millrace doctor`."
  # The backlog of n2 is that of a topic whose compression has just been turned on.
  - interval: 1m
    input_series:
      - { series: 'millrace_segment_compression_backlog_bytes{job="a",instance="n1"}', values: '0+100x70' }
      - { series: 'millrace_segment_compression_backlog_bytes{job="a",instance="n2"}', values: '0x5 9000-100x65' }
    alert_rule_test:
      - { alertname: MillraceSegmentCompressionBehind, eval_time: 55m, exp_alerts: [] }
      - alertname: MillraceSegmentCompressionBehind
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: "n1: segments close faster than they are compressed"
              description: "The disk fills faster than planned. Check the broker's log for failures, or add CPUs or partitions."
