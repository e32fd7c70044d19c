"""The built-in limits and tuning constants. Times are in microseconds.

Each limit bounds memory, time or a format. Those under "Formats" must never change for existing
data; the rest may be tuned between releases.
"""

KIB = 1024
MIB = 1024 * KIB
SECOND = 1_000_000  # microseconds

# --- Formats -----------------------------------------------------------------------------------

OFFSET_MAX = (1 << 63) - 1
"""The highest offset that a request may name."""
FORMAT_VERSION = 1
"""The version byte of a batch, entry, write unit, segment and snapshot."""
FEATURE_LEVEL = 10
"""The highest feature level this version supports. Every log starts at level 1."""
LOWEST_LIVE_LEVEL = 9
"""The lowest feature level at which a node runs: that of the last release. Lower ones are only replayed."""
MAX_QUEUE_NAME = 80
"""Characters in the name of a queue or subscription."""
MAX_KEY_BYTES = 1 * KIB
"""Bytes in a message's key."""
MAX_HEADERS_BYTES = 64 * KIB
"""Bytes in one message's encoded headers."""
MAX_MESSAGE_BYTES = 16 * MIB
"""The highest `max_message_bytes` of a queue, so that a batch fits in a frame with room to spare."""
DEFAULT_MESSAGE_BYTES = 1 * MIB
"""Bytes in a message's body, unless the queue sets `max_message_bytes`."""
MAX_BATCH_MESSAGES = 65_536
"""Messages in one batch."""
MAX_BATCH_BYTES = MAX_MESSAGE_BYTES + 128 * KIB
"""Bytes in one batch's uncompressed payload."""
MAX_COMPRESSED_BYTES = 8 * MIB
"""Bytes in a compressed payload. Brokers cannot split it, so it must fit in one response whole."""
TIMESTAMP_US_MAX = 253_402_300_800 * SECOND - 1
"""The latest timestamp, in microseconds: the end of year 9999. Adding a duration fits 64 bits."""
MAX_PARTITIONS = 1_024
"""Partitions of one queue. A receive visits them one by one, so this bounds its work."""

# --- Entries and the log -----------------------------------------------------------------------

MAX_ENTRY_BYTES = MAX_BATCH_BYTES + 64 * KIB
"""Bytes in one log entry, which always fits in one append frame."""
TARGET_ENTRY_BYTES = 1 * MIB
"""Bytes at which an entry takes no more commands; an append of this size is one disk write."""
MAX_COMMANDS = 4_096
"""Commands in one entry, which bounds the time to apply it."""
MAX_APPEND_BYTES = 1 * MIB
"""Bytes of entries in one append message. A single larger entry is sent alone."""
MAX_INFLIGHT_APPENDS = 64
"""Append messages in flight to one follower before the leader waits for responses."""
MAX_INFLIGHT_BYTES = 16 * MIB
"""Bytes in flight to one follower, which bounds the leader's send buffer for it."""
IN_LOG_BYTES_MAX = 32 * MIB
"""Bytes proposed but not applied, as with slow followers, above which a leader adds no entry."""
CACHED_LOG_BYTES = 8 * MIB
"""Bytes of recent entries kept in memory for followers. Older ones are read from the segments."""
SEGMENT_BYTES_FIRST = 1 * MIB
"""Bytes in a log's first segment. It is small so that 1,000 groups are cheap."""
SEGMENT_BYTES_MAX = 64 * MIB
"""Bytes at which segment sizes stop doubling."""
UNSYNCED_BYTES_MAX = 8 * MIB
"""Bytes written or queued but not synced, above which a group adds no entry."""
PENDING_BYTES_MAX = 8 * MIB
"""Bytes of a group's proposals waiting for an entry, above which proposers get Busy."""
SMALL_WRITE_BYTES = 16 * KIB
"""Bytes up to which a send or transaction passes the larger ones that wait for an overloaded group."""
ROOM_WAIT_US_MAX = 60_000_000
"""Microseconds for which one call of `wait_for_room` may wait."""
HOLD_BYTES = 1 * MIB
"""Bytes of pending proposals at which group commit stops waiting for a sync or more proposals."""
HOLD_US = 5_000
"""Microseconds after which group commit stops waiting for a sync or more proposals."""
LAZY_ACK_US = 40_000
"""Microseconds for which a leader defers a consumer's ack, so that it can share a log entry.

It is below `IDLE_MARK_US`, so that after a short job no replica writes a sync mark between delivery and ack.
"""
STALLED_SYNC_US = 20_000
"""Microseconds in one sync after which writes are queued, so that they cannot block the loop."""
IDLE_MARK_US = 50_000
"""Microseconds after its last sync at which an idle group writes a mark that records the sync."""
IOV_MAX = 1_024
"""Vectors in one writev call, as on Linux."""
SNAPSHOT_EVERY_ENTRIES = 5_000
"""A group takes a snapshot at every multiple of this many entries."""
SNAPSHOT_EVERY_BYTES = 256 * MIB
"""Bytes of entries since the last snapshot at which a group takes another."""
SNAPSHOT_CHUNK_BYTES = 256 * KIB
"""Bytes of a snapshot in one message to a peer."""
SNAPSHOT_MAX_BYTES = 1024 * MIB
"""Bytes of a snapshot that the limits on state aim to stay below. A larger one is written too."""
SNAPSHOT_KEPT_US = 30 * SECOND
"""Microseconds that a snapshot is kept after a peer last requested a chunk of it."""
CATCH_UP_CHUNK_BYTES = 256 * KIB
"""Bytes in one append to a lagging replica that the quorum does not need; keeps reads short."""
CATCH_UP_INFLIGHT_BYTES = 2 * MIB
"""Bytes in flight to such a replica. On a slow link, its heartbeats queue behind them."""
CATCH_UP_BURST_BYTES = 1 * MIB
"""Bytes of catch-up traffic that a node sends at once, delaying its next heartbeat."""
CATCH_UP_FLOOR_BYTES_PER_SECOND = 32 * MIB
"""The lowest catch-up bandwidth of a busy node, in bytes per second."""
CATCH_UP_PERCENT = 150
"""A busy node's catch-up bandwidth, as a percentage of the rate at which it applies entries."""
CATCH_UP_IDLE_BYTES_PER_SECOND = 512 * MIB
"""The catch-up bandwidth of an idle node, in bytes per second."""
REPAIR_RESPONSE_BYTES = 256 * KIB
"""Bytes of entries in one repair or log export response."""
PATCH_BYTES_MIN = 1 * MIB
"""Bytes of entries repaired from peers to collect, at least, before writing them to a patch file."""
PATCH_BYTES_MAX = 16 * MIB
"""Bytes of repaired entries to collect at most, which bounds memory and the length of a write."""
PATCH_SHARE = 4
"""Between those bounds, a patch is the bytes repaired so far divided by this, to keep files few."""
REPAIR_TIMEOUT_US = 1_000_000
"""Microseconds to wait for a repair response."""
REPAIR_PAUSE_US_MIN = 250_000
"""The first retry delay when no peer has the lost entries, in microseconds."""
REPAIR_PAUSE_US_MAX = 30_000_000
"""The longest such delay, in microseconds."""
READ_RETRY_US = 5 * SECOND
"""Microseconds for which a file is read again after an error, before it is replaced or counts as damaged."""
UNREADABLE_EXIT_US = 90 * SECOND
"""Microseconds after which a node exits if it can neither read its data nor get it from a connected peer."""
RETENTION_EVERY_US = 300 * SECOND
"""Microseconds between a log's compaction checks, unless a snapshot triggers one sooner."""
EXPIRE_EVERY_US = 10 * SECOND
"""Microseconds between checks of the age and size limits of queues that are logs."""
PARTITION_BYTES = 25_000_000
"""Target bytes per second for an elastic queue's partition: a fifth of a group's on two cores."""
COMPACTION_BYTES_PER_SECOND = 32 * MIB
"""Bytes per second that the rewriting of segments reads and hashes, about a twentieth of one core's capacity."""
LOG_LIVE_BATCHES = 250_000
"""Live batches in a group's log, beyond which the oldest move to kept files, beside the log."""
LOG_ENTRIES = 20_000_000
"""Entries in a group's log, beyond which the oldest are truncated whatever their audit retention."""
DISK_PRESSED_BYTES = 256 * MIB
"""Free bytes below which history is compacted whatever its age, well before publishes stop."""
SCRUB_EVERY_US = 24 * 3_600 * SECOND
"""Microseconds between scrubs, which find corruption while another replica has a good copy."""
SCRUB_BYTES_PER_SECOND = 16 * MIB
"""Bytes per second that a scrub reads."""
SCRUB_SLICE_BYTES = 256 * KIB
"""Bytes that a scrub reads in one step."""
CHECKPOINT_ENTRIES = 10_000
"""Replicas compare state machine digests at every multiple of this many entries."""
BALLAST_BYTES = 4 * MIB
"""Bytes in the file that a node deletes when its disk is completely full."""
DISK_RESERVE_BYTES = 64 * MIB
"""Free bytes below which publishes get StorageFull. Acks and deletes still work."""

# --- Time --------------------------------------------------------------------------------------

HEARTBEAT_US = 50_000
"""Microseconds between a leader's heartbeats."""
IDLE_HEARTBEAT_US = 100_000
"""Microseconds between the heartbeats of an idle group, and between the per-link heartbeats that replace them."""
QUIET_HEARTBEAT_US = 1 * SECOND
"""Microseconds between an idle group's own heartbeats, which compare clocks and digests, while per-link ones run."""
IDLE_GROUP_US = 1 * SECOND
"""Microseconds without an entry after which a group is idle."""
ELECTION_US_MIN = 300_000
"""The shortest election timeout, in microseconds."""
ELECTION_US_MAX = 600_000
"""The longest election timeout, in microseconds."""
SLOW_US = 100_000
"""Microseconds from which a sync, a round trip or a peer's pause counts as slow, and stretches timeouts."""
SLOW_MEMORY_US = 25 * SECOND
"""Microseconds for which a slow sync, round trip or pause stretches timeouts."""
DELAY_MEASURED_US_MAX = 5 * SECOND
"""The longest sync, round trip or pause that timeouts allow for, in microseconds."""
STEADY_LAG_US_MAX = 10 * SECOND
"""Microseconds by which a slow replica may steadily lag, and still become a voter."""
DEFERRAL_US = 10_000
"""Microseconds by which new entries may be deferred for a follower that the quorum does not need."""
REBALANCE_DELAY_US = 10 * SECOND
"""Microseconds without a leader change or lost link before leaders are rebalanced."""
FAST_ELECTION_BASE_US = 5_000
"""Microseconds that a follower waits before campaigning after its link to the leader breaks."""
FAST_ELECTION_RANK_US = 30_000
"""Microseconds added to that wait per rank, which staggers the followers to avoid a split vote."""
FAST_ELECTION_JITTER_US = 10_000
"""The most random jitter added to that wait, in microseconds."""
PREVOTE_GRANTED_PAUSE_US = 50_000
"""Microseconds that a replica does not campaign after granting a pre-vote."""
CLOCK_STEP_US = 2 * SECOND
"""The largest wall clock jump that a node follows at once, in microseconds."""
LEVEL_WAIT_US = 3 * 86_400 * SECOND
"""Microseconds without a program of the last release after which a cluster takes the newest feature level."""
CLOCK_CONFIRM_US = 30 * SECOND
"""Microseconds that a larger jump must last before it takes effect."""
LOG_TIME_SLEW = 1_000
"""Log time that is ahead of the clocks loses one microsecond in this many."""
LOG_TIME_ALARM_US = 10 * SECOND
"""Microseconds by which log time may differ from the leader's clocks before an alarm is raised."""
DEADLINE_FLOOR_US = 5 * SECOND
"""Microseconds by which a new leader postpones a delivery's expiry, at most and only once."""

# --- Wire --------------------------------------------------------------------------------------

MAX_FRAME_BYTES = MAX_ENTRY_BYTES + 64 * KIB
"""Bytes in one frame, including its header."""
MAX_FRAME_BYTES_BEFORE_AUTH = 4 * KIB
"""Bytes in one frame until the handshake is complete."""
MAX_CBOR_BYTES = 1 * MIB
"""Bytes in a control request, which bounds the decoding work that a client can cause."""
MAX_ANSWER_BYTES = MAX_FRAME_BYTES - 64
"""Bytes in a response's body, leaving room in the frame for forwarding it."""
MAX_CBOR_DEPTH = 16
"""Levels of nesting in a CBOR map."""
MAX_STREAMS = 4_096
"""Requests in flight on one connection."""
HANDSHAKE_US = 5 * SECOND
"""Microseconds to complete a handshake, or one step of a client's login."""
FRAME_US = 30 * SECOND
"""Microseconds in which a client must finish a frame, or keep up the minimum rate."""
CLIENT_BYTES_PER_SECOND_MIN = 4 * KIB
"""The minimum rate of a client's transfer, so that one that trickles cannot hold memory forever."""
CONNECTION_WRITE_BUFFER_MAX = 32 * MIB
"""Bytes of unread responses without messages at which a node closes a client's connection."""
MAX_CONNECTIONS = 10_000
"""Client connections of one node, if its open-file limit allows that many."""

# --- Queue -------------------------------------------------------------------------------------

PRODUCER_WINDOW = 64
"""Batches that a producer may have in flight. The state machine deduplicates at least as many."""
MAX_PRODUCERS = 100_000
"""Producers that one group keeps until they expire; each partition counts separately."""
MAX_NODE_PRODUCERS = 100_000
"""Producers of one group that forward dead letters. From feature level 3, they are counted separately."""
MAX_UNNAMED_PRODUCERS = 100_000
"""Unnamed producers of one group. From feature level 2, the least recently used is evicted."""
MOVING_RETRY_SECONDS = 0.02
"""How soon a request for a partition that is moving is retried."""
MAX_SESSIONS = 100_000
"""Sessions of one group. From feature level 2, the least recently used is evicted."""
SESSION_REPLIES = 64
"""Stored replies of one session, and therefore its commands in flight."""
SESSION_EXPIRES_US = 3_600 * SECOND
"""Microseconds after which an idle session expires."""
PRODUCER_EXPIRES_US = 7 * 24 * 3_600 * SECOND
"""Microseconds after which an idle named producer expires."""
UNNAMED_PRODUCER_EXPIRES_US = 25 * 3_600 * SECOND
"""Microseconds after which an idle unnamed producer expires. Its process retries for a day at most."""
REQUEUE_DELAY_US = 1 * SECOND
"""Microseconds after a connection closes without a GOODBYE until its deliveries are requeued."""
VISIBILITY_US_MAX = 24 * 3_600 * SECOND
"""The longest visibility timeout, in microseconds."""
DELAY_US_MAX = 10 * 365 * 24 * 3_600 * SECOND
"""The longest `delay` or `ttl`, in microseconds."""
MAX_PRIORITIES = 10
"""Priorities of a queue. Each has its own ready queue, and a receive checks them all."""
REORDER_US_MAX = 3_600 * SECOND
"""The longest `reorder_window` of a queue ordered by timestamp, in microseconds."""
DEDUP_US_MAX = 7 * 24 * 3_600 * SECOND
"""The longest `dedup_window`, in microseconds. Each remembered id takes about 200 bytes of memory."""
BACKOFF_US_MAX = 24 * 3_600 * SECOND
"""The longest `backoff`, in microseconds, which is also where its doubling stops."""
MAX_CURSORS = 256
"""Cursors (readers' stored offsets) in one partition."""
MAX_RECEIVE_MESSAGES = 10_000
"""Messages in one receive."""
MAX_RECEIVE_BYTES = 8 * MIB
"""Bytes of messages in one receive. A single larger message is delivered alone."""
MAX_ACK_RANGES = 10_000
"""Offset ranges in one ack, nack, extend or transaction."""
MAX_CHOSEN_MESSAGES = 128
"""Messages in one request that skips or redelivers them. Clients send as many requests as they need."""
MAX_WOKEN_MESSAGES = 128
"""Messages in one request that ends their delay. `raftq job run` sends as many requests as it needs."""
APPLY_BUDGET_US = 15_000
"""Estimated time to apply a group's unapplied commands, at which further costly ones wait."""
MAX_LEASES = 1_000
"""Leases (deliveries of one message without a session) that one request takes or settles."""
MAX_TRANSACTION_BYTES = MAX_BATCH_BYTES
"""Bytes in a transaction, which is one entry and must fit in one append frame."""
MAX_TRANSACTION_BATCHES = 1_024
"""Batches in a transaction. Its reply lists each one, and is stored in the session."""
MAX_DELIVERY_LIMIT = 1_000
"""The highest `delivery_limit` of a queue, in deliveries of one message."""
MAX_FAILED_SPANS = 10_000_000
"""Dead letters and messages awaiting a retry in one subscription of a partition, at which publishes get
QueueFull. Adjacent messages that failed together count as one."""
MAX_TIMED_SPANS = 10_000_000
"""Delayed, expiring or timestamp-ordered messages in one partition, at which publishes get QueueFull.
Adjacent messages with the same time count as one."""
MAX_STATE_BYTES = SNAPSHOT_MAX_BYTES // 2
"""Bytes of per-message state in one group, at which publishes to its larger partitions get QueueFull."""
STATE_CEILING_BYTES = SNAPSHOT_MAX_BYTES * 3 // 4
"""Bytes of that state up to which a group takes imports, transactions with acks, and publishes to small partitions."""
MAX_IN_FLIGHT_MESSAGES = 10_000_000
"""Messages in flight in one subscription of a partition, at which receives get Busy."""
MAX_DELIVERY_RATE = 1_000_000
"""The highest `delivery_rate` and `delivery_rate_per_key`, per second. The lowest is one a day."""
MAX_DELIVERY_BURST = 1_000_000
"""The highest `delivery_burst` and `delivery_burst_per_key`. A burst is at most a year's worth."""
MAX_SUBSCRIBE_RANGES = 10_000
"""Separate ranges of delayed or finished messages that a new subscription starts with. Above it, they are
added in steps. An ordered, fair or bounded queue needs feature level 8 for that."""
MAX_RECONFIGURED_MESSAGES = 10_000
"""Messages with their own timer or ordered by key, above which a queue cannot switch to SQS semantics, and an
SQS FIFO queue cannot change its delay or semantics."""
MAX_ADOPTED_MESSAGES = 200_000
"""Messages in flight, waiting for a retry or requeued, above which a queue that is ordered by key cannot
switch to `fair` or a limit per key."""
MAX_INDEXED_KEYS = 10_000_000
"""Keys in one partition with `index_keys`: all ever written, unless it has `forget_keys`. Further ones get
InvalidArgument."""
MAX_KEEP_LAST = 100_000
"""The highest `keep_last`. A leader reads that many of a key's messages to compare their keys."""
MAX_LISTED_KEYS = 100
"""The highest `limit` of `largest_keys`."""
MAX_SWEEPS = 16
"""Purges and redrives in progress on one subscription of a partition."""
MAX_REASON_BYTES = 1 * KIB
"""Bytes in the reason of a nack."""
MAX_WAIT_US = 3_600 * SECOND
"""The longest wait of a receive or read, in microseconds."""
RETENTION_US_MAX = 10 * 365 * 24 * 3_600 * SECOND
"""The longest retention of a queue's messages, settled or not, in microseconds."""
AUDIT_BYTES_PER_PARTITION = 1024 * MIB
"""Bytes of settled messages that a partition keeps for audits, unless `--audit-retention-bytes` is set."""

# --- Tasks -------------------------------------------------------------------------------------

MAX_NESTING = 200
"""Levels of lists and dicts in the JSON of a task's argument or result. Workers also run deeper stored calls."""
MAX_SHOWN_NESTING = 500
"""Levels of a stored value that the tools print. A deeper one is replaced by a note."""
MAX_DECODED_VALUES = 20_000
"""Values in a field of a call or result that lists and the dashboard decode. They show the start of a larger one."""
MAX_DECODED_BYTES = MIB
"""Bytes of such a field that they decode."""
MAX_SHOWN_NAME = 1_000
"""Characters of a task's name that the tools keep."""

# --- Nodes and users ---------------------------------------------------------------------------

MAX_NODE_NAME = 64
"""Characters in the name of a node."""
MAX_NODES = 1_024
"""Nodes in a cluster."""
MAX_USERS = 10_000
"""Users in a cluster. Every node holds them all in memory."""
MAX_GRANTS = 256
"""Grants of one user. A permission check scans them."""
MAX_CREDENTIALS = 20_000
"""Tokens in a cluster, and likewise access keys. Creating one scans them."""
MAX_CREDENTIALS_PER_USER = 200
"""Tokens of one user, and likewise access keys, so that one user cannot take them all."""
