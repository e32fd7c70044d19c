"""The one filter between what is stored and what consumers were given, for reads, streams, exports and replays.

    kinds.py         `Kind`, and `PartitionKinds`, which judges the rows of one partition
    cluster.py       gets it from a running cluster, and last_release.py from a node of 0.9.0
    states.py        from a partition's state, as a backup saves it
    directories.py   from data directories
    archive.py       from a log archive

Rules:

1. A message is judged as of when the source is read. Nothing waits for a cancellation, and none is retracted.
2. A message whose record is gone is left out, because a duplicate would pass for a new message.
3. No module here imports pyspark.
"""
