"""Moves messages with Spark: the source and sink for a running cluster, `raftq export` and `raftq replay`.

A recording is any input of an export or a replay: a cluster, its log files, an archive, a backup or an export.

    export.py          copies a recording to partitioned Parquet; interval_export.py does so for a log archive,
                       and export_continuity.py checks that it continues the earlier export
    replay.py          publishes a recording to a cluster, in the tasks of replay_player.py
    replay_checks.py   checks the replay's target
    replay_report.py   the replay's result, which replay_plots.py draws
    consumers/         plays the recorded consumers during a replay
    mirror_audit.py    compares a mirrored queue with its source
    recordings/        the inputs of export and replay
    live.py, writing/  `format("raftq")` with the option `servers`: the source and the sink
    stream_cursor.py   a stream's option `cursor`
    blocks.py          converts stored batches to Arrow and back

Everything that runs in a task is plain Python and Arrow, and needs no JVM.
"""
