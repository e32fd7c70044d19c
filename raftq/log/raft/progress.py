"""The leader's replication progress and flow control for one follower, as in etcd's tracker.

    PROBE      the match index is unknown: send one append and wait for the response
    REPLICATE  the match index is known: pipeline appends within a window
    SNAPSHOT   the next entry is compacted: send the snapshot, chunk by chunk

Rules:

1. `Invariant: 0 <= match < next`. Within a term `match` falls only if the follower lost durable state,
   or can no longer read the entry there.
2. A successful response never lowers `next`. Only a rejection, a lost link or a heartbeat response
   that shows missing entries does.
3. `sent_match`, `sent_next` and `sent_commit` are the values when the newest heartbeat was sent. Only
   the response to that heartbeat is compared with them, because older ones may have been reordered.
"""

from collections import deque
from enum import Enum
from typing import Final

from raftq.base.ids import Index, Micros, ReplicaId
from raftq.base.limits import MAX_INFLIGHT_APPENDS, MAX_INFLIGHT_BYTES

LAGS_KEPT: Final = 8


class ReplicationStage(Enum):
    """How entries are sent to a replica."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class AckLagSampler:
    """Times how long a follower takes to acknowledge an entry, one entry at a time.

    It is sampled at heartbeats, which keeps it off the data path and makes it up to one interval too long.
    """

    __slots__ = ("_index", "recent", "since")

    def __init__(self) -> None:
        self.recent: deque[int] = deque(maxlen=LAGS_KEPT)
        """In microseconds, the newest last."""
        self.since: Micros | None = None
        """When the entry that is being timed was appended."""
        self._index = Index(0)

    def sample(self, match: Index, last_index: Index, appended_at: Micros, now: Micros) -> None:
        if self.since is None and last_index > self._index:
            self._index, self.since = last_index, appended_at
        if self.since is not None and match >= self._index:
            self.recent.append(now - self.since)
            self.since = None


class FollowerProgress:
    """One follower's progress in the current term."""

    __slots__ = (
        "amnesiac",
        "chunk_requested",
        "chunk_round",
        "damaged",
        "deferred_until",
        "inflight",
        "inflight_bytes",
        "is_deferred",
        "lag",
        "last_contact",
        "late_replies",
        "match",
        "next",
        "paused",
        "race_at",
        "replica",
        "round_acked",
        "sent_commit",
        "sent_match",
        "sent_next",
        "sent_round",
        "snapshot_chain",
        "snapshot_index",
        "snapshot_position",
        "snapshot_restart",
        "snapshot_round",
        "stage",
    )

    def __init__(self, replica: ReplicaId, next_index: Index, now: Micros) -> None:
        self.replica = replica
        self.match = Index(0)
        self.next = next_index
        self.stage = ReplicationStage.PROBE
        self.paused = False
        """In PROBE: a probe is in flight."""
        self.is_deferred = False
        """The other replicas form a quorum without it; see `deferred.py`."""
        self.deferred_until = Micros(0)
        self.race_at = Micros(0)
        """From then on, a deferred follower may again show that it is the faster one."""
        self.amnesiac = False
        """It lost entries that it had acknowledged. It is replicated to, but counts in no quorum."""
        self.damaged = True
        """True until it reports in this term that its log and state machine are intact."""
        self.snapshot_round = 0
        """The heartbeat round in which it installed a snapshot. Only responses to later rounds update
        `damaged`; until the first of those, append responses do too.
        """
        self.last_contact = now
        self.lag = AckLagSampler()
        self.inflight: deque[tuple[Index, int]] = deque()
        """Appends in flight: (last index, bytes), ascending."""
        self.inflight_bytes = 0
        self.round_acked = 0
        self.late_replies = 0
        """Heartbeat responses in a row that came after the next heartbeat, while `match` stood still."""
        self.sent_round = 0
        self.sent_match = Index(0)
        self.sent_next = Index(0)
        self.sent_commit = Index(0)
        self.snapshot_index = Index(0)
        """In SNAPSHOT: together with `snapshot_chain`, identifies the snapshot being sent."""
        self.snapshot_chain = b""
        self.snapshot_position = 0
        self.chunk_requested = False
        self.chunk_round = 0
        """The last heartbeat round before the chunk that is in flight."""
        self.snapshot_restart = False
        """It must discard its partial snapshot, because this leader does not have the rest."""

    def may_send(self) -> bool:
        if self.stage is ReplicationStage.REPLICATE:
            return len(self.inflight) < MAX_INFLIGHT_APPENDS and self.inflight_bytes < MAX_INFLIGHT_BYTES
        return self.stage is ReplicationStage.PROBE and not self.paused

    def sent(self, last: Index, size: int) -> None:
        """Record that an append with entries up to `last` was sent."""
        if self.stage is ReplicationStage.PROBE:
            self.paused = True
        else:
            self.next = Index(last + 1)
        self.inflight.append((last, size))
        self.inflight_bytes += size

    def arrived(self, last_index: Index) -> None:
        """Allow one more append if all that are in flight only wait for the follower's sync."""
        inflight = self.inflight
        if inflight and inflight[-1][0] == last_index and self.inflight_bytes < MAX_INFLIGHT_BYTES:
            self.paused = False
            if len(inflight) >= MAX_INFLIGHT_APPENDS:
                _, size = inflight.popleft()
                inflight[0] = (inflight[0][0], inflight[0][1] + size)

    def reopen_window(self) -> None:
        """Stop counting the appends in flight against the window. They remain unacknowledged."""
        if self.inflight:
            last, _ = self.inflight[-1]
            self._clear_inflight()
            self.inflight.append((last, 0))

    def stop_deferring(self) -> None:
        self.is_deferred = False
        self.deferred_until = Micros(0)

    def acknowledged(self, match: Index) -> None:
        """Record that the follower's log is durable and equal to the leader's up to `match`."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= match:
            self.inflight_bytes -= inflight.popleft()[1]
        self.late_replies = 0
        self.match = max(self.match, match)
        self.next = max(self.next, Index(match + 1))

    def begin_probe(self, next_index: Index) -> None:
        assert next_index > self.match
        self._clear_inflight()
        self.stage = ReplicationStage.PROBE
        self.paused = False
        self.deferred_until = Micros(0)
        self.next = next_index

    def begin_replicate(self, last_index: Index) -> None:
        """Start pipelining appends. The logs match up to `match`, and the follower's ends at `last_index`.

        A probe whose entries have arrived there, and only wait for the sync, stays in flight.
        """
        if not self.inflight or self.inflight[-1][0] != last_index:
            self._clear_inflight()
        self.stage = ReplicationStage.REPLICATE
        self.next = Index((last_index if self.inflight else self.match) + 1)

    def begin_snapshot(self, index: Index, chain: bytes, *, position: int = 0, restart: bool = False) -> None:
        self._clear_inflight()
        self.stage = ReplicationStage.SNAPSHOT
        self.chunk_round = 0
        self.snapshot_index = index
        self.snapshot_chain = chain
        self.snapshot_position = position
        self.chunk_requested = False
        self.snapshot_restart = restart

    def installed(self, round_: int) -> None:
        """Record that the follower installed a snapshot. Later heartbeat responses show if its new log is intact."""
        self.damaged = True
        self.snapshot_round = round_

    def _clear_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
