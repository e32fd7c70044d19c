"""A federated client's view of the member clusters and of the registry that lists them and their queues.

- `registry_cache`: the cached registry, and a connection to each member.
- `cursor_markers`: what each part records of its federated queue, such as the slots that rebuild a lost record.
- `stale_records`: handles a queue that only the registry has, or only a cluster.
- `cluster_health`: each member's health and utilization.
- `load_estimate`: estimates a member's load, to place a queue.
- `tenancy`: gives a queue that is copied to another cluster the creator and the quota of the original.
"""
