"""Runs `raftq audit` on a log archive. The checks themselves are in `raftq.spark.audits.intervals`.

`raftq.archive` describes the archive, and docs/audit/archive.md says what its audit proves. The archive
stores each Raft group's log as intervals: a snapshot and the entries after it.

    expectations      what the user demands: a span of time, a maximum age, an earlier report's digest
    interval_results  checks the intervals that have no saved result, and streams all results
    archive_evidence  works out which times are proven, and reports what the archive lacks
    archive_audit     joins the results, and makes the report
"""
