# For promtool test rules: healthy for 30 minutes, then everything fails.
rule_files: [../../deploy/prometheus/alerts.yml]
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
            exp_annotations: {summary: The standby of jobs is over a minute behind. Check raftq mirror --standby.}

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
