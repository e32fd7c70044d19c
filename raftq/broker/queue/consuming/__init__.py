"""Consuming: how a ready message reaches a consumer, and how its delivery ends.

                 DELIVER, LEASE                 ACK, COMMIT
        ready ------------------> in flight -----------------> settled
          ^                           |
          |                           | NACK, timeout, disconnect
          |                           v
          +--- at once, or later -- requeue -----------------> dead or discarded

A receive request (a `DeliverRequest`) gets one delivery from each partition that serves it: an id, a deadline,
and spans, which are runs of offsets with the same history. An ack or nack lists items, each
a range of one delivery. An item cuts its range out of the spans, and what it does not find there is
stale. A delivery ends with its last span.

For example, delivery 7 has [0, 10). An ack of [0, 4) leaves [4, 10). At the deadline, a tick requeues
those six messages with one failure each, and delivery 8 takes them. An ack of [4, 10) for delivery 7
is now stale, and changes nothing.

Layout
------
Read `deliver`, `settle` and `requeueing` first. Imports go downwards only.

    transactions               COMMIT, and the leader's check that its acks cannot be stale
    leases                     deliveries without a session
    session_commands           a session opens, reconnects or disconnects
    deliver, command_numbers   DELIVER; applying each command of a session only once
    checked_sources            which ready messages a receive must not take
    settle                     ACK, NACK, EXTEND and START
    overflow, fairness         evicting from a full queue; converting its ready queues
    requeueing                 retries, dead letters and expiry after a delivery
    delivery_lookup            finding and ending a delivery

Rules
-----
1. Call `QueueGroupState.touch` before changing a partition, a session or `QueueGroupState.shared`. Otherwise a snapshot
   in progress would include the change, and the cached digest would miss it.
2. A message that leaves a delivery for good is reported to `ready_queue.end`, or its key would stay
   blocked. `Partition.trim` then drops what no subscription needs.
3. A command that may make messages deliverable returns the effect `Subscription.available`, or
   waiting receives would not wake.
4. A new earliest deadline needs a `QueueGroupState.watch_...` call, or no tick would come for it.
5. Snapshots show how messages are split into spans, and how deliveries are stored. So even a shortcut
   that changes only that needs a feature level, or replicas of two releases would diverge.
"""
