"""The ready queues, which decide in what order a subscription's messages are delivered.

`ready_queue` has the interface and the plain FIFO. `priorities`, `per_key`, `message_groups`, `by_time` and
`fair` have the other orders. They build on `traits` (each message's key, priority and timestamp).

`per_key` decides when to scan and what to deliver, and `key_fifos` stores its messages. `fair_state` does the same
for `fair`.
"""
