# Alert rules for Prometheus: list this file under `rule_files`. ALERTS.md in the manual has a runbook for each.
# The labels `job` and `namespace` (if present) identify a cluster, so give each cluster a job of its own.
groups:
  - name: millrace
    rules:
      - alert: MillraceNodeDown
        # A job counts as a Millrace cluster for a day after the last response of any of its nodes.
        expr: up == 0 and on (job, namespace) last_over_time(millrace_shards[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped"
          description: "Check the process, its host and the admin port."
      - alert: MillraceClusterDown
        # This also fires if service discovery has removed the targets, so that `up` is absent.
        expr: >-
          group by (job, namespace) (last_over_time(millrace_shards[1d]))
          unless group by (job, namespace) (millrace_shards)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: no node responds"
          description: "All nodes are down, or Prometheus no longer finds them."
      - alert: MillraceBrokerFenced
        expr: min by (job, namespace, broker) (millrace_broker_fenced and on (job, instance) millrace_quorum_has_leader == 1) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: broker {{ $labels.broker }} is fenced"
          description: "The broker is down or cut off from the controller. Start it, or remove it from the cluster."
      - alert: MillraceNoActiveController
        expr: max by (job, namespace) (millrace_quorum_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: there is no active controller"
          description: "Failed leaders cannot be replaced. Bring back a majority of the voters."
      - alert: MillraceQuorumDegraded
        expr: max by (job, namespace) (millrace_quorum_voters - millrace_quorum_voters_reachable) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: a node cannot reach {{ $value }} of the voters"
          description: "Restart no other voter until they are back."
      - alert: MillraceControllerFlaps
        expr: max by (job, namespace) (changes(millrace_quorum_epoch[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the controller is elected repeatedly"
          description: "Check the voters' disks and the network between them."
      - alert: MillraceDiskWillFill
        expr: >-
          millrace_log_dir_free_bytes / millrace_log_dir_capacity_bytes < 0.4
          and predict_linear(millrace_log_dir_free_bytes[1h], 6 * 3600) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.path }} will be full within 6 hours"
          description: "Shorten retention, move partitions or add space."
      - alert: MillraceDiskSpaceLow
        expr: millrace_log_dir_free_bytes / millrace_log_dir_capacity_bytes < 0.1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.path }} has {{ $value | humanizePercentage }} free space"
          description: "Shorten retention, move partitions or add space."
      - alert: MillraceCertificateExpiring
        expr: millrace_certificate_expiry_timestamp_seconds - time() < 14 * 86400 > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the certificate of {{ $labels.listener }} expires within 14 days"
          description: "Renew the certificate or its CA. The broker reloads the files without a restart."
      - alert: MillraceCertificateExpired
        expr: millrace_certificate_expiry_timestamp_seconds <= time()
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the certificate of {{ $labels.listener }} has expired"
          description: "New TLS connections fail. Renew the certificate or its CA."
      - alert: MillraceNotServing
        expr: millrace_serving < millrace_shards
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has shards that are not serving clients"
          description: "The broker is starting, shutting down or waiting for the cluster. Check /readyz and the broker's log."
      - alert: MillracePartitionsOffline
        expr: millrace_partitions_offline > 0 or millrace_log_dirs_offline > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has offline partitions or log directories"
          description: "A log directory is missing or unreadable. Check that its disk is mounted."
      - alert: MillraceNodeStalled
        expr: millrace_log_dirs_stalled > 0 or millrace_shards_stalled > 0 or millrace_broker_unreachable > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is stalled or unreachable"
          description: "The node has given up its leaderships. Its log names the disk, shard or listener."
      - alert: MillraceFollowerSlow
        expr: millrace_follower_slow_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps the slow broker {{ $labels.follower }} out of its ISRs"
          description: "Those partitions have one copy fewer. Check that broker's CPU steal, disks and network."
      - alert: MillraceDiskFull
        expr: millrace_disk_full > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} partitions are out of disk space"
          description: "Writes are rejected until space is available. Delete records or topics, or shorten retention."
      - alert: MillraceRetentionBlocked
        expr: millrace_retention_disk_blocked > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: retention by disk cannot free a disk"
          description: "Producers will be refused when it is full. The node's log names the cause."
      - alert: MillraceClockSkewed
        expr: millrace_clock_skewed > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the clock is wrong or has jumped"
          description: "Check the time synchronization of the host."
      - alert: MillraceLogFailed
        expr: millrace_logs_failed_total > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} partition logs have failed"
          description: "A write or an fsync failed. Check the disk, then restart the broker to bring the partitions back online."
      - alert: MillraceCorruption
        expr: >-
          increase(millrace_corruptions_total[1h]) > 0
          or (millrace_corruptions_total > 0 and time() - process_start_time_seconds < 3600)
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} found corrupt data"
          description: "The corrupt data was quarantined. Run `millrace log verify` to see what remains, and check the disk."
      - alert: MillraceSegmentCorrupt
        expr: millrace_segments_corrupt > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} corrupt segments could not be repaired"
          description: "The broker's log names the partition and the offset. No in-sync replica had a usable copy."
      - alert: MillraceTransactionsLate
        expr: millrace_transactions_late > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} transactions are open for longer than transaction.max.timeout.ms"
          description: "They block read_committed consumers. Run `millrace transaction list` to find their producers."
      - alert: MillraceTransactionsHanging
        expr: increase(millrace_transactions_hanging_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} aborted hanging transactions that no coordinator tracked"
          description: "The broker's log names their producers and partitions."
      - alert: MillraceAppendsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(millrace_stage_seconds_bucket{stage="append"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: p99 append latency is {{ $value | humanizeDuration }}"
          description: "If the `sync` stage is as slow, the disk is the cause; otherwise it is the CPU. Check /slowest and run `millrace tune check`."
      - alert: MillraceConsumerFallsBehind
        expr: >-
          sum by (job, namespace, instance, group, topic) (millrace_consumer_group_lag) > 10000
          and sum by (job, namespace, instance, group, topic) (deriv(millrace_consumer_group_lag[30m])) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The lag of {{ $labels.group }} on {{ $labels.topic }} is {{ $value }} records and growing"
          description: "Run `millrace group describe` to see the lag and the consumer of each partition."
      - alert: MillraceGroupOvertaken
        # The counter still shows the loss after a running consumer has skipped it.
        expr: >-
          sum by (job, namespace, instance, group, topic) (millrace_consumer_group_deleted_unread) > 0
          or on (job, namespace, instance) increase(millrace_records_deleted_unread_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: records were deleted before {{ or $labels.group `a group` }} had read them"
          description: "Run `millrace doctor`, or search the node's log for event=records_deleted_unread."
      - alert: MillraceRecordsRejected
        # A series ends 15 minutes after its last rejection.
        expr: millrace_produce_rejections_by_client_total > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects records of client {{ $labels.client_id }} for topic {{ $labels.topic }}: {{ $labels.error }}"
          description: "The producer may have dropped them. Run `millrace doctor` for its address and the cause."
      - alert: MillraceTopicRefused
        expr: millrace_topic_refusals_by_client_total > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses topic {{ $labels.topic }} to client {{ $labels.client_id }}: {{ $labels.error }}"
          description: "A producer may have dropped its records. Run `millrace doctor` for its address and the cause."
      - alert: MillraceLoginsFailing
        expr: increase(millrace_logins_failed_total[10m]) >= 10
        labels: { severity: warning }
        annotations:
          summary: "Clients repeatedly fail to log in to {{ $labels.instance }}"
          description: "A producer drops its records after a timeout. Run `millrace doctor` for the client, its address and the cause."
      - alert: MillraceShortOfDescriptors
        expr: increase(millrace_exhausted_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors or memory"
          description: "Partitions and listeners wait until they are available. Raise LimitNOFILE in the systemd unit, or add memory."
      - alert: MillraceCompactionStands
        expr: millrace_compaction_uncleanable_partitions > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} partitions are no longer compacted"
          description: "Compaction failed; the broker's log gives the reason. The partitions grow until the broker is restarted."
      - alert: MillraceSegmentCompressionBehind
        expr: millrace_segment_compression_backlog_bytes > (millrace_segment_compression_backlog_bytes offset 30m > 0)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: segments close faster than they are compressed"
          description: "The disk fills faster than planned. Check the broker's log for failures, or add CPUs or partitions."
      - alert: MillracePartitionsLeaderless
        expr: max by (job, namespace) (millrace_partitions_leaderless) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} partitions have no leader"
          description: "All in-sync replicas are offline. Run `millrace cluster status` to see which brokers are down."
      - alert: MillraceUncleanElection
        expr: >-
          increase(millrace_unclean_leader_elections_total[1h]) > 0
          or (millrace_unclean_leader_elections_total > 0 and time() - process_start_time_seconds < 3600)
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} became a partition leader in an unclean leader election"
          description: "All in-sync replicas crashed, or an unclean election was allowed. Records may have been lost."
      - alert: MillraceLeaderStale
        expr: millrace_replicas_ahead_of_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} replicas have committed records that their leader lacks"
          description: "The controller has not elected them. The broker's log names the partitions and offsets."
      - alert: MillraceReplicaSetAside
        expr: >-
          increase(millrace_replicas_set_aside_total[1h]) > 0
          or (millrace_replicas_set_aside_total > 0 and time() - process_start_time_seconds < 3600)
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: a leader has replaced committed records"
          description: "The replaced records are in a *-stray directory. The broker's log names the partition and offsets."
      - alert: MillraceReplicationCorrupt
        expr: increase(millrace_replica_corrupt_fetches_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} receives a corrupt batch from a leader and cannot replicate past it"
          description: "The broker's log names the partition, the offset and the leader. Check the leader's disk."
      - alert: MillraceUnderMinIsr
        expr: millrace_partitions_under_min_isr > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} rejects acks=all for {{ $value }} partitions"
          description: "Fewer replicas are in sync than min.insync.replicas."
      - alert: MillraceUnderReplicated
        expr: millrace_partitions_under_replicated > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} leads {{ $value }} under-replicated partitions"
          description: "A broker is down or lagging. Run `millrace cluster status` to find it."
      - alert: MillraceIsrFlaps
        expr: changes(millrace_isr_shrinks_total[30m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the ISR shrinks repeatedly"
          description: "Check the followers' disks and the network between the brokers."
      - alert: MillraceUploadLag
        # Keep the threshold above millrace.tier.upload.interval.ms.
        expr: millrace_tier_upload_lag_seconds > 900
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has records that have waited {{ $value }} s for their upload"
          description: "Its disks are filling, and a restore would lose them. Check the store, the upload quota and open transactions."
      - alert: MillraceStoreFailing
        expr: millrace_tier_failing > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the object store"
          description: "The broker's log names the cause."
      - alert: MillraceStoreUnreadable
        expr: millrace_tier_unreadable_partitions > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot read the stored records of {{ $value }} partitions"
          description: "The broker's log names the cause. See `millrace tier repair`."
      - alert: MillraceStoreCorrupt
        expr: increase(millrace_tier_corruptions_total[15m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} found corrupt data in the object store or before an upload"
          description: "The broker's log names it. Run `millrace tier verify`."
      - alert: MillraceMirrorFailed
        expr: millrace_mirror_partitions_failed > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} mirrored partitions have stopped"
          description: "Run `millrace mirror status` for the cause."
      - alert: MillraceMirrorStalled
        expr: millrace_mirror_partitions_stalled > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot fetch {{ $value }} mirrored partitions from their source"
          description: "Run `millrace mirror status` for the cause."
      - alert: MillraceMirrorSyncFailing
        expr: millrace_mirror_sync_errors > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot copy topics or group offsets from a source"
          description: "Run `millrace mirror status` for the cause."
      - alert: MillraceMirrorLag
        expr: millrace_mirror_lag_seconds > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a mirrored partition has been behind its source for {{ $value }} s"
          description: "A forced promotion would lose the missing records. Check the throttle and the network."
      - alert: MillraceBalancerPaused
        expr: millrace_balancer_paused_seconds > 3600
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the balancer has been held up for more than an hour"
          description: "The node's log names the cause. Run `millrace doctor`."
