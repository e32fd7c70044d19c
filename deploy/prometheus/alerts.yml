# Prometheus alert rules. Use one scrape job per cluster, with a name that starts with "raftq".
groups:
  - name: raftq
    rules:
      - alert: RaftqNodeDown
        expr: up{job=~"raftq.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond. Check the process and the network."

      # Service discovery drops the target of a deleted pod, so its `up` vanishes instead of becoming 0. The other nodes
      # still list it, until it is removed from the cluster. Nodes that list no members are compared with their recent number.
      - alert: RaftqNodeMissing
        expr: |
          max by (job, member) (raftq_member_is_self) == 0
            unless on (job, member) (last_over_time(raftq_member_is_self[1d]) == 1 and on (job, instance) up == 0)
          or
          count by (job) (up{job=~"raftq.*"}) < max_over_time(count by (job) (up{job=~"raftq.*"})[1h:1m])
            and on (job) raftq_node_is_ready unless on (job) raftq_member_is_self
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.member \"A node\" }} of {{ $labels.job }} is not among the targets. Check its pod and the service discovery."

      # No node is left to list the others. Prometheus cannot tell this from a cluster that was deleted on purpose, so the
      # alert for a job ends after a day. The one without a job lasts while there is no target at all.
      - alert: RaftqClusterMissing
        expr: |
          group by (job) (last_over_time(up{job=~"raftq.*"}[1d])) unless on (job) up
          or on () absent(up{job=~"raftq.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.job \"raftq\" }} has no targets. Check its pods and the service discovery."

      - alert: RaftqNodeNotReady
        expr: raftq_node_is_ready == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready. /health/ready lists the reasons."

      - alert: RaftqGatewayNotReady
        expr: raftq_gateway_ready == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The gateway {{ $labels.instance }} cannot serve requests. /health/ready lists the reasons, and its log has the error."

      # A worker is also not ready while it starts, and while it finishes its jobs before a stop.
      - alert: RaftqWorkerNotReady
        expr: raftq_worker_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The worker {{ $labels.instance }} takes no jobs. /health/ready lists the reasons."

      - alert: RaftqGroupHasNoLeader
        expr: max by (job, group) (raftq_group_is_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Group {{ $labels.group }} has no leader. Run raftq cluster status."

      # Every node reports this, so it also fires for a group whose replicas are all down or lost.
      - alert: RaftqGroupDead
        expr: max by (job, group) (raftq_group_is_dead) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Group {{ $labels.group }} cannot elect a leader. raftq cluster status names the cause and the queues."

      - alert: RaftqPartitionFenced
        expr: max by (job) (raftq_partition_fenced_seconds) > 30
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A move has kept a partition out of service for over a minute. Run raftq queue moves."

      - alert: RaftqGroupUnderReplicated
        expr: max by (job, group) (raftq_group_under_replicated) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} has a voter that is down or behind. Stop no other node."

      - alert: RaftqReplicaDamaged
        expr: raftq_group_is_quarantined == 1 or raftq_group_lost_entries > 0 or raftq_group_is_incomplete == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Group {{ $labels.group }} is damaged on {{ $labels.instance }}. Check the disk and replace the node."

      - alert: RaftqFrequentElections
        expr: max by (job, group) (changes(raftq_group_term[15m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} keeps changing leader. Run raftq cluster status."

      - alert: RaftqDiskLow
        expr: raftq_disk_free_bytes < 2^30 or predict_linear(raftq_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GiB free, or will be full within 4 hours."

      - alert: RaftqDiskFull
        expr: raftq_disk_is_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. Consume or purge a backlog, or add space: see docs/operating/scaling.md#a-full-disk."

      - alert: RaftqSlowDisk
        expr: histogram_quantile(0.99, rate(raftq_disk_sync_duration_seconds_bucket[5m])) > 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has a slow disk: more than 1% of its syncs take over 200 ms."

      # Averaged, because a link is slow only while it has something to carry.
      - alert: RaftqSlowLink
        expr: avg_over_time(raftq_node_slow_seconds{kind="link"}[5m]) > 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has a slow link to {{ $labels.peer }}. Check the network between them."

      - alert: RaftqLinkCut
        expr: raftq_link_is_cut == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The link from {{ $labels.instance }} to {{ $labels.peer }} is cut. Check the firewall, the MTU and the peer addresses, and stop no node meanwhile."

      # Without a limit, the divisor is +Inf.
      - alert: RaftqMemoryNearLimit
        expr: process_resident_memory_bytes / raftq_container_memory_limit_bytes > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit. Raise the limit, or lower --buffer-memory."

      # The processes n1, n1.2 and so on of `raftq node --processes` share one limit, which none of them nears alone.
      - alert: RaftqProcessesMemoryNearLimit
        expr: |
          sum by (job, host, node) (
            (process_resident_memory_bytes / raftq_container_memory_limit_bytes <= 0.9)
            * on (job, instance) group_left (host, node) label_replace(
              label_replace(raftq_member_is_self == 1, "node", "$1", "member", "(.+?)(\\.[0-9]+)?"),
              "host", "$1", "instance", "(.+?)(:[0-9]+)?")
          ) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The processes of {{ $labels.node }} use {{ $value | humanizePercentage }} of their memory limit. Raise the limit, or lower --buffer-memory."

      # The windows are shorter than `for`, so that a single burst raises no alert.
      - alert: RaftqBufferMemoryExhausted
        expr: |
          max_over_time(raftq_buffer_waiting_requests[3m]) > 0
          or increase(raftq_buffer_refused_requests_total[3m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps delaying or refusing requests for lack of buffer memory. Look for slow clients, or raise --buffer-memory."

      - alert: RaftqErasureLate
        expr: raftq_group_erasure_lag_seconds > raftq_group_erase_within_seconds
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} on {{ $labels.instance }} misses its --erase-within. Run `raftq queue describe` on one of its queues to see why."

      - alert: RaftqProcessStarved
        expr: avg_over_time(raftq_node_slow_seconds{kind="process"}[5m]) > 0.02
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is a starved process. Raise its CPU limit, or move other work off its machine."

      - alert: RaftqSlowCommits
        expr: histogram_quantile(0.99, rate(raftq_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1% of the commits on {{ $labels.instance }} take over 500 ms."

      - alert: RaftqClockSkew
        expr: sum by (job, instance) (increase(raftq_group_log_time_alarms_total[10m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is over 10 s from the log time. Check NTP on all nodes."

      - alert: RaftqWrongEarlyResponse
        expr: raftq_group_wrong_early_responses_total > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} sent a wrong response for group {{ $labels.group }}. Report this bug with the node's log."

      - alert: RaftqCertificateExpiring
        expr: raftq_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days. Run raftq tls renew."

      - alert: RaftqTlsReloadFailed
        expr: raftq_tls_reload_failed == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files. Its log says why. Correct them before it restarts."

      # A token counts until it is revoked, even beside a newer one, because a program may still use it.
      - alert: RaftqTokenExpiring
        expr: max by (job, user) (raftq_token_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A token of user {{ $labels.user }} {{ if gt $value 0.0 }}expires within 14 days{{ else }}has expired{{ end }}. Run raftq user token create, deploy the new token, and revoke the old one."

      # For daily backups. The age is +Inf in a cluster that has never had one.
      - alert: RaftqBackupOld
        expr: min by (job) (raftq_backup_age_seconds) > 36 * 3600 < +Inf
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old. Run raftq backup create, and check its schedule."

      # For a new or restored cluster. With `for: 2d`, every gap in the scrapes would begin the two days again.
      - alert: RaftqBackupMissing
        expr: |
          min by (job) (raftq_backup_age_seconds) == +Inf
          and min by (job) (min_over_time(raftq_backup_age_seconds[2d])) == +Inf
          and on (job) last_over_time(raftq_backup_age_seconds[7d] offset 2d)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has no backup after two days. Run raftq backup create, and schedule it. A restored cluster needs a new destination."

      # The backup after a failed `raftq backup verify` reports its marks to the metadata leader.
      - alert: RaftqBackupDamaged
        expr: sum by (job) (increase(raftq_backup_damaged_files_total[1d])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Backups of {{ $labels.job }} have damaged files. Run raftq backup verify on the newest, and check the storage."

      - alert: RaftqQueueBacklogOld
        expr: |
          max by (job, queue, subscription) (raftq_queue_oldest_message_age_seconds{queue!~"__audit|__usage"}) > 900
          unless on (job, queue, subscription) raftq_queue_paused{queue!="__other__", subscription!="__other__"} == 1
          unless on (job, queue, subscription) min by (job, queue, subscription) (raftq_queue_unused) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}/{{ $labels.subscription }} has a lag of over 15 minutes. Run raftq queue why."

      - alert: RaftqQueueHasNoConsumers
        expr: |
          sum by (job, queue, subscription) (raftq_queue_ready{queue!~"__audit|__usage"}) > 0
          and sum by (job, queue, subscription) (raftq_queue_consumers + raftq_queue_in_flight) == 0
          unless on (job, queue, subscription) raftq_queue_paused{queue!="__other__", subscription!="__other__"} == 1
          unless on (job, queue, subscription) min by (job, queue, subscription) (raftq_queue_unused) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}/{{ $labels.subscription }} has messages and no consumer."

      - alert: RaftqCursorBehind
        expr: |
          sum by (job, queue, cursor) (raftq_queue_cursor_lag{queue!~"__audit|__usage"})
          and max by (job, queue, cursor) (raftq_queue_cursor_lag_seconds) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Cursor {{ $labels.cursor }} of {{ $labels.queue }} is {{ $value | humanize }} messages and over an hour behind. Check its reader, or drop it."

      - alert: RaftqQueuePaused
        expr: max by (job, queue) (raftq_queue_paused) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }} or one of its subscriptions has been paused for an hour. Run raftq queue why, and raftq queue resume."

      # The thresholds are those of `raftq queue why`: 0.25 is 5% of what is settled in 5 seconds.
      # A change of leader can leave a gap of one scrape, which max_over_time bridges.
      - alert: RaftqQueueFailing
        expr: |
          max_over_time((
            sum by (job, queue, subscription) (raftq_queue_retrying) >= 10
              unless sum by (job, queue, subscription) (raftq_queue_retrying)
                < 0.25 * sum by (job, queue, subscription) (rate(raftq_queue_settled_total[5m]))
            or sum by (job, queue, subscription) (raftq_queue_retrying_repeatedly) >= 3
            or sum by (job, queue, subscription) (raftq_queue_recent_deaths) >= 10
          )[90s:15s])
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Messages of {{ $labels.queue }}/{{ $labels.subscription }} keep failing. Run raftq queue why."

      - alert: RaftqDeadLetters
        expr: sum by (job, queue, subscription) (raftq_queue_dead{queue!~"__audit|__usage"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}/{{ $labels.subscription }} has dead letters. Run raftq dead list."

      # The counter moves with the group's leadership and first appears above 0, so increase() would
      # miscount. This compares it with its value 15 minutes ago, on whichever node reported it then.
      # A partition that moves takes its count to another group, which leaves the sum over groups as it is.
      - alert: RaftqMessagesDiscarded
        expr: |
          max by (job, queue, subscription, group, reason) (raftq_queue_discarded_total{queue!~"__audit|__usage", reason!~"cancelled|repeated|superseded|key_deleted|sought_past"})
          unless
          max by (job, queue, subscription, group, reason) (raftq_queue_discarded_total)
            == max by (job, queue, subscription, group, reason) (max_over_time(raftq_queue_discarded_total[1h] offset 15m))
          unless ignoring (group)
          sum without (group) (max by (job, queue, subscription, group, reason) (raftq_queue_discarded_total))
            == sum without (group) (max by (job, queue, subscription, group, reason) (raftq_queue_discarded_total offset 15m))
          unless on (job, queue, subscription) min by (job, queue, subscription) (raftq_queue_unused) == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.queue \"A deleted queue\" }} dropped unacknowledged messages ({{ $labels.reason }}). Check its consumers and limits."

      # This counter moves with leaderships and partitions too, and is compared in the same way.
      - alert: RaftqMessagesUnmatched
        expr: |
          sum by (job, queue) (
            max by (job, queue, group) (raftq_queue_unmatched_total) > 0
            unless
            max by (job, queue, group) (raftq_queue_unmatched_total)
              == max by (job, queue, group) (max_over_time(raftq_queue_unmatched_total[1h] offset 15m))
          )
          unless
          sum by (job, queue) (max by (job, queue, group) (raftq_queue_unmatched_total))
            == sum by (job, queue) (max by (job, queue, group) (raftq_queue_unmatched_total offset 15m))
        labels:
          severity: warning
        annotations:
          summary: "Messages of {{ $labels.queue }} matched no subscription's filter, so no consumer gets them. Run raftq queue describe, and correct a filter with raftq queue update-subscription."

      - alert: RaftqKeysNearLimit
        expr: max by (job, queue) (raftq_queue_key_limit_ratio) > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A partition of {{ $labels.queue }} has over 80% of the keys that it can take. Set forget_keys, and delete or expire keys."

      - alert: RaftqStandbyBehind
        expr: min by (job, queue) (raftq_standby_lag_seconds) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The standby of {{ $labels.queue }} is over a minute behind, or has no copy. Check raftq mirror --standby."

      - alert: RaftqStandbyOutOfSpace
        expr: max by (job) (raftq_standby_is_full) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The standby queues of {{ $labels.job }} have no room for their next copy, and keep an ever older one. Give the nodes more disk space."

      # From `raftq mirror --standby --metrics`.
      - alert: RaftqStandbyFull
        expr: max by (job, instance) (raftq_mirror_standby_is_full) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The standby of the mirror {{ $labels.instance }} has no room for its next checkpoint. Give it more disk space, or consume messages on the primary."

      # From `raftq archive --metrics`. Nodes keep unarchived entries for 10 minutes after it stops.
      - alert: RaftqArchiveBehind
        expr: |
          max by (job) (raftq_archive_lag_seconds) > 120
          or
          max by (job) (last_over_time(raftq_archive_lag_seconds[1d])) unless on (job) raftq_archive_lag_seconds
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The log archive is over two minutes behind. Check raftq archive --follow."

      - alert: RaftqArchiveGap
        expr: raftq_archive_gaps_total > 0 unless raftq_archive_gaps_total == raftq_archive_gaps_total offset 1h
        labels:
          severity: warning
        annotations:
          summary: "The log archive has a new gap. Run raftq audit on it for the times."
