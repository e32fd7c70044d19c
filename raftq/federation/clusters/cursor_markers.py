"""Writes and reads markers: cursors in whose names a part records facts about its federated queue.

Cursors serve for that because they are no part of the configuration.

From *slot markers*, a lost registry record can be rebuilt. Keys hash to slots that are assigned to parts. Each part
records its own slots, the number of slots and the `prefer` option. Backups, standbys and moves copy cursors too. So a
marker's name ends with a hash that matches only the part that it was written for.

A *subscription marker* records that all parts have a subscription, so that `subscribe` can succeed while one of them is
down.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, cast

from xxhash import xxh3_64_hexdigest

from raftq.base.placement.federation_layout import (
    MAX_CLUSTERS,
    Layout,
    Preference,
    note_cursors,
    note_seal,
    subscription_note_prefix,
)
from raftq.base.reserved_names import LAYOUT_CURSOR_PREFIX
from raftq.base.security.permissions import names_subscription
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.transport.routing import fetch_pages
from raftq.errors import AccessDenied, RaftqError
from raftq.federation.member_client import MemberClient

_NOTE: Final = re.compile(
    LAYOUT_CURSOR_PREFIX + r"([0-9]{1,3}|none)-of-([1-9][0-9]{0,2})-(order|availability)-([0-9a-f]{16})"
)

_CURSORS_MAX: Final = 120
"""A part with this many cursors gets no more markers, so that the remaining ones are left to its readers."""


class SlotMarker(NamedTuple):
    """One marker, parsed: the part has `slot`, of `slots` in all.

    `slot` is None for a part without one, such as a part that only takes its cluster's dead letters.
    """

    slot: int | None
    slots: int
    prefer: Preference


async def write_notes(home: str, member: MemberClient, name: str, layout: Layout, *, is_new: bool) -> None:
    """Bring the markers of the member's part up to date. `home` is the id of the home cluster."""
    wanted = set(note_cursors(home, member.record, layout))
    try:
        present = set(filter(_NOTE.fullmatch, await member.cursors(name)))
    except AccessDenied:
        if not is_new:
            raise
        present = set()
    for cursor in sorted(wanted - present):
        await member.call(ops.COMMIT_CURSOR(name=name, cursor=cursor, partition=0, offset=0))
    for cursor in sorted(present - wanted):
        await member.call(ops.DROP_CURSOR(name=name, cursor=cursor))


def read_notes(home: str, member: MemberClient, part: int, cursors: Iterable[str]) -> list[SlotMarker]:
    """Return the markers among a queue's cursors that were written for this very queue."""
    return _parsed_notes(cursors, seal=note_seal(home, member.record, part))


def _parsed_notes(cursors: Iterable[str], *, seal: str | None) -> list[SlotMarker]:
    """Return the markers with this `seal`, or with any if it is None."""
    notes = (
        SlotMarker(None if each[1] == "none" else int(each[1]), int(each[2]), cast("Preference", each[3]))
        for each in map(_NOTE.fullmatch, sorted(cursors))
        if each and seal in (None, each[4])
    )
    return [note for note in notes if (note.slot or 0) < note.slots <= MAX_CLUSTERS]


async def adopted_slots(members: Sequence[MemberClient], name: str) -> tuple[str, ...] | None:
    """Return the slots that these members' queues had as parts, or None unless their markers give each slot once.

    With any other slots, a key's new messages would overtake those in its old part, and miss its dedup ids.
    The seal does not matter here: the home cluster may be a new one, and a restored part has the keys of its original.
    """
    try:
        listed = await together(member.cursors(name) for member in members)
    except AccessDenied:  # A user who may only manage the queue cannot list its cursors.
        return None
    notes = [_parsed_notes(cursors, seal=None) for cursors in listed]
    counts = {note.slots for some in notes for note in some}
    if not all(notes) or len(counts) > 1:
        return None
    claims = sorted(
        (note.slot, member.name)
        for member, some in zip(members, notes, strict=True)
        for note in some
        if note.slot is not None
    )
    if [slot for slot, _ in claims] != list(range(counts.pop())):
        return None
    return tuple(cluster for _, cluster in claims)


def are_complete(notes: Sequence[SlotMarker]) -> bool:
    """Whether these markers of a queue's parts account for all its slots."""
    return bool(notes) and {note.slot for note in notes} >= set(range(notes[0].slots))


def is_part_of_split_queue(cursors: Iterable[str]) -> bool:
    """Whether a queue's cursors show that it had sibling parts, under this home cluster or an earlier one."""
    notes = _parsed_notes(cursors, seal=None)
    return bool(notes) and not are_complete(notes)


def noted_layout(parts: Mapping[str, int], notes: Mapping[str, Sequence[SlotMarker]]) -> Layout:
    """Rebuild the layout of these parts from their markers, given by cluster.

    A slot that no marker claims, such as a lost part's, goes to a part without markers, or else to any.
    """
    found = [(cluster, note) for cluster in sorted(parts) for note in notes[cluster]]
    if not found:
        return Layout(dict(parts), tuple(sorted(parts)))
    _, count, prefer = found[0][1]
    owners = {note.slot: cluster for cluster, note in found}
    others = [each for each in sorted(parts) if not notes[each]] or sorted(parts)
    slots = tuple(owners.get(at, others[at % len(others)]) for at in range(count))
    return Layout(dict(parts), slots, prefer)


class SubscriptionMarker:
    """The marker cursor of one subscription.

    The marker is a cursor in each part. It is written after the last part has got the subscription, and dropped
    in all parts before any of them gets or loses it. So one marker proves that no change was interrupted. Its
    name depends on the queue's parts, so it proves nothing about a part that is added later, or about a restored
    copy.
    """

    def __init__(self, queue: str, subscription: str, layout: Layout) -> None:
        self._queue = queue
        self._subscription = subscription
        self._prefix = subscription_note_prefix(subscription)
        parts = ",".join(f"{cluster}={part}" for cluster, part in sorted(layout.parts.items()))
        self._cursor = self._prefix + xxh3_64_hexdigest(parts.encode())

    async def is_in_any(self, members: Sequence[MemberClient]) -> bool:
        """Whether any of these parts has the marker. A part that does not respond counts as one without it."""
        for member in members:
            with suppress(RaftqError):
                scope = await member.run(self._scope(member))
                if self._cursor in await member.run(self._cursors(member, scope)):
                    return True
        return False

    async def write(self, members: Sequence[MemberClient]) -> None:
        """Write the marker to all parts. A failure is ignored: without it, `subscribe` only needs every part."""

        async def write_in(member: MemberClient) -> None:
            scope = await self._scope(member)
            cursors = await self._cursors(member, scope)
            notes = self._notes_among(cursors)
            if self._cursor not in notes and len(cursors) < _CURSORS_MAX:
                await member.call(
                    ops.COMMIT_CURSOR(name=self._queue, cursor=self._cursor, partition=0, offset=0, **scope)
                )
            for outdated in sorted(notes - {self._cursor}):
                await member.call(ops.DROP_CURSOR(name=self._queue, cursor=outdated, **scope))

        for each in members:
            with suppress(RaftqError):
                await each.run(write_in(each))

    async def drop(self, members: Sequence[MemberClient]) -> None:
        """Drop the marker, and its outdated versions, from all parts. Raises: RaftqError."""

        async def drop_in(member: MemberClient) -> None:
            scope = await self._scope(member)
            try:
                notes = self._notes_among(await self._cursors(member, scope))
            except AccessDenied:  # A user who may only manage the queue cannot list its cursors.
                notes = {self._cursor}
            for cursor in sorted(notes):
                await member.call(ops.DROP_CURSOR(name=self._queue, cursor=cursor, **scope))

        await together(map(drop_in, members))

    async def _scope(self, member: MemberClient) -> ops.OfNotes:
        """The field that a grant on a subscription needs. A cluster without such grants may not know it."""
        user = await member.whoami()
        if any(names_subscription(each.queues) for each in user.grants):
            return {"notes_of": self._subscription}
        return {}

    async def _cursors(self, member: MemberClient, scope: ops.OfNotes) -> set[str]:
        pages = await fetch_pages(member.call, ops.CURSORS(name=self._queue, **scope))
        return {name for page in pages for name in page["cursors"]}

    def _notes_among(self, cursors: Iterable[str]) -> set[str]:
        """Return this marker, and the outdated ones that were written when the queue had other parts."""
        return {name for name in cursors if name.startswith(self._prefix)}
