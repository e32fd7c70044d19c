"""Receiving messages: prefetch, acknowledgements, leases and log readers.

- `receive`: receives from the Raft groups of a queue's partitions, and long-polls with `flow` and `watches`.
  `group_turns` orders the groups of a fair queue. `foreign` drops the dead letters that were returned to other
  subscriptions. `expected_filter` notices a subscription that was recreated with another filter.
- `settle`: sends acks, nacks and extensions.
  `claims` lets the first settlement of a delivery win.
  `confirmations` records the results in the messages. `first_deadline` checks a response that may be late.
- `consumer`: `Consumer`, built from `prefetch`, `pace`, `unacked`, `acks`, `thread_acks`, `auto_ack`,
  `keep_alive`, `suspects` and `reconnect`. `scheduler`, `feed`, `lookahead` and `skipped` decide what it
  fetches and requeues.
- `leases`: deliveries without a session. `reader`: reading without consuming.
"""
