"""The audit of a log archive. The checks themselves are in `raftq.spark.audits.intervals`.

`raftq.archive` describes the archive, and docs/reference/archive.md says what its audit proves.

    expectations  what the user demands: a span of time, a maximum age, an earlier digest
    layout        the times that each interval covers, and where intervals do not join
    parts         the intervals as the checks read them, and the task that checks one
    cache         the results that earlier audits have saved
    results       checks the intervals that have no saved result, and streams all results
    evidence      builds the timeline, and reports what the archive lacks
    audit         joins the results, and makes the report
"""
