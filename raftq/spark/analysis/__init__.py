"""Implements `raftq analyze`: how long messages waited, how long they were in flight, what failed, and why.

It replays the Raft logs, on Spark if they are large, pairs each delivery with its outcome, and turns the statistics
into findings for an operator. The modules, in the order of the work:

    analyze          the entry point, which runs the steps below
    span_reading     runs the reads in `read_plans`, and collects their `read_summaries` on the driver
    look_back        finds older parts of an archive with the history of some messages
    event_tables     the events and messages that a read gives, from a replay or from `saved_tables`
    pairing          groups events by message, and matches deliveries with their outcomes
    wait_table       measures those against the SLO
    queries          reduces them to `aggregates`, with `totals`, `frequent_values` and `detailed_timelines`
    findings         reports `episodes` of late messages, spikes of failures and `outages`, with `facts` and `causes`
    span_findings    reports what concerns the whole analyzed time, such as dead letters
    problems         defines a finding, and merges those of one incident
    analysis_report  the result, in which a finding about capacity has a `replay_command`
    html_report      the result as a page; `number_formats` serves both
    attempts         the table of deliveries, which `parquet_files` writes into a directory
    history          `read_history`: the same reading and pairing, returned as DataFrames

Spark moves Arrow tables between tasks (`raftq.spark.datasets`), which work on whole columns (`array_columns`). The
driver gets only aggregates.
"""
