"""Connections to nodes: addresses, login, leader routing, sessions and retries.

- `url`, `credentials`, `tls`: where to connect, and as whom.
- `connection`, `pool`, `agreement`: one connection, all of them, and the check of the cluster id.
- `stream_quotas`, `overflow`: keep long polls out of the way of other requests, and of each other.
- `wait_queue`: wakes one waiting task for each place that is freed.
- `watchdog`, `timeouts`: detect a dead node, with limits that adapt to a slow network.
- `borrowed_connection`: lends an idle connection to the threads of a blocking client.
- `routing`, `leaders`, `queue_info`: `Router` and its cached metadata. `discovery`: when it is polled.
- `sweeper`: evicts deleted queues from the caches. `kept_leases`: repeats a response to a retried `lease`.
- `outage_notice`: logs that the client waits for its cluster.
- `session`: numbered commands. `retry`: deadlines and backoff. `paging`: paged responses.
- `credit`, `in_transit`, `response`: limit long polls, extend slow deliveries, and resume their receivers.
- `send_backoff`: when a sender that was refused may send again.
- `admission`: waits until a leader has memory for a large write.
- `displacing`: cancels a receive that waits for a node's memory, so that acks can get past it.
- `misuse`: errors for a closed, forked or wrong-loop client.
- `own_loop`: refuses a blocking call to an embedded node on the caller's event loop.
"""
