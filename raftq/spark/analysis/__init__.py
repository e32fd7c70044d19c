"""Explains a log with Spark SQL: how long messages waited, how long they were in flight, and what failed.

    scans     plans the reads of a source in this process, and runs them as Spark tasks
    periods   the SQL that turns events into deliveries and waits
    history   `read_history`: the tables of one source, each staged once
    attempts  `attempts`: the table with a row for each delivery
    analyze   `analyze`: what `raftq analyze` does
    queries   the SQL that reduces a history to `aggregates`, with `timelines` and `error_groups`
    report    the result, with the `findings` in the aggregates and their `causes`
    html_report    the result as a page, with `charts`; `figures` writes numbers for people
    parquet_files  writes `attempts` into a directory

The driver holds only aggregates, and Python handles only ranges of messages.
"""
