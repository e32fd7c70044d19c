"""The handlers of every command that neither publishes nor consumes, and the read-only queries of a partition.

    operations, owners                partitions, subscriptions, producers, cursors and dead letters
    cancelling, waking                cancel chosen messages, or end their delay
    reports                           which deaths workers have dealt with
    filter_rules, filter_changes      subscriptions' filters
    reconfigure, sweeps               changes that affect a whole backlog
    tick, expiry                      timers; `legacy` is the tick of feature levels 1 and 2
    retention, trimming, removal      log truncation; a log's retention; retention by key and `delete_key`
    folding, idle_state, cleanup      drop records that are no longer needed
    unhandled                         keeps of those records what the senders of duplicates need

The other modules only read: `queries`, `backlog`, `details`, `statuses`, `key_waits`, `waits`, `leftovers`, `retained`,
`kinds`, `skipped`, `unsettled` and `withholding`.
"""
