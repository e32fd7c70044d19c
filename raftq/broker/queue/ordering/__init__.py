"""The ready queues, which decide in what order a subscription's messages are delivered.

`ready_queue` has the interface and the plain FIFO. `priorities`, `per_key`, `message_groups`, `by_time` and
`fair` have the other orders. They build on `traits` (each message's key, priority and timestamp) and on `waiting`
and `ready_spans` (sets of ready messages).

`per_key` decides when to scan and what to deliver; `key_fifos` and `outstanding_keys` store its messages.
`stored_fifos` and `turns` keep large per-key state compact.
"""
