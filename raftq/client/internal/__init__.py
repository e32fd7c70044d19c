"""What tasks, workers, the gateway and the integrations may use of the client beyond its public API.

They import public names from `raftq`, and the rest from here, so the client's other modules can change
without them. An import contract enforces that. Nothing here is offered to applications.

- `settings`: check URLs, keys and options before connecting.
- `results`: interpret what the public calls return.
- `requests`: send a request for which there is no public call.
- `sending`: size and identify batches as the producer does.
- `state`: share the client's time, keys, timeouts and addresses.
- `stored`, `logs`: read messages by position, or a log in pages, without a consumer.
- `waiting`, `waking`: wait until messages are finished, and end their delays.
- `serving`: manage the clients and the reads of many users.
- `messages`: build and copy messages, and choose how they are acked.
- `deliveries`: schedule and settle messages whose handlers run elsewhere.
- `threads`: call the client from other threads.

Two whole modules of the client belong to it too: `message_walk` and `tracing`.
Before you add a name, look for a public call, or move the code to its only user.
"""
