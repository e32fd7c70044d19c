"""The set of member clusters.

- `registry`: the home cluster's tables, cached, and a connection to each member.
- `shards`: which cluster of a sharded registry to ask.
- `layout_notes`: what the parts keep for rebuilding a lost record.
- `changes`: the position from which a client polls the registry for changes.
- `health`: each member's health and utilization.
- `load`: estimates a member's load, to place a queue.
- `tenancy`: gives a part the creator and the quota of its queue.
- `requeueing`: requeues a closing client's messages in the clusters that they have moved to.
"""
