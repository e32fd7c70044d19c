"""Compares the CPU time of a message in two versions of raftq, which run at the same time."""
