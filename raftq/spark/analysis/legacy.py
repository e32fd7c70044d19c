"""Recognizes the tables that `raftq analyze --tables` of earlier releases has saved."""

from typing import Final

TABLE_VERSIONS: Final = (2, 3)
"""Those of releases 0.7.0 and 0.8.0. Their tables lack columns, so they serve queries, but no analysis."""


def is_private(marker: bytes) -> bool:
    """Whether release 0.7.0, whose marker is empty, has begun the tables.

    They were private in any directory, and that release itself created a group-writable one under a umask of 002.
    """
    return not marker
