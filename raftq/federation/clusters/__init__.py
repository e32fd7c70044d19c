"""A federated client's view of the member clusters and of the registry that lists them and their queues.

- `registry`: the cached registry, and a connection to each member.
- `shards`: chooses the cluster to query, if the registry is sharded over several.
- `slot_markers`: what each cluster's queue records, so that a lost registry record can be rebuilt.
- `expired`: removes the record of a queue whose part has expired.
- `changes`: the position from which a client polls the registry for changes.
- `health`: each member's health and utilization.
- `load`: estimates a member's load, to place a queue.
- `tenancy`: gives a queue that is copied to another cluster the creator and the quota of the original.
- `requeueing`: requeues a closing client's messages in the clusters that they have moved to.
"""
