"""The snapshot format: `encoding` has feature level 1, `extensions` the fields added since, and `chunks` large structures.

`compat` reads the items of levels 1 and 2, which have no chunks.
"""
