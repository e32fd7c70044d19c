"""Makes an incomplete replica's kept files complete. `serve.py` is the responding side.

Once the log has no holes, a pass asks each peer in turn for the gaps below the log, and then compares the
remaining gaps with the state machine. A peer may have dropped a message that is settled further on in the log,
so a pass that still lacks one is repeated, for ever.

Messages that only a mirror holds cannot be required, because a hold can be set below messages that are gone.
They are given up when all voters have responded, or a majority after a timeout. Messages that only audits need
are given up when one peer has responded. Until then the replica could not be elected, so waiting costs nothing.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Final

from raftq.backoff import Backoff
from raftq.errors import RaftqError
from raftq.host.history import History
from raftq.host.repair.fetch import may_be_in_flight
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Micros, Offset, ReplicaId
from raftq.limits import REPAIR_PAUSE_MICROS_MAX, REPAIR_PAUSE_MICROS_MIN, SECOND
from raftq.machine import Retaining
from raftq.observability.logs import logger
from raftq.storage.kept.format import Key
from raftq.storage.reading import StoredBatch, check_batch
from raftq.wire.repair_messages import RANGES_MAX, BatchesRequest, BatchesResponse, RepairMessage

_log = logger("raftq.host")

_BACKOFF_MICROS: Final = Backoff(first=REPAIR_PAUSE_MICROS_MIN, limit=REPAIR_PAUSE_MICROS_MAX // 6)
_HELD_MICROS: Final = 30 * SECOND
_STEP_MICROS: Final = 1_000
_POLL_MICROS: Final = 50_000
_STEP_PARTITIONS: Final = 100

_Ranges = list[tuple[int, int]]


class KeptFetcher:
    """Fetches one replica's missing kept batches."""

    def __init__(self, group: ReplicaView, send: Callable[[RepairMessage], None]) -> None:
        self._group = group
        self._send = send
        self._machine = group.machine if isinstance(group.machine, Retaining) else None
        self._steps: Iterator[int] | None = None
        self._now = Micros(0)
        self.deadline = NEVER
        self._request: BatchesRequest | None = None
        self._response: BatchesResponse | None = None
        self._failed: set[ReplicaId] = set()
        """The peers that did not respond fully in this pass."""
        self._unreachable: set[ReplicaId] = set()
        """Those of them that left a request unanswered."""
        self.lacks = ""
        """The first needed message that the last pass did not find."""

    def tick(self, now: Micros) -> None:
        store = self._group.log.kept
        if self._steps is None and self._machine is not None and not store.is_complete:
            self._steps, self.deadline = self._repair(self._machine), now
        if self._steps is not None and now >= self.deadline:
            self._now, self.deadline = now, Micros(now + _STEP_MICROS)
            if next(self._steps, None) is None:
                self._steps, self.deadline = None, NEVER

    def step(self, response: BatchesResponse) -> None:
        request = self._request
        if request is not None and (response.sender, response.number) == (
            request.to,
            request.number,
        ):
            self._response, self.deadline = response, Micros(0)

    def _sleep(self, micros: int) -> Iterator[int]:
        self.deadline = Micros(self._now + micros)
        yield 0

    def _repair(self, machine: Retaining) -> Iterator[int]:
        group, log = self._group, self._group.log
        if log.damage:
            _log.error("fetching kept messages", group=group.group, found=log.damage[-1])
        began, pauses = self._now, _BACKOFF_MICROS.pauses()
        while not log.kept.is_complete:
            if not self._is_log_ready(machine):
                yield from self._sleep(_POLL_MICROS)
                continue
            yield from self._pass(machine, began)
            if not log.kept.is_complete:
                yield from self._sleep(next(pauses))
        self.lacks = ""
        _log.info("kept messages are complete", group=group.group, replica=group.replica)

    def _is_log_ready(self, machine: Retaining) -> bool:
        log = self._group.log
        will_extend = log.compaction.can_begin_before(machine.released[0])
        return not (log.holes or log.needs_snapshot or will_extend) and log.below.is_replayed()

    def _pass(self, machine: Retaining, began: Micros) -> Iterator[int]:
        group, store = self._group, self._group.log.kept
        passed = store.begin_check()
        yield from store.reread_damage()
        self._failed.clear()
        self._unreachable.clear()
        # Followers first, to spare the leader.
        for peer in sorted(group.nodes, key=lambda each: (each == group.raft.leader, each)):
            if peer != group.replica:
                try:
                    yield from self._store(self._fetch(peer, machine))
                except OSError as error:
                    self._failed.add(peer)
                    _log.warning("cannot write kept files", group=group.group, error=str(error))
        held = ""
        for key, gaps in self._gaps(machine):
            for start, stop in gaps:
                name = f"of queue {key[0]}, partition {key[1]}"
                if (
                    offset := machine.first_needed(*key[:2], Offset(start), Offset(stop))
                ) is not None:
                    self.lacks = f"no reachable replica has offset {offset} {name}"
                    return
                if machine.settled(*key[:2], Offset(start), Offset(stop)) != [(start, stop)]:
                    held = held or f"offsets {start} to {stop - 1} {name}"
            yield 1
        # After a forced recovery, `nodes` lists replicas that are no longer members, or not yet.
        voters = set(filter(group.raft.membership.is_voter, group.nodes))
        replaced = {each for each in voters if group.nodes[each] == group.nodes.get(group.replica)}
        if held and (silent := self._failed & (voters - replaced)):
            self.lacks = f"waiting for the other replicas, which may have {held}"
            if 2 * len(silent) >= len(voters) or self._now - began < _HELD_MICROS:
                return
        if (others := voters - replaced) and others <= self._unreachable:
            self.lacks = "waiting for another replica, which may have settled messages"
            return
        if held:
            _log.warning(
                "settled messages that a mirror may need are gone", group=group.group, first=held
            )
        passed()

    def _gaps(self, machine: Retaining) -> Iterator[tuple[Key, _Ranges]]:
        """One step's work at a time, which may have found none."""
        for visited, kept in enumerate(machine.kept(), 1):
            key = Key(kept.queue, kept.partition, kept.arrival)
            for gaps in self._group.log.below.gaps(kept, kept.end):
                yield key, gaps
            if not visited % _STEP_PARTITIONS:
                yield key, []

    def _store(self, fetched: Iterator[tuple[Key, list[StoredBatch]] | int]) -> Iterator[int]:
        """Write the batches, in files of about half a segment."""
        store, has_more = self._group.log.kept, True
        while has_more:
            has_more = False
            with store.writing() as writer:
                for found in fetched:
                    yield from [found] if isinstance(found, int) else writer.add(*found)
                    if has_more := 2 * writer.added_bytes >= store.sizes.segment_bytes_max:
                        break
                if writer.added_bytes:
                    yield from store.commit(writer)

    def _fetch(
        self, peer: ReplicaId, machine: Retaining
    ) -> Iterator[tuple[Key, list[StoredBatch]] | int]:
        """What a peer has of the gaps. A number ends a step."""
        history = History(self._group, machine)
        for key, missing in self._gaps(machine):
            # The age of a missing batch is unknown, so bodies for audits are fetched by offset.
            kept = machine.kept_of(*key[:2])
            has_history = kept and kept.audit_micros and not self._group.log.is_pressed
            gaps = (
                missing
                if has_history
                else [part for gap in missing for part in history.live(key, *gap)]
            )
            while gaps:
                response = yield from self._ask(peer, key, gaps)
                if response is None or not response.is_whole:
                    self._failed.add(peer)
                if response is None:
                    self._unreachable.add(peer)
                    return
                yield key, list(map(StoredBatch._make, response.batches))
                gaps = [
                    (max(start, response.stop), stop)
                    for start, stop in gaps
                    if stop > response.stop
                ]
            yield 1

    def _ask(
        self, peer: ReplicaId, key: Key, gaps: _Ranges
    ) -> Generator[int, None, BatchesResponse | None]:
        group, asked_at = self._group, self._now
        number = self._request.number + 1 if self._request else 0
        ranges = tuple(islice(gaps, RANGES_MAX))
        self._request = BatchesRequest(group.replica, peer, number, *key, ranges)
        self._send(self._request)
        while self._response is None or self._response.number != number:
            if not may_be_in_flight(group, peer, self._now - asked_at):
                return None
            yield from self._sleep(_POLL_MICROS)
        response, self._response = self._response, None
        return response if _is_valid(response, self._request) else None


def _is_valid(response: BatchesResponse, request: BatchesRequest) -> bool:
    try:
        for base_offset, count, _, _, data in response.batches:
            check_batch(data, base_offset, count)
    except RaftqError:
        return False
    return response[3:6] == request[3:6] and response.stop > request.ranges[0][0]
