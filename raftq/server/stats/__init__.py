"""A node's measurements, for metrics, status and the node status table.

`presence` shares `rates`, `consumers` and `elastic` load with other nodes. `queue_metrics` renders
`queues`, `failures`, `logs` and `discards`. `group_health`, `quorums` and `replication` assess groups and replicas.
`refusals` counts refused requests.
"""
