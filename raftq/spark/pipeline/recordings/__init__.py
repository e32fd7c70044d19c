"""Presents every input of `raftq export` and `raftq replay` in one form, a `Recording`.

A recording has queues, and input splits that executors read in order.

    recording.py                  the types, and the reads of a running cluster
    recording_sources.py          opens a cluster, a backup or any of the following as a recording
    log_recordings.py             data directories and log archives
    export_files.py, s3_files.py  the files of an export
    unfiltered.py                 the duplicates in what earlier releases have exported
"""
