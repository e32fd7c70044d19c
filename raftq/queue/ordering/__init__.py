"""Delivery order: `ready_queue` has the interface and FIFO; `priorities`, `per_key`, `by_time` and `fair` the others.

They build on `traits` (per-message keys, priorities and timestamps) and `waiting` (sorted spans).
`per_key` decides when to scan and what to deliver; `key_fifos` and `outstanding_keys` hold its messages.
`stored_fifos` and `turns` keep large per-key state compact.
"""
