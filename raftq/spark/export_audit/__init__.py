"""Implements `raftq audit --export`: proves that Parquet files have each message of their range once and unchanged.

    audit.py        the entry point, which plans the tasks
    folder.py       finds the files that a reader of the folder gets
    rows.py         lists where each offset has a row, and fetches rows by offset
    comparison.py   compares rows with the source's messages
    senders.py      compares bodies with ledgers
    evidence.py     what those two have found
    verdict.py      judges a partition from what the tasks found
    report.py       the result, as text and as JSON
    offset_runs.py  the sets of offsets that tasks return

No message is shuffled. Tasks change nothing, so Spark can repeat those of a lost executor.
"""
