"""Detects corruption in a replica, and repairs it with data from the group's other replicas.

fetch        fetches lost log entries and snapshots
fetch_kept   fetches lost batches of kept files, which hold old messages whose entries were deleted
serve        responds to the requests of those two on other replicas
coordinator  runs all these and the daily scrub, reads again after an error, and keeps a damaged replica from leading
"""
