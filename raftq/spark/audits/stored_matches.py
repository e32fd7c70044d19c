"""Completes the audit `balance` for the filtered subscriptions that have started or sought before "latest".

It reads a group's entries a second time, and only if the books have such verdicts
(`raftq.past.accounting.stored_matches`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from raftq.base.batch import Batch, Buffer, Stamp
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import Entry
from raftq.past.accounting.step import BALANCE
from raftq.past.accounting.stored_matches import Verdicts
from raftq.spark.audits.accounts import finding_of
from raftq.spark.audits.tally import FindingTally
from raftq.spark.logs.rows import entry_publishes
from raftq.spark.report import Finding
from raftq.spark.tasks import TaskRunner

ReadEntries = Callable[[], Iterable[Entry]]


def check_log(
    group: int, verdicts: Sequence[Verdicts], parts: Iterable[ReadEntries], tasks: TaskRunner
) -> FindingTally:
    """Compare the verdicts with the batches in these parts of the group's log."""
    tally = FindingTally()
    if not verdicts:
        return tally
    unchecked = sum(each.messages for each in verdicts)
    for found, checked in tasks.run([partial(_check_part, group, verdicts, read) for read in parts]):
        tally.merge(found)
        unchecked -= checked
    if unchecked > 0:
        detail = f"{unchecked} stored messages were not matched against a filter again; the log no longer has them"
        tally.add(Finding.about(BALANCE, None, group, detail, is_note=True))
    return tally


def _check_part(group: int, verdicts: Sequence[Verdicts], read: ReadEntries) -> tuple[FindingTally, int]:
    return check_batches(group, verdicts, _batches_in(read))


def _batches_in(read: ReadEntries) -> Iterator[tuple[Stamp, Buffer]]:
    with suppress(Corrupted):  # The audit `integrity` reports damage.
        for entry in read():
            yield from ((stamp, data) for stamp, data, is_compacted in entry_publishes(entry) if not is_compacted)


def check_batches(
    group: int, verdicts: Sequence[Verdicts], batches: Iterable[tuple[Stamp, Buffer]]
) -> tuple[FindingTally, int]:
    """Return the wrong verdicts on these batches, and how many were checked."""
    by_place: dict[tuple[int, int, int], list[Verdicts]] = {}
    for each in verdicts:
        by_place.setdefault((each.queue, each.partition, each.arrival), []).append(each)
    tally = FindingTally()
    checked = 0
    for stamp, data in batches:
        base = stamp.base_offset
        for each in by_place.get((stamp.queue, stamp.partition, stamp.arrival), ()):
            if messages := each.concerns(base, base + stamp.count):
                with suppress(RaftqError):
                    tally.extend(finding_of(group, violation) for violation in each.violations(base, Batch(data)))
                    checked += messages
    return tally, checked
