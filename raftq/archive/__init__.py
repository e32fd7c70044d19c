"""Log archives: each group's committed log, copied to a directory or S3.

    format      the head, the intervals and the catalog, and the names of their files
    repository  reads and writes those files, and verifies them
    source      an archive as the source for `queue_at` and `history`
    metadata    follows the metadata group, for the groups, the catalog and whether there are users
    writer      extends and prunes the archive of one group
    rounds      copies all groups, and commits the head
    archiver    `raftq archive`: the connection, the lock and the lease
    stats       its progress
    metrics     its Prometheus metrics

A file belongs to the archive once the head refers to it, so a kill at any point leaves a valid archive.
"""
