"""Connections to nodes: addresses, login, leader routing, sessions and retries.

- `url`, `credentials`, `client_tls`: where to connect, and as whom.
- `connection`, `connection_pool`: one connection, and all of them.
- `adaptive_timeouts`: detects a dead node, with limits that adapt to a slow network.
- `timely_changes`: keeps a change from arriving after the client has given it up.
- `borrowed_connection`: lends an idle connection to the threads of a blocking client.
- `routing`, `router_cache`: `Router`, and what it caches.
- `group_session`: numbered commands. `pending_receives`: a session's receives that have no response yet.
- `retry`: deadlines, backoff and outages.
- `write_admission`: when a sender may send a large write, or send again after a refusal.
- `wait_queue`: wakes one waiting task for each place that is freed.
- `misuse`: errors for a closed, forked or wrong-loop client, and for a call that would deadlock.
"""
