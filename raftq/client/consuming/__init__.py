"""Receiving messages: prefetch, acknowledgements and leases.

- `receive`: receives from the Raft groups of a queue's partitions, and long-polls with `receive_flow`.
  `foreign_messages` drops the dead letters that were returned to other subscriptions. `subscription_cache` has the
  subscription's policy and filters.
- `settle`: sends acks, nacks and extensions, and records their results in the messages.
- `consumer`: `Consumer`, built from `prefetch`, `consumer_acks`, `keep_alive` and `suspects`. `scheduler`, `feed`,
  `lookahead` and `skipped_backlog` decide what it fetches and requeues.
- `delivery_leases`: deliveries without a session.
"""
