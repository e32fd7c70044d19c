"""`raftq cluster`: status, scaling and disaster recovery."""
