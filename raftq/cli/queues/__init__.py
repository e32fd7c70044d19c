"""`raftq queue` and `raftq top`."""
