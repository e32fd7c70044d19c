"""`raftq backup`."""
