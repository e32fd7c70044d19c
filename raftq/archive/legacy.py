"""Reads a log archive of format 1, which has no hash chain of records.

    archive/head      each group's open interval, replaced at every commit
    archive/catalog   the groups and the queues
    log-G/N.interval  the description of a closed interval

An interval is a group's snapshot and the log entries after it. The result has the form of a draft (an
unrecorded list of changes in format 2) that leads from nothing to these contents. Readers use it like any
other. An archiver stores it as the first record of a chain, and leaves the files in place.

The head may be an old copy that was put back. So closed intervals beyond it count too, and a file of entries
beyond all of those is reported as damage.
"""

import re
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftq.archive import record_format as formats
from raftq.archive.record_format import (
    HEAD,
    ArchivedInterval,
    ArchiveFile,
    ArchiveOrigin,
    ArchiveRecord,
    ArchiveStep,
    CatalogUpdated,
    GroupListing,
    IntervalBegun,
    IntervalsPruned,
)
from raftq.archive.repository import VERSION_1_CATALOG, RecordDamage, read_file
from raftq.base.ids import GroupId, Micros, QueueId
from raftq.broker.metadata.queue_history import KnownQueue
from raftq.broker.metadata.table_rows import Group
from raftq.copies.backup.store import Store
from raftq.errors import Corrupted

LEFTOVERS: Final = (VERSION_1_CATALOG, "locks/archiver-must-be-0.6-or-newer")
"""Files that no record names, and that an archive which began in format 1 may have."""
_CLOSED: Final = re.compile(r"(?P<number>\d{8,})\.interval")
_ENTRIES: Final = re.compile(r"(?P<number>\d{8,})-[0-9a-f]{32}\.entries")


class _GroupHead(Struct):
    first: int
    """The intervals with lower numbers are pruned."""
    until: Micros  # The log time up to which the group is archived.
    current: ArchivedInterval


class _Head(Struct):
    clusters: tuple[str, ...]  # The cluster's ids; a forced recovery or a relocation adds one.
    founders: tuple[tuple[str, int], ...]  # The initial members, with their incarnations.
    created_at: int = 0
    groups: dict[GroupId, _GroupHead] = {}
    followed: tuple[GroupId, ...] = ()  # The groups that are being copied.
    pending: dict[GroupId, Micros] = {}  # Groups not archived yet: when each did not exist.
    listed_at: Micros = Micros(0)  # When the archiver last listed the groups.
    salt: bytes = b""
    key_check: bytes = b""


class _Catalog(Struct):
    groups: dict[int, Group]
    queues: dict[QueueId, KnownQueue]


def read_version_1(store: Store, damage: list[RecordDamage]) -> ArchiveRecord:
    """Return the archive as one draft, and add to `damage` whatever cannot be read.

    Raises: Corrupted if the head cannot be read.
    """
    head = formats.decode(HEAD, read_file(store, HEAD), _Head)
    steps: list[ArchiveStep] = []
    untils = {}
    for group, group_head in sorted(head.groups.items()):
        intervals = _intervals(store, group, group_head, damage)
        steps += map(IntervalBegun, intervals)
        if (name := _file_of_later_interval(store, intervals[-1])) is not None:
            damage.append(RecordDamage(f"{HEAD} is older than {name}", is_missing=True))
        untils[group] = max(group_head.until, intervals[-1].end.log_time)
    steps.append(IntervalsPruned(_firsts(head)))
    try:
        catalog = formats.decode(VERSION_1_CATALOG, read_file(store, VERSION_1_CATALOG), _Catalog)
        steps.append(CatalogUpdated(groups=catalog.groups, queues=catalog.queues))
    except Corrupted as error:
        damage.append(RecordDamage.of(error))
    origin = ArchiveOrigin(
        clusters=head.clusters,
        owner=head.clusters[-1] if head.clusters else "",
        founders=head.founders,
        created_at=head.created_at,
        salt=head.salt,
        key_check=head.key_check,
    )
    return ArchiveRecord(
        number=1,
        previous="",
        origin=origin,
        written_at=head.listed_at,
        writer="",
        listing=GroupListing(listed_at=head.listed_at, followed=head.followed, absent_at=head.pending),
        untils=untils,
        steps=tuple(steps),
    )


def _firsts(head: _Head) -> dict[GroupId, int]:
    return {group: group_head.first for group, group_head in head.groups.items() if group_head.first > 1}


def _intervals(
    store: Store, group: GroupId, group_head: _GroupHead, damage: list[RecordDamage]
) -> list[ArchivedInterval]:
    """The group's readable intervals, in order, including closed ones that the head does not know."""
    current = group_head.current
    matches = map(_CLOSED.fullmatch, store.names(formats.folder(group)))
    listed_numbers = [int(match["number"]) for match in matches if match]
    beyond_head = [number for number in listed_numbers if number >= current.number]
    by_number = {current.number: current}
    errors: dict[int, Corrupted] = {}
    for number in (*range(group_head.first, current.number), *beyond_head):
        try:
            closed = _closed_interval(store, group, number)
        except Corrupted as error:
            errors[number] = error
        else:
            # After a kill, the head can have a longer version of an interval that was already closed.
            if number not in by_number or closed.end.index >= by_number[number].end.index:
                by_number[number] = closed
    intervals = [by_number[number] for number in sorted(by_number)]
    for number, failure in errors.items():
        later_starts = (interval.since for interval in intervals if interval.number > number)
        damage.append(RecordDamage.of(failure, until=next(later_starts, None)))
    return intervals


def _file_of_later_interval(store: Store, last: ArchivedInterval) -> str | None:
    """The name of a file of entries that belongs to an interval after `last`, if there is one."""
    folder = formats.folder(last.group)
    for name in store.names(folder):
        match = _ENTRIES.fullmatch(name)
        if match is not None and int(match["number"]) > last.number:
            return f"{folder}/{name}"
    return None


def _closed_interval(store: Store, group: GroupId, number: int) -> ArchivedInterval:
    name = f"{formats.folder(group)}/{number:08}.interval"
    data = read_file(store, name)
    interval = formats.decode(name, data, ArchivedInterval)
    if interval.group != group or interval.number != number:
        raise Corrupted(f"{name} describes another interval")
    # The description also has the interval's offsets, so it serves as the file of offsets of format 2.
    offsets_file = ArchiveFile(name=name, size=len(data), digest=formats.digest_of(data))
    return replace(interval, offsets_file=offsets_file)
