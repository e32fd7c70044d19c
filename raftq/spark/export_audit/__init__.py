"""Implements `raftq audit --export`: proves that Parquet files have each message of their range once and unchanged.

    audit_tasks.py        the entry point, which plans the tasks
    parquet_rows.py       finds a folder's files, lists where each offset has a row, and fetches rows by offset
    row_comparison.py     compares rows with the source's messages, and bodies with ledgers
    partition_verdict.py  judges a partition from what the tasks found
    export_report.py      the result, as text and as JSON
    offset_runs.py        the sets of offsets that tasks return

No message is shuffled. Tasks change nothing, so Spark can repeat those of a lost executor.
"""
