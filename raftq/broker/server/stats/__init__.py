"""A node's measurements, for metrics, status and diagnostics.

`node_stats` shares `message_rates` and `consumer_activity` with the other nodes, in the node status table.
`queue_metrics` renders `queue_samples`, with their `recent_failures` and `lag`, for Prometheus. `group_health` assesses
groups and replicas, and `request_stats` counts requests. `near_misses` and `partition_loads` each compute one figure,
and `hosted_partitions` finds a queue's partitions in a group.
"""
