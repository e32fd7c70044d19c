"""Fetches the batches that a replica's kept files lack from its peers. `serve.py` is the responding side.

*Kept files* store old batches whose log entries were deleted. A replica that may lack some is incomplete,
and cannot lead. The repair works in passes. A pass asks each peer in turn for the gaps in the offsets
below the log, stores what it gets, and then decides whether the remaining gaps are acceptable.

Rules:

1. A pass begins only when the log is whole and replayed. Until then it is not known where the log
   starts, and the state machine still asks for messages that were settled later.
2. A message that the state machine needs is never given up, because that would lose it. Passes repeat
   until a peer supplies it, or until this replica has applied the entry that settles (acks) it. The peers
   may be ahead, and have dropped it for that reason.
3. A settled message that is retained for a mirror (a copy of the queue in another cluster) is given up once
   all voters have responded, or a majority after 30 seconds. It cannot be required: a mirror may have
   set its retention hold on offsets that no replica had any more, and the repair would then never end.
4. Other settled messages, which only audits want, are given up once one other voter has responded.
   Without that, a replica that was cut off would call itself complete, and as leader truncate messages
   that its peers still have. The wait is free, since a replica that reaches no voter wins no election.
5. Batches that cannot be read are given up only once a voter has sent all that it has. Otherwise
   a passing read error would delete the only copy of settled messages that audits still want.
   A group's only replica gives settled ones up after a minute, because they are not worth stopping its node.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import starmap
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.ids import NEVER, Micros, Offset, ReplicaId
from raftq.base.limits import REPAIR_PAUSE_US_MIN, SECOND, UNREADABLE_EXIT_US
from raftq.base.observability.logs import logger
from raftq.errors import RaftqError
from raftq.log.host.history import AuditHistory
from raftq.log.host.repair.fetch import may_be_in_flight
from raftq.log.host.transport.repair_messages import RANGES_MAX, BatchesRequest, BatchesResponse, RepairMessage
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Retaining
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.live import FindLive
from raftq.log.storage.kept.splitting import BatchSplitter
from raftq.log.storage.reading import StoredBatch, check_batch

_log = logger("raftq.host")

_BACKOFF_US: Final = Backoff(first=REPAIR_PAUSE_US_MIN, limit=5 * SECOND)
"""The pauses between passes."""
_MIRROR_WAIT_US: Final = 30 * SECOND
"""The timeout of rule 3, counted from the start of the repair."""
_SOLE_REREAD_US: Final = 2 * UNREADABLE_EXIT_US // 3
"""The timeout of rule 5."""
_STEP_US: Final = 1_000
_POLL_US: Final = 50_000
_STEP_PARTITIONS: Final = 100


class _OffsetGaps(NamedTuple):
    """Some ranges of offsets [start, stop) in one partition for which this replica has no batch."""

    key: PlacementKey
    """The queue, the partition, and its `arrival`: a number that rises each time it moves into this group."""
    ranges: list[tuple[int, int]]


class _ReceivedBatches(NamedTuple):
    """The batches of one response."""

    key: PlacementKey
    batches: list[StoredBatch]


class KeptFetcher:
    """Fetches one replica's missing kept batches.

    The repair is a generator, which `tick` advances by one short step. Each step yields a number, whose
    value does not matter.
    """

    def __init__(self, group: ReplicaView, send: Callable[[RepairMessage], None]) -> None:
        self._group = group
        self._send = send
        # Only a `Retaining` state machine reads message bodies from its log.
        self._machine = group.machine if isinstance(group.machine, Retaining) else None
        self._steps: Iterator[int] | None = None
        self._now = Micros(0)
        self.deadline = NEVER
        self._pauses = _BACKOFF_US.pauses()
        self._request: BatchesRequest | None = None
        """The latest request."""
        self._response: BatchesResponse | None = None
        self._may_have_more: set[ReplicaId] = set()
        """The peers that may have more than this pass has stored from them."""
        self._unreachable: set[ReplicaId] = set()
        """The peers that left a request of this pass without a valid response."""
        self.lacks = ""
        """Tells an operator why the last pass did not complete the repair."""

    def tick(self, now: Micros) -> None:
        store = self._group.log.kept
        if self._steps is None and self._machine is not None and not store.is_complete:
            self._steps = self._repair(self._machine)
            self.deadline = now
        if self._steps is None or now < self.deadline:
            return
        self._now = now
        self.deadline = Micros(now + _STEP_US)
        if next(self._steps, None) is None:
            self._steps = None
            self.deadline = NEVER

    def step(self, response: BatchesResponse) -> None:
        """Take the response to the latest request. A late one would be about other ranges."""
        request = self._request
        if request is None or response.sender != request.to or response.number != request.number:
            return
        self._response = response
        self.deadline = Micros(0)

    def end_backoff(self) -> None:
        """Go back to the shortest pause. With none, a starting node would fetch before it knows which peer leads."""
        self._pauses = _BACKOFF_US.pauses()
        if self._steps is not None:
            self.deadline = min(self.deadline, Micros(self._now + next(self._pauses)))

    def _sleep(self, micros: int) -> Iterator[int]:
        self.deadline = Micros(self._now + micros)
        yield 0

    def _repair(self, machine: Retaining) -> Iterator[int]:
        group = self._group
        log = group.log
        if log.damage:
            _log.error("fetching kept messages", group=group.group, found=log.damage[-1])
        began_at = self._now
        self._pauses = _BACKOFF_US.pauses()
        while not log.kept.is_complete:
            if not self._is_log_ready(machine):
                yield from self._sleep(_POLL_US)
                continue
            yield from self._pass(machine, began_at)
            if not log.kept.is_complete:
                yield from self._sleep(next(self._pauses))
        self.lacks = ""
        _log.info("kept messages are complete", group=group.group, replica=group.replica)

    def _is_log_ready(self, machine: Retaining) -> bool:
        """Whether rule 1 allows a pass."""
        log = self._group.log
        truncation_point, _chain = machine.released
        # A log that starts at a peer's snapshot, above the truncation point, is about to be extended back to it.
        # The batches in between will then arrive as entries (`fetch.py`), not as kept batches.
        will_grow_backwards = log.compaction.can_begin_before(truncation_point)
        if log.holes or log.needs_snapshot or will_grow_backwards:
            return False
        # `log.below` covers the batches that are older than the log.
        return log.below.is_replayed()

    def _pass(self, machine: Retaining, began_at: Micros) -> Iterator[int]:
        group = self._group
        store = group.log.kept
        # The check begins first, so that any loss during the pass disables `declare_complete`.
        declare_complete = store.begin_check()
        yield from store.reread_damage()  # A read error may have been transient.
        yield from self._fetch_from_all_peers(machine)
        held_for_mirror = ""
        for key, ranges in self._gaps(machine):
            location = f"of queue {key.queue}, partition {key.partition}"
            for start, stop in ranges:
                needed = machine.first_needed(key.queue, key.partition, Offset(start), Offset(stop))
                if needed is not None:
                    self.lacks = f"no reachable replica has offset {needed} {location}"
                    return  # Rule 2.
                # `settled` leaves out what may be read again. No consumer needs these offsets, so
                # any that it leaves out are retained for a mirror.
                unheld = machine.settled(key.queue, key.partition, Offset(start), Offset(stop))
                is_held = unheld != [(start, stop)]
                if is_held and not held_for_mirror:
                    held_for_mirror = f"offsets {start} to {stop - 1} {location}"
            yield 1
        if self._must_wait_for_voters(held_for_mirror, began_at):
            return
        if held_for_mirror:
            _log.warning("settled messages that a mirror may need are gone", group=group.group, first=held_for_mirror)
        declare_complete()

    def _must_wait_for_voters(self, held_for_mirror: str, began_at: Micros) -> bool:
        """Whether rule 3, 4 or 5 forbids giving up the settled messages yet. It notes why in `lacks`."""
        group = self._group
        # After an operator has forced a new membership on the group, `nodes` may list other replicas too.
        voters = set(filter(group.raft.membership.is_voter, group.nodes))
        # A voter on this node is this replica, or the one that it replaces, which will never respond.
        own_node = group.nodes.get(group.replica)
        other_voters = {voter for voter in voters if group.nodes[voter] != own_node}
        awaited = self._may_have_more & other_voters
        may_still_read = bool(other_voters) or self._now - began_at < _SOLE_REREAD_US
        if awaited == other_voters and may_still_read and group.log.below.lacks_unreadable_batches():
            self.lacks = group.log.kept.files.read_error
            return True
        if held_for_mirror and awaited:
            self.lacks = f"waiting for the other replicas, which may have {held_for_mirror}"
            majority_responded = 2 * len(awaited) < len(voters)
            has_timed_out = self._now - began_at >= _MIRROR_WAIT_US
            if not (majority_responded and has_timed_out):
                return True
        if other_voters and other_voters.issubset(self._unreachable):
            self.lacks = "waiting for another replica, which may have settled messages"
            return True
        return False

    def _gaps(self, machine: Retaining) -> Iterator[_OffsetGaps]:
        """Search all partitions for gaps. Each result is one step's work, and may have no ranges."""
        for visited, kept in enumerate(machine.kept(), 1):
            key = PlacementKey(kept.queue, kept.partition, kept.arrival)
            for ranges in self._group.log.below.gaps(kept, kept.end):
                yield _OffsetGaps(key, ranges)
            if visited % _STEP_PARTITIONS == 0:
                yield _OffsetGaps(key, [])

    # --- Fetching -------------------------------------------------------------------------------

    def _fetch_from_all_peers(self, machine: Retaining) -> Iterator[int]:
        group = self._group
        self._may_have_more.clear()
        self._unreachable.clear()
        # Followers are asked first, which leaves the leader little to send.
        leader = group.raft.leader
        for peer in sorted(group.nodes, key=lambda replica: (replica == leader, replica)):
            if peer == group.replica:
                continue
            # Its `live` ranges are needed for delivery or audits.
            history = AuditHistory(group, machine)
            try:
                yield from self._store(self._fetch(peer, machine, history), history.live)
            except OSError as error:
                # The fault is local, but the peer's batches are not stored, so rule 3 still waits for it.
                self._may_have_more.add(peer)
                _log.warning("cannot write kept files", group=group.group, error=str(error))

    def _store(self, fetched: Iterator[_ReceivedBatches | None], find_live: FindLive) -> Iterator[int]:
        """Write the batches in files of about half a segment, so that an error wastes at most that much."""
        store = self._group.log.kept
        while True:
            is_file_full = False
            with store.writing() as writer:
                # It stores a batch whole, or as single messages.
                splitter = BatchSplitter(store, writer)
                # For the next file, this loop resumes where it stopped.
                for received in fetched:
                    if received is None:
                        yield 1
                    else:
                        yield from splitter.add_fetched(received.key, received.batches, find_live)
                    is_file_full = 2 * writer.added_bytes >= store.sizes.segment_bytes_max
                    if is_file_full:
                        break
                if writer.added_bytes:
                    yield from store.commit(writer)
            if not is_file_full:
                return

    def _fetch(self, peer: ReplicaId, machine: Retaining, history: AuditHistory) -> Iterator[_ReceivedBatches | None]:
        """Yield the batches that a peer has for the gaps, and None wherever a step should end."""
        # The peer has sent all that it has below these offsets. One of its batches can span several
        # gaps between this replica's one-message batches, and must not be fetched for each.
        fetched_to: dict[PlacementKey, int] = {}
        for gaps in self._gaps(machine):
            wanted = self._wanted_ranges(gaps, machine, history)
            while wanted := _ranges_from(wanted, fetched_to.get(gaps.key, 0)):
                response = yield from self._request_batches(peer, gaps.key, wanted)
                if response is None:
                    self._may_have_more.add(peer)
                    self._unreachable.add(peer)
                    return
                if not response.is_whole:
                    # The peer has holes in its log, or batches that it has not applied yet.
                    self._may_have_more.add(peer)
                yield _ReceivedBatches(gaps.key, list(starmap(StoredBatch, response.batches)))
                fetched_to[gaps.key] = response.stop
            yield None

    def _wanted_ranges(self, gaps: _OffsetGaps, machine: Retaining, history: AuditHistory) -> list[tuple[int, int]]:
        """The parts of the gaps that are worth requesting."""
        kept = machine.kept_of(gaps.key.queue, gaps.key.partition)
        has_audit_retention = kept is not None and kept.audit_us != 0
        is_disk_low = self._group.log.is_pressed
        # A replica that is short of space gives up its audit history anyway.
        if has_audit_retention and not is_disk_low:
            # Audits want the settled batches that are young enough. The age of a missing batch is
            # unknown here, so this asks for all, and a later merge drops those that are too old.
            return gaps.ranges
        return [live for start, stop in gaps.ranges for live in history.live(gaps.key, start, stop)]

    def _request_batches(
        self, peer: ReplicaId, key: PlacementKey, ranges: list[tuple[int, int]]
    ) -> Generator[None, None, BatchesResponse | None]:
        """Send one request and wait. Return the response, or None if no valid one comes."""
        group = self._group
        sent_at = self._now
        request = BatchesRequest(
            sender=group.replica,
            to=peer,
            number=0 if self._request is None else self._request.number + 1,
            queue=key.queue,
            partition=key.partition,
            arrival=key.arrival,
            ranges=tuple(ranges[:RANGES_MAX]),
        )
        self._request = request
        self._send(request)
        while self._response is None or self._response.number != request.number:
            if not may_be_in_flight(group, peer, self._now - sent_at):
                return None
            self.deadline = Micros(self._now + _POLL_US)
            yield
        response = self._response
        self._response = None
        return response if _is_valid(response, request) else None


def _ranges_from(ranges: list[tuple[int, int]], offset: int) -> list[tuple[int, int]]:
    return [(max(start, offset), stop) for start, stop in ranges if stop > offset]


def _is_valid(response: BatchesResponse, request: BatchesRequest) -> bool:
    # No hash chain covers these batches, so only their checksums keep corruption from spreading.
    try:
        for batch in starmap(StoredBatch, response.batches):
            check_batch(batch.data, batch.base_offset, batch.count)
    except RaftqError:
        return False
    # The batches are stored under the requested key, so they must not be another partition's.
    requested = PlacementKey(request.queue, request.partition, request.arrival)
    received = PlacementKey(response.queue, response.partition, response.arrival)
    # After a response that ends where the request began, the same request would be sent for ever.
    first_requested, _ = request.ranges[0]
    return received == requested and response.stop > first_requested
