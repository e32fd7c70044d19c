"""The audits; `docs/reference/audit.md` lists them, and decision 0034 explains their design.

A task checks one interval of a group's log and returns a summary, and the driver joins the summaries.
`stored` does that for what the entries hold, and `lifecycle` for what a replay makes of them. Only
`acknowledged` and `moves` need a shuffle. `machine`, `released` and `moves` replay a group at a time.

`runner` audits replicas, which `cuts` divides into intervals. `intervals` audits a single copy, such as
a log archive. `history` finds what compaction has removed, and `html_report` renders the result.

A finding is a violation or a note. Only violations change the verdict.
"""
