# For promtool test rules: healthy for 30 minutes, then everything fails.
rule_files: [../../../deploy/prometheus/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="raftq",instance="n1"}'
        values: 1x29 0x40
      - series: 'raftq_node_is_ready{job="raftq",instance="n1"}'
        values: 1x29 0x40
      - series: 'raftq_group_is_leader{job="raftq",instance="n1",group="1"}'
        values: 1x29 0x40
      - series: 'raftq_group_is_leader{job="raftq",instance="n2",group="1"}'
        values: 0x70
      - series: 'raftq_partition_fenced_seconds{job="raftq",instance="n1"}'
        values: 0x29 0+60x40
      - series: 'raftq_group_is_dead{job="raftq",instance="n1",group="2"}'
        values: 0x29 1x40
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n1",queue="jobs",subscription="default",group="1",reason="expired"}'
        values: _x30 1+1x39
      - series: 'raftq_group_under_replicated{job="raftq",instance="n1",group="1"}'
        values: 0x29 1x40
      - series: 'raftq_group_lost_entries{job="raftq",instance="n1",group="1"}'
        values: 0x29 3x40
      - series: 'raftq_group_term{job="raftq",instance="n1",group="1"}'
        values: 1x29 2+1x40
      - series: 'raftq_disk_free_bytes{job="raftq",instance="n1"}'
        values: 1e11x29 1e11-2e9x40
      - series: 'raftq_node_slow_seconds{job="raftq",instance="n1",kind="link",peer="n2"}'
        values: 0x29 1x40
      - series: 'raftq_node_slow_seconds{job="raftq",instance="n1",kind="process"}'
        values: 0x29 0.05x40
      - series: 'raftq_disk_is_full{job="raftq",instance="n1"}'
        values: 0x29 1x40
      - series: 'raftq_disk_sync_duration_seconds_bucket{job="raftq",instance="n1",le="0.01"}'
        values: 0+60x29 1740x40
      - series: 'raftq_disk_sync_duration_seconds_bucket{job="raftq",instance="n1",le="2.0"}'
        values: 0+60x70
      - series: 'raftq_disk_sync_duration_seconds_bucket{job="raftq",instance="n1",le="+Inf"}'
        values: 0+60x70
      - series: 'raftq_commit_duration_seconds_bucket{job="raftq",instance="n1",le="0.01"}'
        values: 0+60x29 1740x40
      - series: 'raftq_commit_duration_seconds_bucket{job="raftq",instance="n1",le="2.0"}'
        values: 0+60x70
      - series: 'raftq_commit_duration_seconds_bucket{job="raftq",instance="n1",le="+Inf"}'
        values: 0+60x70
      - series: 'raftq_group_log_time_alarms_total{job="raftq",instance="n1",group="1"}'
        values: 0x29 1+1x40
      - series: 'raftq_group_wrong_early_responses_total{job="raftq",instance="n1",group="1"}'
        values: 0x29 1x40
      - series: 'raftq_tls_certificate_expiry_timestamp_seconds{job="raftq",instance="n1"}'
        values: 1211400x70
      - series: 'raftq_queue_oldest_message_age_seconds{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0x29 0+60x40
      - series: 'raftq_queue_ready{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 5x70
      - series: 'raftq_queue_in_flight{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_consumers{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 1x29 0x40
      - series: 'raftq_queue_dead{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0x29 2x40
    promql_expr_test:
      - expr: ALERTS
        eval_time: 25m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 68m
        exp_samples:
          - {labels: '{alertname="RaftqNodeDown"}', value: 1}
          - {labels: '{alertname="RaftqNodeNotReady"}', value: 1}
          - {labels: '{alertname="RaftqGroupHasNoLeader"}', value: 1}
          - {labels: '{alertname="RaftqGroupDead"}', value: 1}
          - {labels: '{alertname="RaftqPartitionFenced"}', value: 1}
          - {labels: '{alertname="RaftqMessagesDiscarded"}', value: 1}
          - {labels: '{alertname="RaftqGroupUnderReplicated"}', value: 1}
          - {labels: '{alertname="RaftqReplicaDamaged"}', value: 1}
          - {labels: '{alertname="RaftqFrequentElections"}', value: 1}
          - {labels: '{alertname="RaftqDiskLow"}', value: 1}
          - {labels: '{alertname="RaftqDiskFull"}', value: 1}
          - {labels: '{alertname="RaftqSlowDisk"}', value: 1}
          - {labels: '{alertname="RaftqSlowLink"}', value: 1}
          - {labels: '{alertname="RaftqProcessStarved"}', value: 1}
          - {labels: '{alertname="RaftqSlowCommits"}', value: 1}
          - {labels: '{alertname="RaftqClockSkew"}', value: 1}
          - {labels: '{alertname="RaftqWrongEarlyResponse"}', value: 1}
          - {labels: '{alertname="RaftqCertificateExpiring"}', value: 1}
          - {labels: '{alertname="RaftqQueueBacklogOld"}', value: 1}
          - {labels: '{alertname="RaftqQueueHasNoConsumers"}', value: 1}
          - {labels: '{alertname="RaftqDeadLetters"}', value: 1}

  # A gateway or worker that stays unready alerts. One that restarts does not.
  - interval: 1m
    input_series:
      - series: 'raftq_gateway_ready{job="raftq-gateway",instance="stuck"}'
        values: 1x4 0x10 1x5
      - series: 'raftq_gateway_ready{job="raftq-gateway",instance="restarted"}'
        values: 1x10 0 1x9
      - series: 'raftq_worker_ready{job="raftq-worker",instance="stuck"}'
        values: 1x4 0x10 1x5
      - series: 'raftq_worker_ready{job="raftq-worker",instance="restarted"}'
        values: 1x8 0x2 1x8
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~".*NotReady",alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftqGatewayNotReady",instance="stuck"}', value: 1}
          - {labels: '{alertname="RaftqWorkerNotReady",instance="stuck"}', value: 1}
      - expr: ALERTS{alertname=~".*NotReady"}
        eval_time: 17m
        exp_samples: []

  # Lasting failures alert through a change of leader. A brief burst and a busy queue's few errors do not.
  - interval: 1m
    input_series:
      - series: 'raftq_queue_retrying{job="raftq",instance="n1",queue="many",subscription="default"}'
        values: 40x5 stale
      - series: 'raftq_queue_retrying{job="raftq",instance="n2",queue="many",subscription="default"}'
        values: _x7 40x3 0x10
      - series: 'raftq_queue_retrying_repeatedly{job="raftq",instance="n1",queue="rare",subscription="default"}'
        values: 3x10 0x10
      - series: 'raftq_queue_recent_deaths{job="raftq",instance="n1",queue="dying",subscription="default"}'
        values: 0x2 10x4 9x12
      - series: 'raftq_queue_retrying{job="raftq",instance="n1",queue="burst",subscription="default"}'
        values: 0x3 500 0x16
      - series: 'raftq_queue_retrying{job="raftq",instance="n1",queue="busy",subscription="default"}'
        values: 40x20
      - series: 'raftq_queue_settled_total{job="raftq",instance="n1",queue="busy",subscription="default"}'
        values: 0+600000x20
    promql_expr_test:
      - expr: count by (queue) (ALERTS{alertname="RaftqQueueFailing",alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{queue="many"}', value: 1}
          - {labels: '{queue="rare"}', value: 1}
          - {labels: '{queue="dying"}', value: 1}
      - expr: ALERTS{alertname="RaftqQueueFailing"}
        eval_time: 14m
        exp_samples: []

  # A paused queue with an old backlog and no consumer raises one alert, after an hour.
  - interval: 1m
    input_series:
      - series: 'up{job="raftq",instance="n1"}'
        values: 1x70
      - series: 'raftq_queue_paused{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 1x70
      - series: 'raftq_queue_oldest_message_age_seconds{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0+60x70
      - series: 'raftq_queue_ready{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 5x70
      - series: 'raftq_queue_in_flight{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_consumers{job="raftq",instance="n1",queue="jobs",subscription="default"}'
        values: 0x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 55m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 68m
        exp_samples:
          - {labels: '{alertname="RaftqQueuePaused"}', value: 1}

  # Messages expire at 5m and 70m. Leadership moves at 30m, after a gap, and back at 50m.
  - interval: 1m
    input_series:
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n1",queue="jobs",subscription="default",group="1",reason="expired"}'
        values: _x5 7x22 stale _x21 7x19 9x30
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n2",queue="jobs",subscription="default",group="1",reason="expired"}'
        values: _x30 7x20 stale
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n1",queue="jobs",subscription="default",group="1",reason="repeated"}'
        values: 1+1x100
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftqMessagesDiscarded
        exp_alerts: &expired
          - exp_labels: {severity: warning, job: raftq, queue: jobs, subscription: default, group: "1", reason: expired}
            exp_annotations: {summary: jobs dropped unacknowledged messages (expired). Check its consumers and limits.}
      - {eval_time: 25m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 31m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 44m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 50m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 66m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 71m, alertname: RaftqMessagesDiscarded, exp_alerts: *expired}
      - {eval_time: 90m, alertname: RaftqMessagesDiscarded}

  # A partition that has dropped messages before moves to another group, and drops more there.
  - interval: 1m
    input_series:
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n1",queue="jobs",subscription="default",group="2",reason="expired"}'
        values: 7x30 stale
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n2",queue="jobs",subscription="default",group="1",reason="expired"}'
        values: _x31 7x29 9x10
    alert_rule_test:
      - {eval_time: 35m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 50m, alertname: RaftqMessagesDiscarded}
      - {eval_time: 65m, alertname: RaftqMessagesDiscarded, exp_alerts: *expired}

  # One partition of "users" is filling up with keys. Removing messages by key is no loss.
  - interval: 1m
    input_series:
      - {series: 'raftq_queue_key_limit_ratio{job="raftq",instance="n1",queue="users"}', values: 0.9x10}
      - {series: 'raftq_queue_key_limit_ratio{job="raftq",instance="n2",queue="users"}', values: 0.1x10}
      - {series: 'raftq_queue_key_limit_ratio{job="raftq",instance="n1",queue="orders"}', values: 0.5x10}
      - {series: 'raftq_queue_key_limit_ratio{job="raftq",instance="n2",queue="orders"}', values: 0.5x10}
      - {series: 'raftq_queue_discarded_total{job="raftq",queue="users",subscription="s",group="1",reason="superseded"}', values: 1+5x10}
      - {series: 'raftq_queue_discarded_total{job="raftq",queue="users",subscription="s",group="1",reason="key_deleted"}', values: 1+5x10}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftqKeysNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, queue: users}
            exp_annotations: {summary: "A partition of users has over 80% of the keys that it can take. Set forget_keys, and delete or expire keys."}
      - {eval_time: 10m, alertname: RaftqMessagesDiscarded}

  # The mirror of "jobs" has stopped. For "mails", only one node's metadata is stale.
  - interval: 1m
    input_series:
      - series: 'raftq_standby_lag_seconds{job="raftq",instance="n1",queue="jobs"}'
        values: 0+60x10
      - series: 'raftq_standby_lag_seconds{job="raftq",instance="n1",queue="mails"}'
        values: 0+60x10
      - series: 'raftq_standby_lag_seconds{job="raftq",instance="n2",queue="mails"}'
        values: 1x10
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftqStandbyBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, queue: jobs}
            exp_annotations: {summary: "The standby of jobs is over a minute behind, or has no copy. Check raftq mirror --standby."}

  # One standby stays full, and its queue has no complete copy. Another was full for a moment.
  - interval: 1m
    input_series:
      - series: 'raftq_mirror_standby_is_full{job="mirror",instance="m1"}'
        values: 1x10
      - series: 'raftq_mirror_standby_is_full{job="mirror",instance="m2"}'
        values: 0x9 1
      - series: 'raftq_standby_is_full{job="raftq",instance="n1",queue="jobs"}'
        values: 1x10
      - series: 'raftq_standby_is_full{job="other",instance="n1",queue="jobs"}'
        values: 0x9 1
      - series: 'raftq_standby_lag_seconds{job="raftq",instance="n1",queue="jobs"}'
        values: Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftqStandbyFull
        exp_alerts:
          - exp_labels: {severity: warning, job: mirror, instance: m1}
            exp_annotations:
              summary: The standby of the mirror m1 has no room for its next checkpoint. Give it more disk space, or consume messages on the primary.
      - eval_time: 10m
        alertname: RaftqStandbyOutOfSpace
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              summary: The standby queues of raftq have no room for their next copy, and keep an ever older one. Give the nodes more disk space.
      - eval_time: 10m
        alertname: RaftqStandbyBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, queue: jobs}
            exp_annotations: {summary: "The standby of jobs is over a minute behind, or has no copy. Check raftq mirror --standby."}

  # One archiver is stuck, one has stopped, and one has caught up after a gap.
  - interval: 1m
    input_series:
      - {series: 'raftq_archive_lag_seconds{job="stuck"}', values: 0+60x10}
      - {series: 'raftq_archive_lag_seconds{job="stopped"}', values: 3 3 stale}
      - {series: 'raftq_archive_lag_seconds{job="well"}', values: 3x10}
      - {series: 'raftq_archive_gaps_total{job="well"}', values: 1x70}
    alert_rule_test:
      - eval_time: 8m
        alertname: RaftqArchiveBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: stuck}
            exp_annotations: &archive {summary: The log archive is over two minutes behind. Check raftq archive --follow.}
          - exp_labels: {severity: warning, job: stopped}
            exp_annotations: *archive
      - eval_time: 8m
        alertname: RaftqArchiveGap
        exp_alerts:
          - exp_labels: {severity: warning, job: well}
            exp_annotations: {summary: The log archive has a new gap. Run raftq audit on it for the times.}
      - {eval_time: 65m, alertname: RaftqArchiveGap}

  # Two logs without consumers. "read" has only readers; one partition of "used" has delivered before.
  - interval: 1m
    input_series:
      - series: 'raftq_queue_unused{job="raftq",instance="n1",queue="read",subscription="default"}'
        values: 1x70
      - series: 'raftq_queue_ready{job="raftq",instance="n1",queue="read",subscription="default"}'
        values: 5x70
      - series: 'raftq_queue_in_flight{job="raftq",instance="n1",queue="read",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_consumers{job="raftq",instance="n1",queue="read",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_oldest_message_age_seconds{job="raftq",instance="n1",queue="read",subscription="default"}'
        values: 0+60x70
      - series: 'raftq_queue_unused{job="raftq",instance="n1",queue="used",subscription="default"}'
        values: 1x70
      - series: 'raftq_queue_ready{job="raftq",instance="n1",queue="used",subscription="default"}'
        values: 5x70
      - series: 'raftq_queue_in_flight{job="raftq",instance="n1",queue="used",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_consumers{job="raftq",instance="n1",queue="used",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_oldest_message_age_seconds{job="raftq",instance="n1",queue="used",subscription="default"}'
        values: 0+60x70
      - series: 'raftq_queue_unused{job="raftq",instance="n2",queue="used",subscription="default"}'
        values: 0x70
      - series: 'raftq_queue_discarded_total{job="raftq",instance="n1",queue="read",subscription="default",group="1",reason="retention"}'
        values: 1+1x70
      - series: 'raftq_queue_cursor_lag{job="raftq",instance="n1",queue="read",cursor="live"}'
        values: 5x70
      - series: 'raftq_queue_cursor_lag_seconds{job="raftq",instance="n1",queue="read",cursor="live"}'
        values: 2x70
      - series: 'raftq_queue_cursor_lag{job="raftq",instance="n1",queue="read",cursor="stuck"}'
        values: 5x70
      - series: 'raftq_queue_cursor_lag_seconds{job="raftq",instance="n1",queue="read",cursor="stuck"}'
        values: 0+60x70
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{queue!=""})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="RaftqQueueBacklogOld",queue="used"}', value: 1}
          - {labels: '{alertname="RaftqQueueHasNoConsumers",queue="used"}', value: 1}
    alert_rule_test:
      - eval_time: 70m
        alertname: RaftqCursorBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, queue: read, cursor: stuck}
            exp_annotations: {summary: "Cursor stuck of read is 5 messages and over an hour behind. Check its reader, or drop it."}

  # Memory: n1 nears its limit, n2 has none, and n3 has a brief peak. The worker exports no limit.
  - interval: 1m
    input_series:
      - {series: 'process_resident_memory_bytes{job="raftq",instance="n1"}', values: 500x9 950x20}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="n1"}', values: 1000x30}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="n2"}', values: 1e12x30}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="n2"}', values: &infinite Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="n3"}', values: 500x12 990x3 500x13}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="n3"}', values: 1000x30}
      - {series: 'process_resident_memory_bytes{job="workers",instance="w1"}', values: 1e12x30}
    alert_rule_test:
      - {eval_time: 14m, alertname: RaftqMemoryNearLimit}
      - eval_time: 16m
        alertname: RaftqMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n1}
            exp_annotations: {summary: "n1 uses 95% of its memory limit. Raise the limit, or lower --buffer-memory."}

  # Two processes share n1's limit. n2.2 is on another host than n2, and n3 has the alert of a single node.
  - interval: 1m
    input_series:
      - {series: 'raftq_member_is_self{job="raftq",instance="a:7600",member="n1"}', values: 1x9}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="a:7600"}', values: 500x9}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="a:7600"}', values: 1000x9}
      - {series: 'raftq_member_is_self{job="raftq",instance="a:7601",member="n1.2"}', values: 1x9}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="a:7601"}', values: 450x9}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="a:7601"}', values: 1000x9}
      - {series: 'raftq_member_is_self{job="raftq",instance="b:7600",member="n2"}', values: 1x9}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="b:7600"}', values: 500x9}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="b:7600"}', values: 1000x9}
      - {series: 'raftq_member_is_self{job="raftq",instance="c:7600",member="n2.2"}', values: 1x9}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="c:7600"}', values: 500x9}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="c:7600"}', values: 1000x9}
      - {series: 'raftq_member_is_self{job="raftq",instance="d:7600",member="n3"}', values: 1x9}
      - {series: 'process_resident_memory_bytes{job="raftq",instance="d:7600"}', values: 950x9}
      - {series: 'raftq_container_memory_limit_bytes{job="raftq",instance="d:7600"}', values: 1000x9}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftqProcessesMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, host: a, node: n1}
            exp_annotations: {summary: "The processes of n1 use 95% of their memory limit. Raise the limit, or lower --buffer-memory."}

  # Erasure within 10 minutes: group 1 keeps finishing rounds, and group 2 has stopped.
  - interval: 1m
    input_series:
      - {series: 'raftq_group_erase_within_seconds{job="raftq",instance="n1",group="1"}', values: 600x15}
      - {series: 'raftq_group_erasure_lag_seconds{job="raftq",instance="n1",group="1"}', values: 0+60x3 0+60x3 0+60x3 0+60x3}
      - {series: 'raftq_group_erase_within_seconds{job="raftq",instance="n1",group="2"}', values: 600x15}
      - {series: 'raftq_group_erasure_lag_seconds{job="raftq",instance="n1",group="2"}', values: 0+60x15}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftqErasureLate}
      - eval_time: 13m
        alertname: RaftqErasureLate
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n1, group: "2"}
            exp_annotations: {summary: "Group 2 on n1 misses its --erase-within. Run `raftq queue describe` on one of its queues to see why."}

  # The budget: requests wait on n1 at every other scrape, n2 keeps refusing, and n3 has one burst of both.
  - interval: 1m
    input_series:
      - {series: 'raftq_buffer_waiting_requests{job="raftq",instance="n1"}', values: 0 0 5 0 5 0 5 0 5 0 5 0 5 0 5 0x10}
      - {series: 'raftq_buffer_refused_requests_total{job="raftq",instance="n2"}', values: 0+10x14 140x10}
      - {series: 'raftq_buffer_waiting_requests{job="raftq",instance="n3"}', values: 0x8 200x2 0x14}
      - {series: 'raftq_buffer_refused_requests_total{job="raftq",instance="n3"}', values: 0x8 900x17}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="RaftqBufferMemoryExhausted",alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (instance) (ALERTS{alertname="RaftqBufferMemoryExhausted",alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{instance="n1"}', value: 1}
          - {labels: '{instance="n2"}', value: 1}
      - {expr: 'ALERTS{alertname="RaftqBufferMemoryExhausted"}', eval_time: 20m, exp_samples: []}

  # One link stays cut and another recovers. A gateway keeps unusable TLS files, and n1 is caught between two files of a renewal.
  - interval: 1m
    input_series:
      - {series: 'raftq_link_is_cut{job="raftq",instance="n1",peer="n2"}', values: 0x2 1x10}
      - {series: 'raftq_link_is_cut{job="raftq",instance="n1",peer="n3"}', values: 0x6 1x3 0x2}
      - {series: 'raftq_tls_reload_failed{job="raftq-gateway",instance="g1"}', values: 0x2 1x10}
      - {series: 'raftq_tls_reload_failed{job="raftq",instance="n1"}', values: 0x9 1 0x2}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftqLinkCut
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n1, peer: n2}
            exp_annotations: {summary: "The link from n1 to n2 is cut. Check the firewall, the MTU and the peer addresses, and stop no node meanwhile."}
      - eval_time: 10m
        alertname: RaftqTlsReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq-gateway, instance: g1}
            exp_annotations: {summary: g1 cannot use its new TLS files. Its log says why. Correct them before it restarts.}

  # A backup reports damaged files to one node.
  - interval: 1m
    input_series:
      - {series: 'raftq_backup_damaged_files_total{job="raftq",instance="n1"}', values: 0x10 2x10}
      - {series: 'raftq_backup_damaged_files_total{job="raftq",instance="n2"}', values: 0x20}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftqBackupDamaged}
      - eval_time: 20m
        alertname: RaftqBackupDamaged
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations: {summary: "Backups of raftq have damaged files. Run raftq backup verify on the newest, and check the storage."}

  # Backups: one cluster has never had one, one has a node that missed the last, and one has an old one and a new node.
  - interval: 1m
    input_series:
      - {series: 'raftq_backup_age_seconds{job="raftq-never",instance="n1"}', values: *infinite}
      - {series: 'raftq_backup_age_seconds{job="raftq-daily",instance="n1"}', values: 86400x20}
      - {series: 'raftq_backup_age_seconds{job="raftq-daily",instance="n2"}', values: 172800x20}
      - {series: 'raftq_backup_age_seconds{job="raftq-old",instance="n1"}', values: 172800x10 60x10}
      - {series: 'raftq_backup_age_seconds{job="raftq-old",instance="n2"}', values: *infinite}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftqBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq-old}
            exp_annotations: {summary: "The last backup of raftq-old is 2d 0h 0m 0s old. Run raftq backup create, and check its schedule."}
      - {eval_time: 12m, alertname: RaftqBackupOld}
