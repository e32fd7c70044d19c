"""Connections to nodes: addresses, login, leader routing, sessions and retries.

- `url`, `credentials`, `tls`: where to connect, and as whom.
- `connection`, `pool`, `agreement`: one connection, all of them, and the check of the cluster id.
- `loan`: lends an idle connection to the threads of a blocking client.
- `routing`, `leaders`, `queue_info`: `Router` and its cached metadata. `discovery`: when it is polled.
- `session`: numbered commands. `retry`: deadlines and backoff. `paging`: paged responses.
- `holdback`: when a sender that was refused may send again.
- `crowding`: asks a leader for room before a large write.
- `displacing`: lets acks pass a receive that waits for a node's memory.
- `misuse`: errors for a closed, forked or wrong-loop client.
- `own_loop`: refuses a blocking call to an embedded node on the caller's event loop.
"""
