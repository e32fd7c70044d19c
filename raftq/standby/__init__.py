"""`raftq mirror --standby`: keeps standby queues up to date. See docs/decisions/0021-standby-site.md.

    selection    which queues are followed, and under which names
    queues       creates, claims, configures and deletes the standby queues
    partition    copies one partition's batches and states
    run          one generation after another, until a commit fails
    mirror       repeats runs
    moves        pauses the primary's moves if they cost one cut after another
    progress     what it reports
    metrics      that progress for Prometheus

The mirror stores nothing, and leaves nothing on the primary but a backup lease that expires.
"""
