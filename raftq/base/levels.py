"""Every rule that depends on the feature level, by name.

The feature level versions the replicated behavior, so that releases can be mixed during an upgrade.
A log starts at level 1 and an entry raises it, so each entry replays under the rules it was written
with. The level of a released rule never changes. Code tests `levels.BACKUPS.at(level)`, or in a queue
group `state.has(levels.BACKUPS)`, and does not compare a level with a number.

A node runs only from `LOWEST_LIVE_LEVEL` on, so the rules up to there matter only where old entries are replayed.
Outside a state machine, the level in the node's identity file says whether a later rule applies.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Rule:
    """A behavior, and the feature level from which it applies."""

    level: int
    subject: str
    """What the rule gives, in a user's words."""
    is_plural: bool = False

    def at(self, level: int) -> bool:
        """Whether the rule applies at `level`."""
        return level >= self.level

    def begins(self, before: int, after: int) -> bool:
        """Whether raising the level from `before` to `after` makes the rule apply."""
        return before < self.level <= after

    @property
    def requirement(self) -> str:
        """The start of an error message, such as "backups need feature level 3"."""
        return f"{self.subject} {'need' if self.is_plural else 'needs'} feature level {self.level}"


# --- Level 1, release 0.1.0 --------------------------------------------------------------------

BASE: Final = Rule(1, "raftq")
"""What every log and every node has."""

# --- Level 2, release 0.2.0 --------------------------------------------------------------------

USERS: Final = Rule(2, "users", is_plural=True)
"""A cluster can have users, permissions and rate quotas."""
SCALING: Final = Rule(2, "changing the cluster")
"""Members join, move and leave, and the metadata group records the member list."""
GROWTH: Final = Rule(2, "adding partitions")
"""A queue can grow."""
PARTITION_SIZE: Final = Rule(2, "partition_size")
"""An elastic queue can open partitions by its backlog."""
PREFETCH: Final = Rule(2, "prefetching")
"""A receive can prefetch: its messages count as attempted only once the consumer starts them."""
LEASES: Final = Rule(2, "leases", is_plural=True)
"""Messages can be delivered and settled without a session."""
FEDERATION: Final = Rule(2, "federation")
"""A cluster can hold some partitions of a queue that spans clusters."""
EVICTION: Final = Rule(2, "evicting idle producers and sessions")
"""A full table of sessions or unnamed producers evicts one instead of refusing."""
REPEAT_MARKS: Final = Rule(2, "copying duplicates")
"""A message with the dedup hash `ALWAYS_REPEATED` is discarded, so that a copy keeps its offsets."""
MINIMUM_SEQUENCES: Final = Rule(2, "opening a producer at a sequence")
"""A producer can be opened with a lower bound for its next sequence."""
NAMED_LEVELS: Final = Rule(2, "naming the feature level")
"""The identity file names the level."""

# --- Level 3, release 0.3.0: what users can ask for --------------------------------------------

FAIR_QUEUES: Final = Rule(3, "fair queues and delivery limits", is_plural=True)
"""A queue can share deliveries among keys and limit them; a change to it is checked against the backlog."""
SQS_SEMANTICS: Final = Rule(3, "SQS semantics", is_plural=True)
"""A queue can follow the rules of Amazon SQS."""
PARTITION_MOVES: Final = Rule(3, "moves", is_plural=True)
"""Partitions move between groups and clusters, and a rebalance moves them too."""
BACKUPS: Final = Rule(3, "backups", is_plural=True)
"""Groups can be frozen at one consistent point, and a restored queue can be imported."""
STANDBYS: Final = Rule(3, "standby queues", is_plural=True)
"""A queue can be a copy of one in another cluster until it is promoted."""
MIRROR_HOLDS: Final = Rule(3, "mirror holds", is_plural=True)
"""A mirror can stop its source from deleting messages that it has not copied, without a subscription."""
SWEEPS: Final = Rule(3, "purging and redriving in steps")
"""A purge or redrive runs as a series of bounded SWEEP commands, and can select messages."""
TENANTS: Final = Rule(3, "limits on queues, stored bytes, producers and sessions", is_plural=True)
"""Queues, producers and sessions are counted against the user who created them."""
FORWARDING_USERS: Final = Rule(3, "forwarding on behalf of a user")
"""Dead letters are forwarded with the permissions of the user who named the dead-letter queue."""
ABANDONED_GROUPS: Final = Rule(3, "abandoning a group")
"""A group without a quorum can be given up, and new partitions avoid it."""
RELOCATION: Final = Rule(3, "moving a cluster to new addresses")
"""A stopped cluster can take new addresses, and with them a new cluster id."""

# --- Level 3, release 0.3.0: in the metadata group ---------------------------------------------

QUEUE_HISTORY: Final = Rule(3, "truncating the metadata log")
"""The metadata snapshot records past queues, so the log before it can be deleted."""
TRANSACTION_RECORDS: Final = Rule(3, "recording transactions")
"""The metadata group records which queues share transactions, so that no move separates them."""
WIDE_RECOVERIES: Final = Rule(3, "recovering a group on any node")
"""A recovery needs no former replica, and repairs the moves, configurations and ids that it affects."""

# --- Level 3, release 0.3.0: in a queue group --------------------------------------------------

TIMERS_IN_STEPS: Final = Rule(3, "firing timers in steps")
"""A tick does a bounded amount of work, even within one timer, and shares it among the queues."""
BACKLOGS_IN_STEPS: Final = Rule(3, "changing a backlog in steps")
"""Subscribing, unsubscribing, deleting, raising a floor, evicting and sorting take several entries if large."""
RELEASES_IN_STEPS: Final = Rule(3, "releasing a session in steps")
"""For ATTACH and RELEASE, a session's deliveries are listed and requeued a bounded number at a time."""
CLEANUP_IN_STEPS: Final = Rule(3, "cleaning up in steps")
"""A publish frees only a bounded share of the per-message records and schedule entries that are finished."""
IN_FLIGHT_LIMIT: Final = Rule(3, "limiting the messages in flight")
"""A subscription has at most `MAX_IN_FLIGHT_MESSAGES` in flight in one partition."""
STORED_DELIVERIES: Final = Rule(3, "compressing deliveries")
"""The deliveries of a subscription with many in flight are kept in compressed chunks."""
BULK_PRIORITIES: Final = Rule(3, "taking messages with priorities in bulk")
"""Many new messages with priorities are taken at once. This changes the offset ranges in the state."""
EXPIRY_ON_ARRIVAL: Final = Rule(3, "expiring messages on arrival")
"""A new message that is past its expiry ends at once, not at the next tick."""
CLOCK_LEADS: Final = Rule(3, "converting times to log time")
"""The log records how far log time is ahead of wall time, and converts absolute times with that."""
ORIGINS: Final = Rule(3, "recording the origins of messages")
"""A partition records what a copy cannot read from its batches, such as earlier options."""
DELETION_COUNTS: Final = Rule(3, "counting deleted messages")
"""Messages that are deleted with their subscription or queue are counted."""
MISSING_TARGETS: Final = Rule(3, "recording a missing dead-letter queue")
"""A partition records that its dead-letter queue does not exist."""
RECOVERY_SESSION_IDS: Final = Rule(3, "new session ids after a recovery")
"""A session id includes the number of forced recoveries, because a recovery uses indexes again."""
CHUNKED_SNAPSHOTS: Final = Rule(3, "chunked snapshots", is_plural=True)
"""A snapshot stores large structures as chunks with checksums, not inline in one CBOR value."""

# --- Level 4, release 0.4.0 --------------------------------------------------------------------

MANY_QUEUES: Final = Rule(4, "more than 10,000 queues", is_plural=True)
"""A cluster has up to 100,000 queues and 1,000,000 partitions, and users' shares are parts of those."""
REGISTRY_SHARDS: Final = Rule(4, "registry shards", is_plural=True)
"""Member clusters hold the records of a federation's registry, and transfer them when the ring changes."""

# --- Level 5, release 0.5.0 --------------------------------------------------------------------

QUEUE_WIDE_SUBSCRIPTIONS: Final = Rule(5, "changing a subscription in all partitions at once")
"""Nodes coordinate its creation, deletion and expiry."""

KEPT_FILES: Final = Rule(5, "keeping old messages beside the log")
"""The log can be truncated past messages that are still needed. Finished ones between them become totals."""
CLEANUP: Final = Rule(5, "cleaning up after deleted queues")
"""A group drops what deleted queues and subscriptions have left, and producer epochs wrap around."""

KEY_INDEX: Final = Rule(5, "index_keys")
"""A partition can keep the version of each key, and a key's messages can be read without a scan."""


# --- Level 6, release 0.6.0 --------------------------------------------------------------------

READY_CANCELS: Final = Rule(6, "cancelling ready messages")
"""A message that waits in every subscription can be cancelled."""
REMOVAL: Final = Rule(6, "keep_last, forget_keys and delete_key", is_plural=True)
"""A leader can remove chosen messages of a log, and forget keys."""
ERASURE: Final = Rule(6, "--erase-within")
"""A group records the period within which unneeded messages must leave its files."""

# --- Level 7, release 0.7.0 --------------------------------------------------------------------

FILTERS: Final = Rule(7, "subscription filters", is_plural=True)
"""A subscription can take only the messages whose headers match."""
SUBSCRIPTION_GRANTS: Final = Rule(7, "grants on a subscription", is_plural=True)
"""A grant can name subscriptions of a queue."""

# --- Level 8, release 0.8.0 --------------------------------------------------------------------

FULL_KEY_SCANS: Final = Rule(8, "order by key at any depth")
"""Order by key looks past any number of waiting messages."""
SCATTERED_JOINS: Final = Rule(8, "subscribing to any scattered backlog")
"""Ordered, fair and bounded queues add a backlog in steps too."""
BULK_EXPIRY: Final = Rule(8, "expiring overdue messages in bulk")
"""Overdue messages expire together with their neighbours."""
WAKES: Final = Rule(8, "running a job now")
"""A scheduled message or a retry can be made ready early."""
FILTER_CHANGES: Final = Rule(8, "changing a filter")
"""One filter of a subscription can replace another."""

# --- Level 9, release 0.9.0 --------------------------------------------------------------------

SPARED_REDRIVES: Final = Rule(9, "keeping redriven messages")
"""A redrive spares its messages from retention and from an earlier expiry or removal, in its subscription only."""
LASTING_FLOORS: Final = Rule(9, "keeping trimmed messages unreadable")
"""What a log's retention has expired stays expired when the queue drops retain="log"."""
LOST_DEDUP_IDS: Final = Rule(9, "sending a lost message again")
"""A message that a forced recovery gives up loses its dedup id, so that it can be sent again."""
LOST_USER_IDS: Final = Rule(9, "retiring the ids of lost users")
"""The users that a forced recovery of group 0 has lost count as deleted, and no new user gets their ids."""
ENDED_HOLDS: Final = Rule(9, "ending old holds at a promotion")
"""A promotion deletes the subscriptions that a mirror has made in place of a hold, as a restore does."""


# --- Level 10, release 0.10.0 ------------------------------------------------------------------

FOREIGN_DISCARDS: Final = Rule(10, "returning a dead letter to one subscription")
"""A returned dead letter is discarded for the other subscriptions as it is published."""
KEPT_LOGS: Final = Rule(10, "refusing to delete a log with retained messages")
"""The metadata leader refuses that to any client, unless it is forced. No state changes."""
SPARED_BACKLOGS: Final = Rule(10, "keeping unfinished messages beyond retain_seconds")
"""The age of a log's messages ends them only for readers, and in a "default" that no receive has asked for."""
BARE_LOGS: Final = Rule(10, "a log without a subscription")
"""The last subscription of a log can be deleted, or expire."""
DELETED_FAILURES: Final = Rule(10, "discarding a deleted key's message that fails")
"""A message that is in flight when its key is deleted cannot become a dead letter."""
FIRST_SINGLES: Final = Rule(10, "splitting off a batch's first message")
"""A replica splits a kept batch even if its first message is live. No state changes."""
OLDEST_TIMES_OUT: Final = Rule(10, "counting a timeout for one message")
"""An expired receive counts a failure only for its oldest unsettled message, as a crash does."""
DEFAULT_RETRIES: Final = Rule(10, "max_backoff and implicit_limit", is_plural=True)
"""A queue's backoff can stop growing, and a limit that nobody has named spares ordered keys and leases."""
OVERTAKEN_ONLY: Final = Rule(10, "delivering an overdue message in timestamp order")
"""A message that has missed the reorder window is late only if one with a later timestamp has been delivered."""
SUBSCRIPTION_POLICIES: Final = Rule(10, "a subscription's own options", is_plural=True)
"""A subscription can have its own pause, visibility timeout, retries and delivery limits."""
JOINT_EXPIRY: Final = Rule(10, "expiring messages jointly")
"""With many subscriptions, a tick expires many messages at once, and a receive those that no tick has reached."""
CONSUMER_LISTS: Final = Rule(10, "listing consumers")
"""Nodes ask each other who holds a subscription's messages. No state changes."""
SEEKS: Final = Rule(10, "seeking")
"""A subscription of a log can move back or forth."""
FILTERED_STARTS: Final = Rule(10, "starting a filtered subscription before 'latest'")
"""A leader matches stored messages against a subscription's filter."""
CHOSEN_MESSAGES: Final = Rule(10, "skip and redeliver", is_plural=True)
"""One subscription can skip a message or get it again, and an old lease's late ack does not end it then."""
JUMPS: Final = Rule(10, "skipping the offsets of lost time")
"""When history goes back, a partition's offsets and delivery numbers jump above all that it can have used."""
POLICY_GRANTS: Final = Rule(10, "grants that end with their queue", is_plural=True)
"""The metadata keeps the grants of a queue's policy apart from a user's own, and drops them with the queue."""
FILTERED_GRANTS: Final = Rule(10, "ending the grants on a filtered subscription")
"""Deleting a queue revokes `receive` on each of its filtered subscriptions from the users whom that confines."""
QUOTA_CHANGES: Final = Rule(10, "changing a quota in one step")
"""The metadata keeps the limits that a change leaves out, so that concurrent changes do not undo each other."""
SESSIONS_END: Final = Rule(10, "ending a dashboard login with its password")
"""Setting a password deletes the tokens that the dashboard has created for the user's logins."""
MEMBER_ENCRYPTION: Final = Rule(10, "asking which queues are encrypted")
"""A node tells a flow's sender which of its application's queues are encrypted. No state changes."""
ONLY_ENCRYPTED: Final = Rule(10, "refusing plain text")
"""A leader refuses a sender's plain bodies while the queue's SQS attributes ask for encryption. No state changes."""
KNOWN_ARCHIVES: Final = Rule(10, "remembering the destinations of log archives")
"""The metadata records where the cluster has a log archive, so that an empty mount point is not taken for a new one."""
RESTORED_REGISTRY: Final = Rule(10, "restoring a federation's registry")
"""A restored registry gives out revisions above those of the lost one."""
CHECKED_CLAIMS: Final = Rule(10, "checking the origin and the sender that a message names")
"""A node refuses the headers of a dead letter or an SQS sender that the user may not write. No state changes."""
SHARD_TOKENS: Final = Rule(10, "replacing the registry's token")
"""The metadata has the tokens that the shards are changing to, and those that former shards know."""
HIDDEN_NAMES: Final = Rule(10, "hiding the names of other subscriptions")
"""The user of one subscription gets a stand-in for the others' names, in descriptions and markers. No state changes."""
HISTORY_MARKS: Final = Rule(10, "marking the history for a standby")
"""The metadata records a mark after each cut, and a standby stores the mark of its checkpoint."""
PAUSED_SENDS: Final = Rule(10, "pausing sends for a backup's cut")
"""A leader defers sends too while a backup captures its partitions. No state changes."""
UNHANDLED_ORIGINALS: Final = Rule(10, "remembering that a dedup id's message was cancelled")
"""A partition knows for its whole dedup window which of the ids' messages have ended unhandled."""
SCHEDULES: Final = Rule(10, "remembering the ticks of schedules")
"""The metadata has a record of each schedule of recurring messages."""
HELD_CHANGES: Final = Rule(10, "recording deleted keys")
"""The log names each deleted key by its digest. A partition keeps those, and its cancellations, for its mirrors."""
DEFAULT_ERASURE: Final = Rule(10, "erasing deleted keys by default")
"""A group records that its files may hold a deleted key, and then erases them even without a period."""
DEATH_REPORTS: Final = Rule(10, "reporting deaths")
"""A partition records which dead letters workers have dealt with. All earlier ones count as such."""
QUEUE_EXPIRY: Final = Rule(10, "a queue's expires_after")
"""The metadata records when a queue was last used, and deletes it once it has been unused for that long."""
OWN_TTL_ARRIVALS: Final = Rule(10, "recording when a message with its own ttl has arrived")
"""A native queue records the arrivals that a switch to SQS semantics could not derive from expiry times."""
RESERVED_ROOM: Final = Rule(10, "reserving room for a joining subscription")
"""Another subscription, a redrive or a redelivery cannot take the part of the size limits that its backlog needs."""
WAITING_PARTITIONS: Final = Rule(10, "receiving past a partition that must wait")
"""A partition that is joining, or at the limit in flight, does not keep a receive from the group's other partitions."""
