"""Reads Raft logs for Spark's tables, audits, analyses, exports and replays. Nothing here needs a JVM.

source.py            the interface of every source of logs: `LogSource` and `Interval`
nodes.py             the source of data directories and running clusters; spans.py has its intervals
remote.py            fetches the files from running nodes
plan.py              divides the replicas' segments into tasks
rows.py              reads and verifies a task's entries and batches
copies.py            chooses one copy of each batch that a partition's move has duplicated
skipped.py           finds the offsets that the promotion of a standby queue has skipped
absent.py            finds all offsets that readers leave out, in a state or in logs
offset_buckets.py    divides offsets into buckets, and sends producers' records of their sends to them
events.py            derives message events by replaying a log
machine_replay.py    replays logs through state machines, in a child process
"""
