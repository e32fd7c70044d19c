"""`raftq mirror --standby`: keeps standby queues up to date. See docs/decisions/0021-standby-site.md.

A standby queue is a copy, in another cluster, of a queue of the primary cluster, with its offsets and
delivery state. It serves no client until it is promoted. The mirror repeatedly takes a consistent cut of the
primary, as a backup does, and commits it on the standby as a numbered checkpoint (a `generation`).

    standby_mirror    commits one checkpoint after another
    standby_queues    selects, creates, places, claims and deletes the standby queues
    partition_copier  copies one partition's batches and states, within the standby's disk space
    continuity        whether the primary continues a standby, or may have lost its messages
    notices           what the mirror tells the nodes of both clusters
    mirror_progress   what the mirror reports
    mirror_metrics    that progress for Prometheus
    resending         after a failover, sends the messages that the promoted queues never got
    resent_messages   what its earlier runs have sent
    copied_originals  the dead letters that it leaves out, because a promoted queue has got their originals

The mirror stores nothing, and leaves nothing on the primary but its marks, and a backup lease that expires.
"""
