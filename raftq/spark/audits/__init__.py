"""The audits; `docs/reference/audit.md` lists them, and decision 0034 explains their design.

A task checks one interval of a group's log and returns a summary, and the driver joins the summaries.
`stored` does that for what the entries hold, and `lifecycle` for what a replay makes of them.
`acknowledged`, `moves` and the suspects of `sequences` need a shuffle.

`log_audit` measures and scans replicas, and `runner` audits them. `cuts` divides them into intervals and the
spans of `replays`. `intervals` audits a log archive. `history` finds what compaction has removed,
and `html_report` renders the result.

A finding is a violation or a note. Only violations change the verdict.
"""
