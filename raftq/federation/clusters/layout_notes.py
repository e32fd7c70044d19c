"""Each part of a queue notes its slots and `prefer`, from which a lost record is rebuilt.

The notes are cursors, which exist at every feature level, are no part of the configuration, and move with
their part. The usual layout needs none: a slot for each part in the order of their names, and "order".
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, cast

from raftq.federation.member import ClusterClient
from raftq.placement.federation import MAX_CLUSTERS, Layout, Preference
from raftq.wire import operations as ops

_NOTE: Final = re.compile(r"raftq-slot-([0-9]{1,3})-of-([0-9]{1,3})-(order|availability)")


def _usual(parts: Mapping[str, int]) -> Layout:
    return Layout(dict(parts), tuple(sorted(parts)))


def has_notes(layout: Layout) -> bool:
    """Whether its parts need notes, or may have outdated ones."""
    return layout.move is None and (len(layout.parts) > 1 or layout != _usual(layout.parts))


async def write_notes(client: ClusterClient, cluster: str, name: str, layout: Layout) -> None:
    """Bring the notes of the part on `cluster` up to date."""
    slots = () if layout == _usual(layout.parts) else layout.slots
    wanted = {
        f"raftq-slot-{at}-of-{len(slots)}-{layout.prefer}"
        for at, owner in enumerate(slots)
        if owner == cluster
    }
    present = set(filter(_NOTE.fullmatch, await client.cursors(name)))
    for cursor in sorted(wanted - present):
        await client.call(ops.COMMIT_CURSOR(name=name, cursor=cursor, partition=0, offset=0))
    for cursor in sorted(present - wanted):
        await client.call(ops.DROP_CURSOR(name=name, cursor=cursor))


def read_notes(parts: Mapping[str, int], cursors: Mapping[str, Collection[str]]) -> Layout:
    """The layout of these parts, given their cursors by cluster.

    A slot without a note, such as a lost part's, goes to a part without one, or else to any.
    """
    notes = [(cluster, note) for cluster in sorted(parts) for note in _notes(cursors[cluster])]
    if not notes:
        return _usual(parts)
    count, prefer = int(notes[0][1][2]), cast("Preference", notes[0][1][3])
    owners = {int(note[1]): cluster for cluster, note in notes}
    others = sorted(parts.keys() - owners.values()) or sorted(parts)
    slots = tuple(owners.get(at, others[at % len(others)]) for at in range(count))
    return Layout(dict(parts), slots, prefer)


def _notes(cursors: Iterable[str]) -> list[re.Match[str]]:
    found = filter(None, map(_NOTE.fullmatch, sorted(cursors)))
    return [note for note in found if int(note[1]) < int(note[2]) <= MAX_CLUSTERS]
