"""`raftq mirror --standby`: keeps standby queues up to date. See docs/decisions/0021-standby-site.md.

A standby queue is a copy, in another cluster, of a queue of the primary cluster, with its offsets and
delivery state. It serves no client until it is promoted. The mirror repeatedly takes a consistent cut of the
primary, as a backup does, and commits it on the standby as a numbered checkpoint (a `generation`).

    selection    which queues are followed, and under which names
    queues       creates, claims, configures and deletes the standby queues
    continuity   whether the primary continues a standby, or may have lost its messages
    placement    chooses their groups, so that transactions work after a promotion
    reporting    tells the standby's nodes which queues have no standby
    notices      tells them which queues get new messages, and that the standby is full
    partition    copies one partition's batches and states
    needs        which of its messages the next checkpoint needs
    space        what to do about a standby that is short of disk space
    run          commits one checkpoint after another, until a commit fails
    mirror       repeats runs
    moves        pauses the primary's partition moves if they spoil one cut after another
    old_standby  tells the primary that the standby may run the last release
    progress     what the mirror reports
    metrics      that progress for Prometheus
    resending    after a failover, sends the messages that the promoted queues never got
    runs         what its earlier runs have sent
    originals    the dead letters that it leaves out, because a promoted queue has got their originals

The mirror stores nothing, and leaves nothing on the primary but its marks, and a backup lease that expires.
"""
