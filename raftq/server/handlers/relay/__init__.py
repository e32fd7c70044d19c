"""Serves requests for partitions that are moving or have moved, in the group that the client named.

    sending        sends requests to other groups, under guest sessions, and waits out a fence
    guests         the operations that a partition's present group serves for that
    settles, commits, disconnects, receives, leases   one kind of request each

Rules:

1. A relayed request keeps its number and its user. The guest's stored reply makes a retry safe, and
   only the node that has the client's connection checks permissions and counts usage.
2. A relayed request is not relayed again. If its partition has moved on, it fails, and the sender retries.
3. Each attempt looks the partition up anew. After `HOLD_MICROS` the client retries instead.
4. A session's attachment is judged when the request arrives. If it changes later, the client retries.
"""
