"""The audits, one question each; `docs/guide/audit.md` lists them.

Most are functions from DataFrames of log headers to an `QueryResult`, and read no files. `machine`,
`released` and those in `lifecycle` replay logs, which they do in executor tasks.

`runner` runs them over `scanned_logs`. `history` reads what compaction has removed from the logs,
`activity` counts traffic, and `html_report` renders the result.

A finding is a violation or a note. Only violations change the verdict.
"""
