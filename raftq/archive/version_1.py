"""Reads an archive of format 1, which has a head, a catalog and a file for each closed interval.

The result is one draft. An archiver records it as the first link of the chain, and leaves the files in place.
"""

import re
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftq.archive import format as formats
from raftq.archive.damage import Damage
from raftq.archive.format import (
    HEAD,
    Began,
    Cataloged,
    File,
    Interval,
    Listing,
    Origin,
    Pruned,
    Record,
    Step,
)
from raftq.archive.repository import VERSION_1_CATALOG, read_file
from raftq.backup.store import Store
from raftq.errors import Corrupted
from raftq.ids import GroupId, Micros, QueueId
from raftq.limits import MIB
from raftq.metadata.history import KnownQueue
from raftq.metadata.records import Group

BARRIER: Final = "locks/archiver-must-be-0.6-or-newer"
_CLOSED: Final = re.compile(r"(\d{8,})\.interval")
_ENTRIES: Final = re.compile(r"(\d{8,})-[0-9a-f]{32}\.entries")
_REPLACED_BYTES: Final = MIB
"""A running archiver replaces a group's last file of entries with a longer one while it is below this size."""


class _GroupHead(Struct):
    first: int
    until: Micros
    current: Interval


class _Head(Struct):
    clusters: tuple[str, ...]
    founders: tuple[tuple[str, int], ...]
    created_at: int = 0
    groups: dict[GroupId, _GroupHead] = {}
    followed: tuple[GroupId, ...] = ()
    pending: dict[GroupId, Micros] = {}
    listed_at: Micros = Micros(0)
    salt: bytes = b""
    key_check: bytes = b""


class _Catalog(Struct):
    groups: dict[int, Group]
    queues: dict[QueueId, KnownQueue]


def _head(store: Store) -> _Head:
    return formats.decode(HEAD, read_file(store, HEAD), _Head)


def read(store: Store, damage: list[Damage], *, holds_last_files: bool) -> Record:
    """With `holds_last_files`, the files that a running archiver may replace are read at once.

    Raises: Corrupted if the head cannot be read.
    """
    head = _head_with_last_files(store) if holds_last_files else _head(store)
    steps: list[Step] = []
    untils, unnamed = {}, []
    for group, saved in sorted(head.groups.items()):
        intervals = _intervals(store, group, saved, damage)
        steps += map(Began, intervals)
        if later := _entries_after(store, intervals[-1]):
            unnamed.append(later)
        untils[group] = max(saved.until, intervals[-1].end.log_time)
    # A running archiver explains such files only if it has replaced the head since it was read.
    if unnamed and _head(store).listed_at == head.listed_at:
        damage += (Damage(f"{HEAD} is older than {name}", is_missing=True) for name in unnamed)
    steps.append(Pruned(_firsts(head)))
    try:
        catalog = formats.decode(VERSION_1_CATALOG, read_file(store, VERSION_1_CATALOG), _Catalog)
        steps.append(Cataloged(catalog.groups, catalog.queues))
    except Corrupted as error:
        damage.append(Damage.of(error))
    origin = Origin(
        clusters=head.clusters,
        owner=head.clusters[-1] if head.clusters else "",
        founders=head.founders,
        created_at=head.created_at,
        salt=head.salt,
        key_check=head.key_check,
        was_version_1=True,
    )
    return Record(
        number=1,
        previous="",
        origin=origin,
        written_at=head.listed_at,
        writer="",
        listing=Listing(head.listed_at, head.followed, head.pending),
        untils=untils,
        steps=tuple(steps),
    )


def pruned_now(store: Store) -> dict[GroupId, int]:
    """The oldest interval of each group, as a running archiver has pruned them. Raises: Corrupted."""
    return _firsts(_head(store))


def bar_old_archivers(store: Store) -> None:
    """The archiver of format 1 deletes the files that its head does not name, so it must never run again.

    A lock that never expires stops it, whichever head and catalog are put back.
    """
    store.create(BARRIER, b"%d" % 2**62)


def retire_catalog(store: Store) -> None:
    """With an old head put back, the audit of format 1 would pass a part of the archive. This stops it."""
    store.write(VERSION_1_CATALOG, formats.encode({}))


def _firsts(head: _Head) -> dict[GroupId, int]:
    return {group: saved.first for group, saved in head.groups.items() if saved.first > 1}


def _head_with_last_files(store: Store) -> _Head:
    while True:
        stored = read_file(store, HEAD)
        head = formats.decode(HEAD, stored, _Head)
        are_held = [_hold_last_file(store, saved) for saved in head.groups.values()]
        if all(are_held) or read_file(store, HEAD) == stored:
            return head


def _hold_last_file(store: Store, saved: _GroupHead) -> bool:
    """Returns False if the file cannot be read."""
    chunks = saved.current.chunks
    if not chunks or chunks[-1].size >= _REPLACED_BYTES:
        return True
    last = chunks[-1]
    try:
        held = replace(last, inline=read_file(store, last.name, last.digest))
    except Corrupted:
        return False
    saved.current = replace(saved.current, chunks=(*chunks[:-1], held))
    return True


def _intervals(
    store: Store, group: GroupId, saved: _GroupHead, damage: list[Damage]
) -> list[Interval]:
    """Closed intervals count even if the head is older than they are, or it would hide them."""
    matches = map(_CLOSED.fullmatch, store.names(formats.folder(group)))
    beyond_head = [int(m[1]) for m in matches if m and int(m[1]) >= saved.current.number]
    found = {saved.current.number: saved.current}
    errors: dict[int, Corrupted] = {}
    for number in (*range(saved.first, saved.current.number), *beyond_head):
        try:
            closed = _closed(store, group, number)
        except Corrupted as error:
            errors[number] = error
        else:
            # After a kill, the head can have a longer version of an interval that was already closed.
            if number not in found or closed.end.index >= found[number].end.index:
                found[number] = closed
    intervals = [interval for _, interval in sorted(found.items())]
    for number, failure in errors.items():
        later = (each.since for each in intervals if each.number > number)
        damage.append(Damage.of(failure, until=next(later, None)))
    return intervals


def _entries_after(store: Store, last: Interval) -> str | None:
    """A file of entries in an interval that the head does not know, and that has no record of its own."""
    folder = formats.folder(last.group)
    matches = map(_ENTRIES.fullmatch, store.names(folder))
    return next((f"{folder}/{m[0]}" for m in matches if m and int(m[1]) > last.number), None)


def _closed(store: Store, group: GroupId, number: int) -> Interval:
    name = f"{formats.folder(group)}/{number:08}.interval"
    data = read_file(store, name)
    interval = formats.decode(name, data, Interval)
    if interval.group != group or interval.number != number:
        raise Corrupted(f"{name} describes another interval")
    return replace(interval, offsets_file=File(name, len(data), formats.digest_of(data)))
