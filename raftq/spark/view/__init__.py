"""The one filter between what is stored and what consumers were given, for reads, streams, exports and replays.

    message_kinds.py   `Kind`, and `PartitionKinds`, which judges the rows of one partition by its state
    cluster_view.py    gets it from a running cluster, and last_release.py from a node of 0.9.0
    directory_view.py  from data directories
    archive_view.py    from a log archive

Rules:

1. A message is judged as of when the source is read. Nothing waits for a cancellation, and none is retracted.
2. A message whose record is gone is left out, because a duplicate would pass for a new message.
3. No module here imports pyspark.
"""
