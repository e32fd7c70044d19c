"""What tasks, workers, the gateway and the integrations may use of the client beyond its public API.

They import public names from `raftq`, and the rest from here, so the client's other modules can change
without them. An import contract enforces that. Nothing here is offered to applications.

The interface is the names in each module's `__all__`:

- `setting_checks`: check URLs, keys and options before connecting.
- `client_state`: share the client's time, keys and timeouts.
- `own_sends`: check, size and identify messages as the producer does, and store a message once.
- `call_results`: interpret what the public calls return.
- `control_requests`: send a request for which there is no public call.
- `stored_messages`, `log_pages`, `message_walk`: read messages by position, in pages or by state, without delivering
  them.
- `message_waits`, `waking`: wait until messages are finished, and end their delays.
- `death_reports`: list the dead letters that no worker has reported, and record the reports.
- `message_copies`: copy messages, and choose how they are acked.
- `external_deliveries`: schedule, watch and lease deliveries whose handlers run elsewhere.
- `client_thread`: call the client from other threads.
- `serving`: manage the clients and the reads of many users.

The spans of `raftq.client.tracing` belong to the interface too.

Rules:

1. No router, connection or reader of batches is handed out. Each would make all of its methods part of the interface.
2. Code lives here only if it needs one of those, or the state of a delivery. Other code goes to its user.
"""
