"""`raftq bench`: raftq alone, and the comparison with other brokers."""
