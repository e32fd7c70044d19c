"""Explains a log on Spark: how long messages waited, how long they were in flight, and what failed.

    analyze   `analyze`: what `raftq analyze` does, in these steps
    reading   runs the reads that `sources` plans, and collects their `outlines`
    excerpts  the events and messages that a read gives, from a replay or from `saved_tables`
    shards    brings each message's events together, for `pairing` into deliveries and `waits`
    queries   reduces those to `aggregates`: `totals` and `loads` from `rollups`, and `close_ups`
    report    the result, with `findings` on the `episodes` of lateness, whose `phases` show their `causes`
    html_report    the result as a page, with `charts`; `figures` writes numbers for people
    parquet_files  writes `attempts` into a directory
    history   `read_history` and `attempts`: the data source's `scans` with the same pairing, as DataFrames

Spark moves Arrow tables between tasks (`datasets`), which work on whole `columns`. The driver holds only
aggregates.
"""
