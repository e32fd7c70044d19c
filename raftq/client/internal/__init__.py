"""What tasks, workers, the gateway and the integrations may use of the client beyond its public API.

They import public names from `raftq`, and the rest from here, so the client's other modules can change
without them. An import contract enforces that. Nothing here is offered to applications.

The interface is the names in each module's `__all__`:

- `settings`: check URLs, keys and options before connecting.
- `state`: share the client's time, keys and timeouts.
- `sending`: check, size and identify messages as the producer does.
- `results`: interpret what the public calls return.
- `requests`: send a request for which there is no public call.
- `stored`, `logs`, `message_walk`: read messages by position, in pages or by state, without delivering them.
- `waiting`, `waking`: wait until messages are finished, and end their delays.
- `deaths`: list the dead letters that no worker has reported, and record the reports.
- `messages`: copy messages, and choose how they are acked.
- `deliveries`: schedule, watch and lease deliveries whose handlers run elsewhere.
- `schedules`: read and write the cluster's records of schedules.
- `threads`: call the client from other threads.
- `serving`: manage the clients and the reads of many users.

`client_thread`, `log_pages`, `message_copies` and `originals` implement parts of those. The spans of
`raftq.client.tracing` belong to the interface too.

Rules:

1. No router, connection or reader of batches is handed out. Each would make all of its methods part of the interface.
2. Code lives here only if it needs one of those, or the state of a delivery. Other code goes to its user.
"""
