"""Receiving messages: prefetch, acknowledgements, leases and log readers.

- `receive`: receives from a queue's groups, and waits with `flow` and `watches`.
  `group_turns` orders the groups of a fair queue. `foreign` finds the letters of other subscriptions.
- `settle`: sends acks, nacks and extensions.
- `consumer`: `Consumer`, built from `prefetch`, `pace`, `unacked`, `acks`, `thread_acks`, `keep_alive`,
  `suspects` and `reconnect`. `scheduler`, `feed`, `lookahead` and `skipped` decide what it fetches
  and requeues.
- `leases`: deliveries without a session. `reader`: reading without consuming.
"""
