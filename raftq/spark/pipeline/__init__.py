"""Moving messages with Spark: the live source, the sink, export and replay.

    connection   how a driver or an executor reaches a cluster, with a `client`
    blocks       stored batches to Arrow and back
    live, sink   `format("raftq")` with the option `servers`.
                 The sink recognizes repeated rows with `write_history` and `stored_rows`
    recording    a recorded log; `sources` opens one in a cluster, `log_files`, `backup_files` or an export (`archive`)
    export       a recording to partitioned Parquet, in a directory or in `s3_files`
    replay       a recording to a cluster: `player` runs on executors, `measurements` is what it returns.
                 `dedup_ids`, `repeat_records` and `time_order` repeat the source's decisions;
                 `deliverable` checks the target's

Everything that runs in a task is plain Python and Arrow, and needs no JVM.
"""
