"""The replicated state of a queue group. Commands change it, and snapshots store it.

`group` is the root. It has the `sessions` and each `partition`, and a partition has each `subscription`.

Parts of a partition: `offset_bounds`, `backlog`, `timers`, `filters`, `producers`, `dedup`, `key_versions`,
`origins`, `cursors`. Parts of a subscription: `deliveries` (with `in_flight` and `stored_deliveries`), `retries`,
`dead_letters`, `throttle`. `suspects` and `tenants` are rules over that state. `incremental_snapshot` and
`incremental_digest` read it while it changes. `portable` keeps a copy of it loadable at both live levels.
"""
