"""The queue state machine: the partitions and sessions of one Raft group, as a pure function of its log.

Model
-----
Each group has one `QueueMachine`. It reads batch headers and columns, never message bodies, and keeps state
per range of offsets, not per message. A partition has its offsets, producers and subscriptions. It starts with
the subscription "default" unless ADD_PARTITION names others, and only a log can lose the last one. Within a
subscription, each message is in exactly one state:

    DELAYED -> READY -> IN_FLIGHT -> SETTLED | DEAD          (or discarded, with a reason)

    published since the subscription's start = delayed + ready + in_flight + settled + dead + discarded

A settled message is an acknowledged one. A message that is settled, dead or discarded is called finished.
Ready messages wait in the subscription's ready queue, ordered by arrival, priority, timestamp or key.
A message's delay, time to live and dedup id apply to all subscriptions.

A *delivery* assigns offset ranges of one partition to one session. It has an id (unique in the group and
ascending), a visibility deadline in log time, and a delivery count per range. A receipt names (queue,
partition, subscription, delivery, offset), and is stale once that offset has left that delivery.
The state machine accepts a receipt from any session.

Commands
--------
The first byte of a header is its kind; `commands.layout` has the rest. A feature level above 1 is in brackets.

     1 PUBLISH             append a batch at the offsets in its header; only it and MOVE have a body
     2 TICK                fire timers: deliveries, delays, TTLs, and idle sessions, producers and subscriptions
     3 CONFIGURE           create a partition or change its configuration; idempotent by version
     4 DROP                delete a partition: if empty, by force, or after forwarding it as dead letters
     5 SUBSCRIBE           create a subscription at the earliest, the latest or a given offset
     6 UNSUBSCRIBE         delete a subscription with its deliveries and dead letters
     7 OPEN_SESSION        create a session, whose id derives from the command's log position
     8 ATTACH              move a session to a client's new connection
     9 RELEASE             requeue a disconnected session's deliveries; with `goodbye`, also end the session
    10 OPEN_PRODUCER       start a new epoch on one partition, fence the old one, return the last sequence
    11 DELIVER             serve receive requests in order; apply picks the ranges
    12 ACK                 settle ranges of any number of deliveries
    13 NACK                requeue them, optionally after a delay, or dead-letter them
    14 EXTEND              postpone the deadlines of whole deliveries
    15 PURGE               discard ready and delayed messages
    16 REDRIVE             make dead letters ready again, selected by offset or reason; has a dry run
    17 PURGE_DEAD          discard dead letters
    18 RELEASE_HISTORY     truncate the log up to an index, and record the outcomes of the messages there
    19 EXPIRE              raise the floor (the lowest retained offset) of partitions with retain="log"
    20 COMMIT              atomically settle ranges and apply the publishes that follow in the same entry
    21 CANCEL              discard scheduled messages that are not yet due
    22 SET_CURSOR          store or delete a reader's named position
    23 FORWARD             resolve the batch of dead letters being forwarded, and start the next
    24 ACTIVATE_LEVEL      raise the group's feature level
    26 OPEN_PRODUCER_AT    [2] OPEN_PRODUCER that also skips ahead to a sequence number
    27 START               [2] record that prefetched messages are about to reach a handler
    28 LEASE               [2] deliver messages one by one, without a session
    29 SETTLE_LEASES       [2] acknowledge, purge or requeue leases, or change their timeouts
    31 CLAIM               [2] assign a session or producer to a user
    40 ADD_PARTITION       [2] CONFIGURE that creates the partition with the given subscriptions
    45 SET_LEAD            [3] record how far log time is ahead of the wall clock
    47 SET_HOLD            [3] keep stored messages for a mirror, without affecting delivery
    48 SET_MISSING_TARGET  [3] record whether the dead-letter queue of an SQS queue exists
    50 RESTART_PARTITION   [3] ADD_PARTITION in an abandoned group, above all earlier offsets
    55 SWEEP               [3] start, poll or close a purge or redrive that runs in steps
    60 OPEN_AS             [3] OPEN_SESSION or OPEN_PRODUCER for a user, within that user's quota
    61 MOVE                [3] one step of a partition's move into or out of this group (`moving`)
    62 OPEN_GUEST          [3] open a proxy for another group's session, whose partition has moved here
    63 RENEW_SUBSCRIPTION  [5] record that a subscription with an expiry, or a log's "default", is in use
    64 EXPIRE_SUBSCRIPTION  [5] UNSUBSCRIBE of a subscription that was idle in all partitions
    65 RELEASE_PAST        [5] RELEASE_HISTORY past needed messages, which replicas copy to files first
    66 CLEAN_UP            [5] drop what deleted queues and subscriptions, and idle partitions, have left
    67 DISCARD_LOST        [5] in a forced recovery, give up messages whose files no replica has
    68 CANCEL_READY        [6] CANCEL that also discards what is ready or waits for a retry in every subscription
    69 REMOVE_MESSAGES     [6] stop retaining chosen messages, for `keep_last` or `delete_key`
    70 FORGET_KEYS         [6] drop the versions of keys that have no retained message
    71 SET_ERASURE         [6] set the period within which erasable messages must leave the group's files
    72 SUBSCRIBE_FILTERED  [7] SUBSCRIBE at the latest offset, for only the messages whose headers match
    73 CANCEL_FILTERED     [7] CANCEL_READY that says which subscriptions have filtered its messages
    74 SET_FILTER          [8] replace a subscription's filter, from the next message on
    75 WAKE                [8] make chosen scheduled messages or retries ready now
    76 AGE_OUT             [10] EXPIRE that leaves the subscriptions their unfinished messages
    77 DISCARD_UNASKED     [10] discard those in a "default" that no receive has asked for
    78 SEEK                [10] move a subscription of a log back or forth, in steps
    79 ORDER_SEEK          [10] record a seek of the whole queue in partition 0, or close that record
    86 SET_POLICY          [10] replace the options that a subscription has of its own
    87 SUBSCRIBE_WITH_POLICY  [10] SUBSCRIBE with such options
    88 SUBSCRIBE_STORED    [10] SUBSCRIBE_FILTERED at any offset (`administration.matching`)
    89 MATCH_STORED        [10] record which stored messages match a subscription's filter
    92 SKIP                [10] make chosen messages dead letters of one subscription
    93 REDELIVER           [10] give one subscription chosen messages again
    94 JUMP                [10] skip the offsets and delivery ids of a lost time, in all partitions
    95 OPEN_AT_FLOOR       [10] a command that opens a partition, which then begins with a jump
    96 ANNOUNCE_DEATH      [10] count the next death of a message as reported (`administration.death_reports`)
    97 REPORT_DEATHS       [10] record which dead letters their consumers have dealt with
    104 NOTE_DELETED_KEY   [10] tell mirrors and log archives of a finished `delete_key`

Rules
-----
1.  Session commands (5, 6, 11-17, 20-22, 27, 68, 72, 73) carry a session, an attachment (its connection's number),
    a command number and the lowest number whose reply the client still wants. A duplicate number gets the stored
    reply and is not applied again. An unknown session or an outdated attachment gets SessionExpired. Numbers may
    arrive in any order within SESSION_REPLIES of the lowest wanted. Operators may send 5, 6, 15-17, 21, 22, 68,
    72 and 73 with session 0, which stores no replies, so a retry is applied again.
2.  A retried receive returns the ranges that are still in flight to the session, or runs again if none are.
3.  DELIVER takes from the ready queues, rotating over the partitions. In arrival order, requeued and formerly
    delayed messages precede new ones, lower offsets first. An empty receive does not use up its number.
4.  Every delivery raises `delivery_count`, but only failures count against `delivery_limit` (`consuming.requeueing`).
    At the limit, or on a nack with `reject`, the message becomes a dead letter in the same command.
5.  An ack settles what is still in the delivery, and its reply lists the rest as stale. A delivery lasts until
    a tick expires it, however late that tick is.
6.  Apply never rejects an admitted publish. Admission assigns its offsets, or rejects an old epoch, a sequence
    gap, an unknown partition or producer, or a full queue. A duplicate gets the original's offsets, but only
    after the original is applied.
7.  `max_messages` and `max_bytes` (of bodies, keys and headers) count a message while any subscription has it
    ready, delayed or in flight. Dead letters do not count, so a redrive must fit the limits, and so must the
    messages that a new subscription makes count again. With `overflow`, a publish evicts the oldest ready ones.
8.  After a leader change, each delivery in flight has at least min(visibility, 5 s, time without entries)
    left. A delivery is postponed this way at most once.
9.  A body is needed while a subscription has its message ready, delayed, in flight or dead; with retain="log",
    also at or above the floor, unless its message is removed (`administration.removal`). An unneeded body may
    be compacted, so a later subscription counts that message as discarded ("settled_before").
    `retain` can change at any time; a log's history starts at the change.
10. Each RELEASE_HISTORY names the previous one, and apply verifies its outcome totals
    (`administration.truncation`). Subscriptions keep only totals of truncated messages.
11. The floor never falls. Below an EXPIRE's offset, ready, delayed and requeued messages are discarded
    ("retention"), and dead letters stay (`administration.trimming`).
    EXPIRE and RELEASE_HISTORY have no session, because a duplicate changes nothing.
12. A message is never delivered before it is due, or after a tick has expired it. A message with a known dedup
    id gets an offset and is discarded at once ("repeated"). Later subscriptions do not receive expired,
    cancelled or repeated messages either.
13. Admission validates a transaction exactly, and apply rejects no part of it. One stale range aborts it.
14. Dead letters are forwarded one batch at a time, by a producer that belongs to the subscription. FORWARD first
    binds the batch to a sequence number, so a new leader can open the producer and tell from its next
    sequence whether they arrived. Until then they cannot be redriven or purged; if they arrived, they are
    discarded ("forwarded"). FORWARD has no session: a duplicate selects the same ones again.
15. Only log time and integers are used, and no set is iterated. Dicts iterate in insertion order, which is log
    order, and snapshots preserve it.
16. Snapshots contain the text of stored error replies, so replicas of different versions must produce the same
    text. Never reword an error returned by a handler in `machine._NUMBERED`.
17. [3] With semantics="sqs", settings apply to the backlog (`administration.reconfigure`), the delivery limit
    acts at the next receive (`consuming.checked_sources`), receipt handles outlive their leases
    (`consuming.leases`), and keys are served one at a time (`ordering.message_groups`).
18. [3] No delivery exceeds the partition's share of `max_in_flight` or `delivery_rate`, or a key's limits
    (`delivery_limits`, `consuming.deliver`). A fair queue serves keys in turn (`ordering.fair`).
19. [10] A dead letter that returns to one subscription is discarded in the others ("foreign"; `producing.filtering`).
20. [10] A jump's offsets have no messages, and are in no count (`administration.jumping`).

Files
-----
    machine          dispatches commands; `prediction` tells the replies to some before they are applied
    moving/          moves between groups, backups and standbys
    administration/  partitions, subscriptions, dead letters, timers, retention, read-only queries
    producing/       admission and apply of publishes
    consuming/       deliveries, acks, leases, sessions, transactions
    snapshots/       the snapshot format
    feature_level    activation and checks of feature levels
    state/           the replicated state
    ordering/        the ready queues
    structures/      compact containers
    commands/        commands and their encoding; `replies` and `effects` are the outputs
    config           queue options; `delivery_limits` has a partition's share of some
"""
