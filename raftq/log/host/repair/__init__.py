"""Detects corruption in a replica, and repairs it with data from the group's other replicas.

scrubber     rereads the replica's files every day, to find corruption while peers still have good copies
rereader     reads again after a read error, and stops the node if neither that nor a peer helps
fetch        fetches lost log entries and snapshots
kept         fetches lost batches of kept files, which hold old messages whose entries were deleted
serve        responds to the requests of `fetch` and `kept` on other replicas
coordinator  runs all these, and keeps a damaged replica from leading
"""
