"""Implements `raftq analyze`: how long messages waited, how long they were in flight, what failed, and why.

It replays the Raft logs, on Spark if they are large, pairs each delivery with its outcome, and turns the statistics
into findings for an operator. The modules, in the order of the work:

    analyze        the entry point, which runs the steps below
    reading        runs the reads that `sources` plans, and collects their `summaries` on the driver
    look_back      finds older parts of an archive with the history of the messages that `interests` chooses
    event_tables   the events and messages that a read gives, from a replay or from `saved_tables`
    pairing_tasks  groups events by message, so that `pairing` can match deliveries with their outcomes
    balances       adds up what became of the messages
    waits          measures those against the SLO
    queries        reduces them to `aggregates`, with `totals`, `loads`, `neighbors` and `detailed_timelines`
    findings       reports `episodes` of late messages, `spikes` of failures and `outages`, with `facts` and `causes`
    breakdown      a finding's table, which compares the baseline that `phases` chooses with its period
    span_findings  reports what concerns the whole analyzed time, such as dead letters
    incidents      merges the findings of one incident
    report         the result, in which a finding about capacity has a `replay_command`
    html_report    the result as a page, with `charts`; `figures` formats numbers
    parquet_files  writes the table `attempts` into a directory
    history        `read_history`: the same reading and pairing, returned as DataFrames

Spark moves Arrow tables between tasks (`raftq.spark.datasets`), which work on whole `columns`. The driver gets only
aggregates.
"""
