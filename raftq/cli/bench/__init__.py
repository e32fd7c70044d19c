"""`raftq bench`: workloads, and the comparison with other brokers."""
