"""Reads Raft logs for Spark's tables, audits, analyses, exports and replays. Nothing here needs a JVM.

log_source.py      the interface of every source of logs: `LogSource` and `Interval`
node_source.py     the source of data directories and running clusters; node_spans.py has its intervals
read_plan.py       divides the replicas' segments into tasks
log_rows.py        reads and verifies a task's entries and batches
batch_copies.py    chooses one copy of each batch that a partition's move has duplicated
absent_offsets.py  finds the removed and skipped offsets, which readers leave out
offset_buckets.py  divides offsets into buckets, and sends producers' records of their sends to them
event_scan.py      derives message events by replaying a log
machine_replay.py  replays logs through state machines, in a child process
"""
