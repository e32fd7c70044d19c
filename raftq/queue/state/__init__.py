"""The replicated state: `group` holds `sessions` and each `partition`, which holds each `subscription`.

Per partition: `producers`, `dedup`, `origins`, `laggards`. Per subscription: `deliveries` (with `in_flight` and
`stored_deliveries`), `dead_letters`. `suspects` and
`tenants` hold rules over that state, and `incremental_snapshot` copies it while it changes.
"""
