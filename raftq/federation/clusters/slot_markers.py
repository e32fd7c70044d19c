"""Writes and reads the markers from which a federated queue's lost registry record can be rebuilt.

A federated queue has one part, an ordinary queue, on each of its clusters, and keys hash to slots that are
assigned to parts. Each part records its own slots, the number of slots and the `prefer` option in the names
of cursors, because cursors are no part of the configuration.

Backups, standbys and moves copy cursors too. So a marker's name ends with a hash that matches only the part
that it was written for.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, cast

from raftq.base.placement.federation import MAX_CLUSTERS, Layout, Preference, note_cursors, note_seal
from raftq.base.reserved_names import LAYOUT_CURSOR_PREFIX
from raftq.base.wire import operations as ops
from raftq.errors import AccessDenied
from raftq.federation.member import MemberClient

_NOTE: Final = re.compile(
    LAYOUT_CURSOR_PREFIX + r"([0-9]{1,3}|none)-of-([1-9][0-9]{0,2})-(order|availability)-([0-9a-f]{16})"
)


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
    seal = note_seal(home, member.record, part)
    notes = (
        SlotMarker(None if each[1] == "none" else int(each[1]), int(each[2]), cast("Preference", each[3]))
        for each in map(_NOTE.fullmatch, sorted(cursors))
        if each and each[4] == seal
    )
    return [note for note in notes if (note.slot or 0) < note.slots <= MAX_CLUSTERS]


def are_complete(notes: Sequence[SlotMarker]) -> bool:
    """Whether these markers of a queue's parts account for all its slots."""
    return bool(notes) and {note.slot for note in notes} >= set(range(notes[0].slots))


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
