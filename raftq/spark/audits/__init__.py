"""The checks of `raftq audit`, which verifies from the Raft logs that a cluster has kept its promises.

`docs/audit/audit.md` lists the audits, and decision 0034 explains their design. They are a map-reduce. An
interval is a range of consecutive entries of one Raft group's log. A task checks one interval and returns a
summary. The driver then joins the summaries: it appends them in log order, which checks the boundaries
between them. `stored` does that for what the entries contain, and `lifecycle` for their replay, which
`accounts` checks against the books of `raftq.past.accounting`.

A check that compares data from different intervals sends it through a shuffle, which brings items with equal
keys to one task: `acknowledged`, `copied_batches` and `sequences` do that.

`log_audit` sizes and scans the replicas of a cluster, and `runner` audits them. `cuts` divides their logs into
the intervals that `replica_intervals` checks and the spans that `replays` runs. `archives/` audits a log archive
instead, with the checks of `intervals`.

`history` finds what compaction has removed, and `html_report` renders the result. A finding is a violation or
a note. Only violations change the verdict.
"""
