"""Reads Raft logs from data directories. Nothing here needs a JVM.

plan.py              divides the replicas' segments into tasks
rows.py              reads and verifies a task's entries and batches
copies.py            chooses one copy of each batch that a move has duplicated
skipped.py           finds the offsets that promotions have skipped
absent.py            finds all offsets that readers leave out, in a state or in logs
offset_buckets.py    divides offsets into buckets, and sends ledger rows to them
events.py            derives message events by replaying a log
machine_replay.py    replays logs through state machines, in a child process
"""
