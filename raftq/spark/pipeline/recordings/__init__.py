"""Presents every input of `raftq export` and `raftq replay` in one form, a `Recording`.

A recording has queues, and input splits that executors read in order.

recording.py                   the types
sources.py                     opens a cluster or any of the following as a recording
live_partition.py              a partition of a running cluster
log_files.py                   the queues and splits of any `LogSource`; opens the nodes' logs
log_archive.py                 a log archive
backup_files.py                a backup
export_files.py, s3_files.py   the files of an export
given.py                       leaves out what consumers were not given, by `raftq.spark.view`
unfiltered.py                  the duplicates in what earlier releases have exported
"""
