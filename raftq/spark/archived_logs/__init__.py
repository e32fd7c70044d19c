"""Reads the logs in a log archive, for tables, exports, replays and audits. Nothing here imports Spark.

`raftq.archive` describes the archive. It divides each Raft group's log into intervals: a snapshot, and the
entries after it. A log forks when a restore or a forced recovery makes it go on from an earlier entry.

    archive_source  the archive as a `LogSource`, which reads one copy of each batch
    interval_parts  the times that each interval covers, without the entries that a fork has replaced
    part_selection  the parts that hold some queues in some span of time, and the gaps among them
    part_replay     replays one part into events
"""
