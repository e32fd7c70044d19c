"""A node's measurements, for metrics, status and diagnostics.

`node_stats` shares `rates`, `consumers` and the load of `elastic` queues with the other nodes, in the node
status table. `queue_metrics` renders `queues`, `failures`, `lag`, `logs` and `discards` for Prometheus.
`group_health`, `quorums` and `replication` assess groups and replicas. `requests` and `refusals` count
requests. The other modules each compute one figure, and `hosted` finds a queue's partitions in a group.
"""
