"""Serves requests for partitions that are moving or have moved, in the group that the client named.

A client's session exists in one Raft group. When a partition moves to another group, the old group relays
the session's requests to the new one. There a *guest session* stands in for it, one for each partition.
During the move the partition is fenced: out of service in its old group, and not yet open in the new one.

    sending        sends requests to other groups, under guest sessions, and waits while a partition is fenced
    guests         the operations that a partition's present group serves for that
    settles, commits, disconnects, receives, leases   one kind of request each
    imported       requeues deliveries that a queue has brought from another cluster

Rules:

1. A relayed request keeps its number and its user. The guest's stored reply makes a retry safe, and
   only the node that has the client's connection checks permissions and counts usage.
2. A relayed request is not relayed again. If its partition has moved on, it fails, and the sender retries.
3. Each attempt looks the partition up anew. After `HOLD_US` the client retries instead.
4. Whether the client is still the one attached to its session is checked when the request arrives. If that
   changes later, the client retries.
"""
