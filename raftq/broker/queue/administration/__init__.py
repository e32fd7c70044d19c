"""The handlers of every command that neither publishes nor consumes, and the read-only queries of a partition.

    operations                       partitions, subscriptions, cursors and dead letters
    owners                           opening producers; the users who own producers and sessions
    subscription_changes, matching   a subscription's filter and options; filtering stored messages
    chosen_messages, seeking         cancel, wake, skip or redeliver messages; move a subscription
    death_reports                    which deaths workers have dealt with
    reconfigure, sweeps              changes that affect a whole backlog
    tick, message_expiry             timers; `legacy` is the tick of feature levels 1 and 2
    truncation, trimming, removal    log truncation; a log's retention; retention by key and `delete_key`
    folding, cleanup                 drop records that are no longer needed
    jumping                          skips the numbers of a lost time

The other modules only read: `queries`, `message_status`, `undelivered` and `skipped_offsets`.
"""
