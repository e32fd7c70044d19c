"""ACTIVATE_LEVEL: the command that raises a queue group's feature level."""

from typing import NamedTuple

from raftq.base.limits import FEATURE_LEVEL, FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import exactly, packed
from raftq.log.machine import check_known_level


class ActivateLevel(NamedTuple):
    """Raise the group's feature level to `level`, whose rules later commands follow. It is never lowered."""

    level: int


def encode_activate_level(level: int = FEATURE_LEVEL) -> bytes:
    return packed(layout.ACTIVATE_LEVEL_STRUCT, layout.ACTIVATE_LEVEL, FORMAT_VERSION, level)


def read_activate_level(header: bytes) -> ActivateLevel:
    """Decode an ACTIVATE_LEVEL. Raises: ProtocolError, UnsupportedVersion."""
    _, _, level = exactly(layout.ACTIVATE_LEVEL_STRUCT, header)
    check_known_level(level)
    return ActivateLevel(level)
