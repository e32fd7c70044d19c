"""The server side of `raftq backup`. The command drives a backup, and nodes store only a lease for it.

`catalog` serves the definitions of queues and users, and `cuts` a consistent state of each group's
partitions. `uptime` reports for how long the node has run, for copies that have no mark in the cluster's history.
docs/decisions/0020-online-backup.md has the design.
"""
