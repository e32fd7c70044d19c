"""State machine snapshots, their transfer between replicas, and log truncation.

snapshotter.py       takes snapshots and digests while the group runs
transfers.py         reads and writes the chunks of a snapshot that goes to another replica
checker.py           verifies a snapshot that a peer has rejected, and replaces a bad one
loader.py            loads a received snapshot
stepping.py          runs long work in short steps on the event loop

retention.py         schedules all that frees a queue group's log; start here
truncation.py        the leader's choice of a truncation point, and its proposals
truncation_plan.py   splits one truncation among several commands
passing.py           decides whether a truncation should go past messages that are still needed
kept_files.py        copies such messages to "kept files" beside the log, and then deletes their segments
expiry.py            expires consumed messages by age and size, in queues that retain them
proposer.py          tracks the proposals of truncation and expiry that are in flight
reclaim.py           lets compaction reach the newest segments when the disk is short of space
moved.py             does the same for the batches of a partition that has moved away
self_contained.py    truncates the log of the metadata group
"""
