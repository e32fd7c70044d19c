"""The audit `moves` for logs that come in intervals. As in a running cluster, any log may go on."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from raftq.errors import RaftqError
from raftq.ids import METADATA_GROUP
from raftq.past.moves import MoveStep, steps_in
from raftq.queue.commands.move import ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE
from raftq.queue.structures.ranges import RangeSet
from raftq.raft.entry import Entry
from raftq.spark.audits import moves
from raftq.spark.audits.copied_batches import send_digests
from raftq.spark.audits.integrity import Decoded
from raftq.spark.audits.offsets import Spans
from raftq.spark.audits.tally import Tally
from raftq.spark.logs.copies import GroupCopies, Series, Stored, note
from raftq.spark.logs.rows import entry_publishes
from raftq.spark.shuffle import Output, Shuffle
from raftq.spark.tasks import Tasks

_DECISIVE: Final = frozenset((ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE))

_Entries = Callable[[], Iterable[Entry]]
_Offsets = dict[tuple[int, int], RangeSet]
"""By queue and partition."""


@dataclass
class MoveSummary:
    """The moves in an interval."""

    group: int
    replayed: moves.Replayed = field(default_factory=moves.Replayed)
    steps: list[MoveStep] = field(default_factory=list)
    imported: dict[Series, list[tuple[int, int]]] = field(default_factory=dict)

    def add(self, entry: Entry, batches: Iterable[Decoded]) -> None:
        if self.group == METADATA_GROUP:
            return
        with suppress(RaftqError):  # `integrity` or the replay reports it.
            self.steps += (each for each in steps_in(entry) if each.command.action in _DECISIVE)
        for batch in batches:
            if (stamp := batch.stamp).is_imported:
                ranges = self.imported.setdefault(Series.of(self.group, stamp), [])
                is_next = ranges and ranges[-1][1] == stamp.base_offset
                start = ranges.pop()[0] if is_next else stamp.base_offset
                ranges.append((start, stamp.base_offset + stamp.count))

    def plain(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def from_plain(cls, data: bytes) -> "MoveSummary":
        return msgspec.msgpack.decode(data, type=cls)


class MoveJoin:
    """Takes the intervals by group and index, and reads those again that hold a copied batch."""

    def __init__(self) -> None:
        self._logs: list[tuple[GroupCopies, moves.Replayed]] = []
        self._intervals: list[tuple[int, _Entries, bytes]] = []

    def append(self, entries: _Entries, spans: Spans, later: MoveSummary, *, follows: bool) -> None:
        if not follows:
            self._logs.append((GroupCopies(later.group, {}, [], None), moves.Replayed()))
        log, replayed = self._logs[-1]
        log.steps.extend(later.steps)
        replayed.append(later.replayed)
        for series, ranges in later.imported.items():
            stored = log.series.setdefault(series, Stored(0, range(0)))
            for part in ranges:
                stored.whole.include(*part)
        offsets = msgspec.msgpack.encode([(*key[:2], *span[1:]) for key, span in spans.items()])
        self._intervals.append((later.group, entries, offsets))

    def check(self, tasks: Tasks) -> Tally:
        steps = moves.steps_by_move(log for log, _ in self._logs)
        steps_of, copied = defaultdict[int, list[MoveStep]](list), _Offsets()
        for log, replayed in self._logs:
            steps_of[log.group] += log.steps
            for key, arrival, offsets in replayed.needs:
                # The originals of an import from another cluster are not here.
                if not any(command.is_external for _, command in steps.get(key, {}).values()):
                    stored = log.series.get(Series(log.group, *key[1:], arrival, True))
                    for part in stored.whole if stored else offsets:
                        copied.setdefault(key[1:], RangeSet()).include(*part)
        work = (
            partial(_digests, group, entries, wanted)
            for group, entries, offsets in self._intervals
            if (wanted := _within(copied, offsets))
        )
        with closing(Shuffle(tasks)) as shuffle:
            read = shuffle.stream(partial(each, part) for part, each in enumerate(work))
            copies = [each._replace(steps=steps_of[each.group]) for each in read]
            return moves.check_moves(self._logs, moves.check_batches(shuffle, copies), steps_of)


def _within(copied: _Offsets, stored: bytes) -> _Offsets:
    return {
        (queue, partition): offsets
        for queue, partition, start, stop in msgspec.msgpack.decode(stored)
        if (offsets := copied.get((queue, partition))) and offsets.overlaps(start, stop)
    }


def _digests(
    group: int, entries: _Entries, wanted: _Offsets, part: int, output: Output
) -> GroupCopies:
    def is_wanted(queue: int, partition: int, offset: int, count: int) -> bool:
        offsets = wanted.get((queue, partition))
        return offsets is not None and offsets.overlaps(offset, offset + count)

    found = GroupCopies(group, {}, [], None)
    for entry in entries():
        with suppress(RaftqError):  # `integrity` reports it.
            if batches := [each for each in entry_publishes(entry) if is_wanted(*each[0][:4])]:
                note(found, entry.index, entry, batches)
                send_digests(part, group, batches, output)
    return found
