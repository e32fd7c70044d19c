"""The audits; `docs/guide/audit.md` lists them.

Most are functions from DataFrames of log headers to a `QueryResult`, and read no files. `machine`,
`released`, `moves` and those in `lifecycle` replay logs in executor tasks.

`runner` runs them over `scanned_logs`. `history` finds what compaction has removed from the logs,
`activity` counts traffic, and `html_report` renders the result.

A finding is a violation or a note. Only violations change the verdict.
"""
