"""The snapshot format of the queue state machine.

`encoding` has the format of feature level 1, `extensions` the fields added since, and `chunks` the framing of large
structures. `incremental` writes or digests the state while it changes. `legacy` reads the items of feature levels 1
and 2, which have no chunks.
"""
