"""The replicated state of a queue group. Commands change it, and snapshots store it.

`group` is the root. It has the `sessions` and each `partition`, and a partition has each `subscription`.

Parts of a partition: `offset_bounds`, `backlog`, `timers`, `partition_filters`, `producers`, `dedup`, `key_versions`,
`origins`. Parts of a subscription: `deliveries` (with `in_flight`), `retries`, `dead_letters`, `operation_progress`.
`transit` has the partitions that are moving, and `portable` keeps a copy of one loadable at both live levels.
`tenants`, `join_capacity` and `key_scans` are rules over that state.
"""
