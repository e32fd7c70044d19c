"""The checks of `raftq audit`, which verifies from the Raft logs that a cluster has kept its promises.

`docs/audit/audit.md` lists the audits, and decision 0034 explains their design. They are a map-reduce. An
interval is a range of consecutive entries of one Raft group's log. A task checks one interval and returns a
summary. The driver then joins the summaries: it appends them in log order, which checks the boundaries
between them. `stored_entries` does that for what the entries contain, and `lifecycle` for their replay, which it
checks against the books of `raftq.past.accounting`.

A check that compares data from different intervals sends it through a shuffle, which brings items with equal
keys to one task: `acknowledged`, `move_audit` and `sequence_audit` do that.

`log_audit` sizes, scans and audits the replicas of a cluster. `replica_spans` divides their logs into the intervals
that `replica_comparison` checks, and into the spans that it replays. `archives/` audits a log archive instead, with
the checks of `intervals`.

`compaction_history` finds what compaction has removed, and `audit_html` renders the result. A finding is a violation
or a note. Only violations change the verdict.
"""
