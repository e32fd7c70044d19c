"""State machine snapshots, their transfer between replicas, and log truncation.

snapshotter        takes and loads snapshots, and takes digests, while the group runs
transfers          reads and writes the chunks of a snapshot that goes to another replica, and replaces a bad one
retention          schedules all that frees a group's log; start here
truncation         the leader's choice of a truncation point, and its proposals
kept_files         copies messages that are still needed to "kept files" beside the log, and deletes their segments
log_queue_expiry   expires consumed messages by age and size, in queues that retain them
reclaim            lets compaction reach the newest segments, on a full disk or after a partition has moved away
"""
