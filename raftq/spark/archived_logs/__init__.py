"""Reads the logs in a log archive, for tables, exports, replays and audits. Nothing here imports Spark.

`raftq.archive` describes the archive. It divides each Raft group's log into intervals: a snapshot, and the
entries after it. A log forks when a restore or a forced recovery makes it go on from an earlier entry.

    source         the archive as a `LogSource`, which joins the modules below
    layout         the times that each interval covers, and where intervals do not join
    parts          the intervals without the entries that a fork has replaced
    unseen_forks   cuts off lost entries where the archiver could not see the fork
    selection      the parts that hold some queues in some span of time, and the gaps among them
    copies         chooses among the copies of a batch that partition moves have made
    names          gives Spark tasks the names of the queues
    publish_times  looks up when the messages of earlier intervals were published
    events         replays one part
"""
