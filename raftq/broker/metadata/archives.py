"""Remembers the destinations of the cluster's log archives.

The mount point of an absent volume looks like a new destination, so only the cluster can tell the two apart.
"""

from typing import Final

from raftq.broker.metadata.commands import NoteArchive
from raftq.broker.metadata.table_rows import KnownArchive
from raftq.broker.metadata.tables import Tables

ARCHIVES_MAX: Final = 1_000
"""Beyond this, the oldest is forgotten until its archiver starts again."""


def note(tables: Tables, command: NoteArchive) -> None:
    if command.destination in tables.archives:
        return
    tables.version += 1
    tables.archives[command.destination] = KnownArchive(destination=command.destination, version=tables.version)
    if len(tables.archives) > ARCHIVES_MAX:
        oldest = min(tables.archives.values(), key=lambda row: row.version)
        del tables.archives[oldest.destination]
