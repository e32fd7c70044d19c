"""Runs the audit `moves`: checks that every partition that moved between Raft groups arrived unchanged.

A move takes a partition from its source group to a target group. These are its decisive commands, or steps:

    source             FENCE .......................... DEPART      or UNFENCE, if the move is cancelled
    target    BEGIN .. (imports the batches) .. ACTIVATE            or ABORT

`move_replay` records each move's states during the replays, and four things are checked:

1. The state that the target activates, or that the source unfences, is the state that FENCE froze.
   If a log no longer replays that far back, the totals (a digest of counts) in DEPART and ACTIVATE are compared.
2. Every message that the partition needs is in the target's log: on arrival, and at the end.
3. An imported batch has the bytes of its original. `compare_copies` compares them.
4. The two groups did not follow different decisions, and neither log ends before its part in a switch, which is
   the metadata group's decision that the partition now belongs to the target.

A group has an unknown end if it may have entries that the audit has not read, as when a node is running.
A command that such a group lacks may be among those, so its absence is no violation.

A move between clusters has one side here, so only check 2 applies to it.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from xxhash import xxh3_128_digest

from raftq.base.batch import Stamp
from raftq.base.ids import METADATA_GROUP
from raftq.broker.metadata.table_rows import PastMove
from raftq.broker.queue.commands.move_commands import ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE, Move
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.past.catalog import Catalog
from raftq.past.kept_file_reader import singles_at
from raftq.past.partition_routes import MoveStep, steps_in
from raftq.spark.audit_report import Finding
from raftq.spark.audits import move_replay
from raftq.spark.audits.integrity import DecodedBatch
from raftq.spark.audits.move_replay import (
    DescribedState,
    MoveKey,
    NeededOffsets,
    ReplayedMoves,
    state_difference,
    switches_of,
)
from raftq.spark.audits.offset_audit import Spans
from raftq.spark.audits.tally import EntryId, FindingTally
from raftq.spark.logs.batch_copies import CopySeries, GroupCopies, StoredSeries, note
from raftq.spark.logs.log_rows import Publish, entry_publishes, entry_rows, publishes
from raftq.spark.logs.offset_buckets import buckets_of, offsets_of
from raftq.spark.logs.read_plan import LogPortion
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput
from raftq.spark.task_runner import TaskRunner

SplitOffsets = dict[tuple[int, int], RangeSet]
"""By queue and partition."""

SendCopies = Callable[[Shuffle, SplitOffsets], Sequence[GroupCopies]]
"""Fills a shuffle with `send_digests`, and returns the logs that it has read."""

NAME: Final = move_replay.NAME

_DECISIVE: Final = frozenset((ABORT, ACTIVATE, BEGIN, DEPART, FENCE, FOLLOW, UNFENCE))
"""The steps that a summary keeps. Most others carry data, and would make it grow with the partition."""

_Entries = Callable[[], Iterable[Entry]]
_Offsets = dict[tuple[int, int], RangeSet]
"""By queue and partition."""


class AlteredCopies(NamedTuple):
    """The batches of one series that differ from earlier copies."""

    first_offset: int
    original_group: int
    """The group that has the earliest copy of the first of them."""
    batches: int


@dataclass
class ComparedCopies:
    """The result of comparing some batches."""

    altered: dict[tuple[int, CopySeries], AlteredCopies] = field(default_factory=dict)
    """By the move that imported them, and their series."""
    imported_batches: int = 0
    """How many imported batches had an earlier copy to be compared with."""
    split: SplitOffsets = field(default_factory=dict)

    def add_altered(self, move: int, series: CopySeries, copies: AlteredCopies) -> None:
        if (earlier := self.altered.get((move, series))) is not None:
            first = min(copies, earlier, key=lambda own: (own.first_offset, own.original_group))
            copies = first._replace(batches=copies.batches + earlier.batches)
        self.altered[move, series] = copies


class _CopyOrigin(NamedTuple):
    """Where a copy comes from. These sort from the earliest: originals have move 0."""

    move: int
    tie_breaker: int
    series: CopySeries


class _BatchCopy(NamedTuple):
    origin: _CopyOrigin
    offset: int
    messages: int
    digest: bytes
    is_stored: bool
    """It is False for a single that was made from a whole batch, only to be compared."""


def send_digests(
    log_number: int, group: int, batches: Iterable[Publish], split: SplitOffsets, output: ShuffleOutput
) -> None:
    """`log_number` is the position of the batches' log among those that the `SendCopies` returns."""
    for stamp, body, is_compacted in batches:
        offset = stamp.base_offset
        digest = bytes(body) if is_compacted else xxh3_128_digest(body)
        # There is an item for each batch, and plain tuples are faster to pickle than records.
        source = log_number, *CopySeries.of(group, stamp)
        partition = stamp.queue, stamp.partition
        for bucket in buckets_of(offset, offset + stamp.count):
            output.add((*partition, bucket), (source, offset, stamp.count, digest, True))
        if partition in split and stamp.count > 1 and not is_compacted:
            singles = singles_at(split[partition], body, base_offset=offset, count=stamp.count)
            for single_offset, single in singles:
                bucket = buckets_of(single_offset, single_offset).start
                item = source, single_offset, 1, xxh3_128_digest(single), False
                output.add((*partition, bucket), item)


def send_portion(
    log_number: int, log: GroupCopies, portion: LogPortion, split: SplitOffsets, output: ShuffleOutput
) -> None:
    """Send the digests of the moved partitions' batches in one task's `portion` of `log`."""
    for chunk in portion:
        for row in entry_rows(chunk):
            with suppress(RaftqError):  # `integrity` reports it.
                moved = (
                    (stamp, body, is_compacted)
                    for stamp, body, is_compacted in publishes(row)
                    if log.covers(stamp.queue, stamp.partition)
                )
                send_digests(log_number, log.group, moved, split, output)


def compare_copies(send: SendCopies, tasks: TaskRunner) -> ComparedCopies:
    """Compare the batches that `send` reads. It is called again if there are split offsets.

    A move imports a partition's batches into another group's log, at the same offsets. Tasks send a digest of each
    batch to a shuffle, by bucket of offsets, where each is compared with the earliest copy at its offset. It is the
    digest that compaction leaves in place of a batch, so a compacted copy can be compared with a whole one.

    One copy may be whole, and another split into *singles*, which are batches of one message. Splitting every batch
    to compare it would be slow. So the first comparison only finds the split offsets, which are in a single and
    in a whole batch. If there are any, a second one also gets the singles that the whole batches give there. A
    compacted batch gives none, so singles cannot be compared with it.

    A series is the batches from a partition's time in one group: either the imported ones, or those published there.
    Those of an import that was never put into service (activated) are not compared, because nobody could read them.
    """
    with closing(Shuffle(tasks)) as shuffle:
        compared = _compare_sent(shuffle, send(shuffle, {}))
    if not compared.split:
        return compared
    with closing(Shuffle(tasks)) as shuffle:
        return _compare_sent(shuffle, send(shuffle, compared.split))


def _compare_sent(shuffle: Shuffle, logs: Sequence[GroupCopies]) -> ComparedCopies:
    """Compare the digests that were sent to `shuffle` from these logs."""
    origins: dict[object, _CopyOrigin] = {}
    for log_number, log in enumerate(logs):
        for series, stored in log.activated().items():
            origin = _CopyOrigin(move=stored.move, tie_breaker=len(origins), series=series)
            origins[log_number, *series] = origin
    total = ComparedCopies()
    for compared in shuffle.reduce(partial(_compare, origins)):
        total.imported_batches += compared.imported_batches
        for (move, series), copies in compared.altered.items():
            total.add_altered(move, series, copies)
        for partition, offsets in compared.split.items():
            for start, stop in offsets:
                total.split.setdefault(partition, RangeSet()).include(start, stop)
    return total


def _compare(origins: Mapping[object, _CopyOrigin], buckets: Iterable[tuple[Key, list[Any]]]) -> ComparedCopies:
    compared = ComparedCopies()
    for (queue, partition, bucket), items in buckets:
        copies = [
            _BatchCopy(origins[source], offset, messages, digest, is_stored)
            for source, offset, messages, digest, is_stored in items
            if source in origins
        ]
        in_larger_batches = union((copy.offset, copy.offset + copy.messages) for copy in copies if copy.messages > 1)
        for copy in copies:
            if copy.messages == 1 and in_larger_batches.overlaps(copy.offset, copy.offset + 1):
                split = compared.split.setdefault((queue, partition), RangeSet())
                split.include(copy.offset, copy.offset + 1)
        # A batch is in every bucket that it reaches, but only the one in which it begins compares it.
        own_offsets = offsets_of(bucket)
        _compare_with_earliest([copy for copy in copies if copy.offset in own_offsets], compared)
    return compared


def _compare_with_earliest(copies: Iterable[_BatchCopy], compared: ComparedCopies) -> None:
    earliest_at: dict[tuple[int, bool], _BatchCopy] = {}
    for copy in sorted(copies):
        # A batch's first single has the same offset as the batch, and must not be compared with it.
        place = copy.offset, copy.messages == 1
        earliest = earliest_at.setdefault(place, copy)
        if earliest is copy:
            continue
        if not copy.is_stored and not earliest.is_stored:  # Their whole batches are compared.
            continue
        series = copy.origin.series
        if series.is_imported:
            compared.imported_batches += 1
        if copy.messages != earliest.messages or copy.digest != earliest.digest:
            altered = AlteredCopies(first_offset=copy.offset, original_group=earliest.origin.series.group, batches=1)
            compared.add_altered(copy.origin.move, series, altered)


class MoveLog(NamedTuple):
    """What consecutive entries of one group store of moves, and what their replay showed."""

    copies: GroupCopies
    replayed: ReplayedMoves


class TakenStep(NamedTuple):
    """A command of a move, and the group whose log has it."""

    group: int
    command: Move


_Steps = dict[int, TakenStep]
"""The steps of one move, by action."""


def check_moves(
    logs: Sequence[MoveLog], compared: ComparedCopies, unknown_ends: Collection[int], catalog: Catalog | None = None
) -> FindingTally:
    """Run all four checks. Without the metadata group's `catalog`, the states at the logs' ends are not checked."""
    switches = {} if catalog is None else switches_of(catalog)
    steps_of = steps_by_move(log.copies for log in logs)
    all_groups = ReplayedMoves()
    for log in logs:
        all_groups.append(log.replayed)
    fenced = all_groups.fenced_before | all_groups.fenced
    ends = {log.copies.group: log.replayed.ends for log in logs}
    findings = [finding for log in logs for finding in _check_log(log.copies, log.replayed)]
    for key in sorted(steps_of.keys() | switches.keys()):
        steps = steps_of.get(key, {})
        disagreements = list(_check_decision(key, steps, unknown_ends))
        # Both checks can find the same fault, which is reported once.
        if catalog is not None and not disagreements and key in switches:
            disagreements += _check_owners(key, switches[key], steps, ends, unknown_ends, catalog=catalog)
        findings += disagreements
        for finding in _check_state(key, steps, fenced.get(key), all_groups.opened.get(key)):
            # The note would blame compaction for a state that is absent because the groups disagree.
            if not (disagreements and finding.is_note):
                findings.append(finding)
    findings += _altered_batches(compared)
    tally = FindingTally(failed=_last_steps(logs, findings))
    tally.extend(findings)
    tally.count(
        NAME,
        len(steps_of),
        states_compared=len(fenced.keys() & all_groups.opened.keys()),
        batches_compared=compared.imported_batches,
    )
    return tally


def _last_steps(logs: Iterable[MoveLog], findings: Iterable[Finding]) -> set[EntryId]:
    """For each violation about a move, the entry of the move's last step in the violation's group.

    A finding names its move only in the prefix of its text. So it is looked up without the rest of its text
    and without its offset. A note equals no such key.
    """
    last_entries: dict[Finding, EntryId] = {}
    for log in logs:
        group = log.copies.group
        for step in log.copies.steps:
            bare = MoveKey.of(step.command).finding(group, "")
            last_entries[bare] = EntryId(group=group, index=step.index)
    failed = set()
    for finding in findings:
        prefix, _, _ = finding.detail.partition(": ")
        bare = finding._replace(offset=None, detail=f"{prefix}: ")
        if bare in last_entries:
            failed.add(last_entries[bare])
    return failed


def steps_by_move(logs: Iterable[GroupCopies]) -> dict[MoveKey, _Steps]:
    """Index the logs' commands by move and action. Of duplicates the first counts, unless a later one has totals."""
    steps_of: dict[MoveKey, _Steps] = {}
    for log in logs:
        for step in log.steps:
            command = step.command
            steps = steps_of.setdefault(MoveKey.of(command), {})
            if command.action not in steps or command.totals:
                steps[command.action] = TakenStep(log.group, command)
    return steps_of


def _check_log(log: GroupCopies, replayed: ReplayedMoves) -> list[Finding]:
    """Check that the imports into one log have brought all that was needed (check 2)."""
    findings = []
    for key in replayed.unaccepted:
        text = f"the copy was activated, but {replayed.refusals.get(key, 'it is incomplete')}"
        findings.append(key.finding(log.group, text))
    if replayed.problem:
        detail = f"the log cannot be replayed: {replayed.problem}"
        return [*findings, Finding.about(NAME, None, log.group, detail)]
    # If the log lacks the beginning of an import, it may rightly lack some of its batches.
    begun = {MoveKey.of(step.command) for step in log.steps if step.command.action == BEGIN}
    for needs in replayed.needs:
        if needs.key in begun:
            findings += _check_stored(log, needs)
    reported = {(finding.queue, finding.partition) for finding in findings}
    for needs in replayed.final_needs:
        if (needs.key.queue, needs.key.partition) not in reported:
            findings += _check_stored(log, needs)
    return findings


def _check_stored(log: GroupCopies, needs: NeededOffsets) -> Iterator[Finding]:
    """Report needed messages that the log lacks. A compacted batch counts, because the audit `released` checks it."""
    key = needs.key
    if not log.covers(key.queue, key.partition):
        return
    absent = needs.offsets
    for is_imported in (True, False):
        stored = log.series.get(needs.series(log.group, is_imported=is_imported))
        if stored is not None:
            for present in (stored.whole, stored.compacted):  # With and without their bodies.
                absent = [part for start, stop in absent for part in present.missing(start, stop)]
    if absent:
        first_offset, _ = absent[0]
        count = sum(stop - start for start, stop in absent)
        text = f"{count} messages, the first here, are still needed but are not in the group's log"
        yield key.finding(log.group, text, first_offset)


def _check_state(
    key: MoveKey, steps: _Steps, before: DescribedState | None, after: DescribedState | None
) -> Iterator[Finding]:
    """Compare the fenced state with the one that was put into service (check 1)."""
    if before is not None and after is not None:
        for name in before.aspects | after.aspects:
            old = before.aspects.get(name)
            new = after.aspects.get(name)
            if old != new:
                first = state_difference(old, new)
                yield key.finding(after.group, f"{name} {first.text}", first.offset)
        return
    activation = steps.get(ACTIVATE)
    if activation is None or activation.command.is_external:  # External: between clusters.
        return
    sent_totals = 0  # Totals of 0 are unknown.
    if before is not None and before.totals:
        sent_totals = before.totals
    elif DEPART in steps:
        sent_totals = steps[DEPART].command.totals
    arrived_totals = after.totals if after is not None and after.totals else activation.command.totals
    if not sent_totals or not arrived_totals:
        text = "the states were not compared, because part of the history is no longer held"
        yield key.finding(activation.group, text)._replace(is_note=True)
    elif sent_totals != arrived_totals:
        text = "the partition arrived with other totals than it left with"
        yield key.finding(activation.group, text)


def _check_decision(key: MoveKey, steps: _Steps, unknown_ends: Collection[int]) -> Iterator[Finding]:
    """Check by the commands in the logs that the partition is in exactly one group (check 4)."""
    if ACTIVATE in steps and UNFENCE in steps:
        text = f"the partition is in service here and in group {steps[UNFENCE].group}"
        yield key.finding(steps[ACTIVATE].group, text)
    target_step = steps.get(ABORT, steps.get(BEGIN))
    if target_step is None:
        return
    target = target_step.group
    may_still_activate = ABORT not in steps and target in unknown_ends
    if DEPART in steps and ACTIVATE not in steps and not may_still_activate:
        text = f"the partition has left this group, but group {target} has not activated it"
        yield key.finding(steps[DEPART].group, text)


def _check_owners(
    key: MoveKey,
    move: PastMove,
    steps: _Steps,
    ends: Mapping[int, Mapping[MoveKey, move_replay.End]],
    unknown_ends: Collection[int],
    *,
    catalog: Catalog,
) -> Iterator[Finding]:
    """Make check 4 by the states at the ends of the logs, which still tell after a truncation."""
    own_ends = {group: by_move[key] for group, by_move in ends.items() if key in by_move}
    for group, text in move_replay.check_owner(
        move, own_ends, unknown_ends, has_departed=DEPART in steps, was_activated=ACTIVATE in steps
    ):
        if move_replay.may_have_lost_entries(catalog, move):
            note = f"{text}; a group was abandoned or recovered by force"
            yield key.finding(group, note)._replace(is_note=True)
        else:
            yield key.finding(group, text)


def _altered_batches(compared: ComparedCopies) -> Iterator[Finding]:
    for (move, series), altered in sorted(compared.altered.items()):
        key = MoveKey(move=move, queue=series.queue, partition=series.partition)
        text = f"{altered.batches} batches, the first here, differ from those in group {altered.original_group}"
        yield key.finding(series.group, text, altered.first_offset)


@dataclass
class MoveSummary:
    """The moves in an interval. A log archive saves it under these field names."""

    group: int
    replayed: ReplayedMoves = field(default_factory=ReplayedMoves)
    steps: list[MoveStep] = field(default_factory=list)
    imported: dict[CopySeries, list[tuple[int, int]]] = field(default_factory=dict)
    """The ranges [start, stop) of the imported offsets."""

    def add(self, entry: Entry, batches: Iterable[DecodedBatch]) -> None:
        if self.group == METADATA_GROUP:
            return
        with suppress(RaftqError):  # `integrity` or the replay reports it.
            self.steps += (step for step in steps_in(entry) if step.command.action in _DECISIVE)
        for batch in batches:
            if batch.stamp.is_imported:
                self._add_imported(batch.stamp)

    def _add_imported(self, stamp: Stamp) -> None:
        """Add a batch's offsets, which its stamp gives, to its series: the batches of one import."""
        ranges = self.imported.setdefault(CopySeries.of(self.group, stamp), [])
        stop = stamp.base_offset + stamp.count
        if ranges:
            last_start, last_stop = ranges[-1]
            if last_stop == stamp.base_offset:
                ranges[-1] = last_start, stop
                return
        ranges.append((stamp.base_offset, stop))

    def plain(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def from_plain(cls, data: bytes) -> "MoveSummary":
        return msgspec.msgpack.decode(data, type=cls)


class _IntervalOffsets(NamedTuple):
    group: int
    entries: _Entries
    packed_offsets: bytes
    """A queue, a partition, a start and a stop for each span of offsets that it stores. The driver holds
    these for every interval, so they are packed."""


class MoveJoin:
    """Takes the summaries of all intervals, in the order of group and index, and then checks the moves.

    An archive's logs come in intervals (ranges of entries), each of which is summarized alone. A saved summary has
    the commands (steps) of its interval's moves, and the offsets that they imported. It has no digests of batches,
    because it cannot know which of them a later move will copy. So `MoveJoin`, which combines the summaries,
    reads those intervals again that have a copied batch, whether the original or the copy.

    Each group is archived by itself, so any log may go on after its last interval, as in a running cluster.
    A step that is absent at the end of a log is therefore no violation.
    """

    def __init__(self) -> None:
        self._logs: list[MoveLog] = []
        """Each gap begins a new one, so that an import is checked only where all of it is known."""
        self._intervals: list[_IntervalOffsets] = []

    def append(self, entries: _Entries, spans: Spans, later: MoveSummary, *, follows: bool) -> None:
        """Add an interval. `follows` says that it begins where the previous one ended."""
        if not follows:
            self._logs.append(MoveLog(_no_copies(later.group), ReplayedMoves()))
        log = self._logs[-1]
        log.copies.steps.extend(later.steps)
        log.replayed.append(later.replayed)
        for series, ranges in later.imported.items():
            stored = log.copies.series.setdefault(series, StoredSeries(move=0, indexes=range(0)))
            for start, stop in ranges:
                stored.whole.include(start, stop)
        offsets = [(key.queue, key.partition, span.start, span.stop) for key, span in spans.items()]
        self._intervals.append(_IntervalOffsets(later.group, entries, msgspec.msgpack.encode(offsets)))

    def check(self, tasks: TaskRunner) -> FindingTally:
        compared = compare_copies(self._send_copies, tasks)
        groups = {log.copies.group for log in self._logs}
        return check_moves(self._logs, compared, unknown_ends=groups)

    def _send_copies(self, shuffle: Shuffle, split: SplitOffsets) -> list[GroupCopies]:
        steps_by_group = defaultdict[int, list[MoveStep]](list)
        for log in self._logs:
            steps_by_group[log.copies.group] += log.copies.steps
        copied = self._copied_offsets()
        work: list[Callable[[ShuffleOutput], GroupCopies]] = []
        for interval in self._intervals:
            wanted = _stored_in(interval, copied)
            if wanted:
                work.append(partial(_send_copied, interval, wanted, split, len(work)))
        # Whether an import was activated may show only in a later interval, so each gets all steps.
        return [part._replace(steps=steps_by_group[part.group]) for part in shuffle.stream(work)]

    def _copied_offsets(self) -> _Offsets:
        """The offsets that moves within this cluster have copied."""
        steps = steps_by_move(log.copies for log in self._logs)
        copied: _Offsets = {}
        for log in self._logs:
            for needs in log.replayed.needs:  # What each partition needed when it was activated.
                key = needs.key
                # The originals of an import from another cluster are not here.
                if any(step.command.is_external for step in steps.get(key, {}).values()):
                    continue
                stored = log.copies.series.get(needs.series(log.copies.group, is_imported=True))
                # If the import lies in a gap or before the archive, what it needed stands in for it.
                for start, stop in needs.offsets if stored is None else stored.whole:
                    copied.setdefault((key.queue, key.partition), RangeSet()).include(start, stop)
        return copied


def _no_copies(group: int) -> GroupCopies:
    return GroupCopies(group=group, series={}, steps=[], moved=None)


def _stored_in(interval: _IntervalOffsets, copied: _Offsets) -> _Offsets:
    """The items of `copied` of which the interval stores some offsets."""
    wanted: _Offsets = {}
    for queue, partition, start, stop in msgspec.msgpack.decode(interval.packed_offsets):
        offsets = copied.get((queue, partition))
        if offsets and offsets.overlaps(start, stop):
            wanted[queue, partition] = offsets
    return wanted


def _send_copied(
    interval: _IntervalOffsets, wanted: _Offsets, split: SplitOffsets, log_number: int, output: ShuffleOutput
) -> GroupCopies:
    """Send the digests of an interval's batches at the `wanted` offsets, and return their series."""

    def is_wanted(stamp: Stamp) -> bool:
        offsets = wanted.get((stamp.queue, stamp.partition))
        stop = stamp.base_offset + stamp.count
        return offsets is not None and offsets.overlaps(stamp.base_offset, stop)

    copies = _no_copies(interval.group)
    for entry in interval.entries():
        with suppress(RaftqError):  # `integrity` reports it.
            batches = [
                (stamp, body, is_compacted) for stamp, body, is_compacted in entry_publishes(entry) if is_wanted(stamp)
            ]
            if batches:
                note(copies, entry.index, entry, batches)
                send_digests(log_number, interval.group, batches, split, output)
    return copies
