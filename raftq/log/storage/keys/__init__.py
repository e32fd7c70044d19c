"""A replica's index from key hashes to offsets, which finds a key's messages without a scan.

runs    writes, searches and merges the index's files, each of which covers a range of offsets
index   keeps one partition's files in order, with its newest rows in memory

The index is derived from the log, so it is never repaired or copied: what is missing is built again.
`raftq/broker/server/keys` feeds it. Decision 0036 has the reasons for the design.
"""
