"""Runs the audit `moves`: checks that every partition that moved between Raft groups arrived unchanged.

A move takes a partition from its source group to a target group. These are its decisive commands, or steps:

    source             FENCE .......................... DEPART      or UNFENCE, if the move is cancelled
    target    BEGIN .. (imports the batches) .. ACTIVATE            or ABORT

`move_replay` records each move's states during the replays, and four things are checked:

1. The state that the target activates, or that the source unfences, is the state that FENCE froze.
   If a log no longer replays that far back, the totals (a digest of counts) in DEPART and ACTIVATE are compared.
2. Every message that the partition needs is in the target's log: on arrival, and at the end.
3. An imported batch has the bytes of its original. `copied_batches` compares them.
4. The two groups did not follow different decisions, and neither log ends before its part in a switch, which is
   the metadata group's decision that the partition now belongs to the target.

A group has an unknown end if it may have entries that the audit has not read, as when a node is running.
A command that such a group lacks may be among those, so its absence is no violation.

A move between clusters has one side here, so only check 2 applies to it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.broker.metadata.records import PastMove
from raftq.broker.queue.commands.move import ABORT, ACTIVATE, BEGIN, DEPART, UNFENCE, Move
from raftq.past.catalog import Catalog
from raftq.spark.audits import move_replay, owners
from raftq.spark.audits.copied_batches import ComparedCopies
from raftq.spark.audits.move_replay import MoveKey, NeededOffsets, ReplayedMoves, switches_of
from raftq.spark.audits.move_states import DescribedState, difference
from raftq.spark.audits.tally import EntryId, FindingTally
from raftq.spark.logs.copies import GroupCopies
from raftq.spark.report import Finding

NAME: Final = move_replay.NAME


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
                first = difference(old, new)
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
    ends: Mapping[int, Mapping[MoveKey, owners.End]],
    unknown_ends: Collection[int],
    *,
    catalog: Catalog,
) -> Iterator[Finding]:
    """Make check 4 by the states at the ends of the logs, which still tell after a truncation."""
    own_ends = {group: by_move[key] for group, by_move in ends.items() if key in by_move}
    for group, text in owners.check(
        move, own_ends, unknown_ends, has_departed=DEPART in steps, was_activated=ACTIVATE in steps
    ):
        if owners.may_have_lost_entries(catalog, move):
            note = f"{text}; a group was abandoned or recovered by force"
            yield key.finding(group, note)._replace(is_note=True)
        else:
            yield key.finding(group, text)


def _altered_batches(compared: ComparedCopies) -> Iterator[Finding]:
    for (move, series), altered in sorted(compared.altered.items()):
        key = MoveKey(move=move, queue=series.queue, partition=series.partition)
        text = f"{altered.batches} batches, the first here, differ from those in group {altered.original_group}"
        yield key.finding(series.group, text, altered.first_offset)
