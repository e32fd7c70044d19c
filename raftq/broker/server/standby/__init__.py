"""The server side of standby queues: copies of another cluster's queues, which serve no client until promoted.

A mirror process writes them (`partitions`), and manages and promotes them through the metadata (`queues`).
`room` limits their disk space, and `skipped` records the offsets that a promotion leaves out.
docs/decisions/0021-standby-site.md has the design.
"""
