"""Log archives (`raftq archive`): each Raft group's committed log, copied to a directory or S3, so that audits
and message history still have it after the cluster has compacted it.

A group's log is divided into *intervals*: a snapshot, and the entries after it. What the archive holds is
defined by a hash chain of *records*, each with the SHA-256 of the one before it and of the files that it adds.
Decision 0037 gives the reasons.

Invariants:

1. A file is written before the record that names it, so a kill at any point leaves a valid archive.
2. Neither is ever replaced, so the digest of a record vouches for all that was archived up to then.
3. A file is deleted only because a record says so, never because no record names it. Otherwise a lost
   record, or a volume that is mounted late, would destroy history.

    record_format      the records, the intervals, and the names of their files
    contents           applies the records in order, to compute what the archive holds
    repository         writes the files of intervals, and reads and verifies them
    legacy             reads an archive of format 1, which has no hash chain
    chain              reads the records, and reports where they are damaged
    source             an archive as the source for `queue_at` and `history`
    pruning            what `--keep-for` deletes
    journal            appends records, and between them temporary drafts
    metadata_follower  follows the metadata group, for the groups, the catalog and whether there are users
    group_writer       extends the archive of one group
    rounds             copies all groups, and commits
    archiver           `raftq archive`: the connection, the lock, and the log lease that delays compaction
    progress_metrics   its progress and Prometheus metrics
"""
