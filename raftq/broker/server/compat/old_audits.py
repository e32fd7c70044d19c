"""Serves `raftq audit --url` of a release that can replay the logs, but lacks the cluster's feature level.

Such a tool refuses a node whose identity file names a higher level than its own. So `log_export.py`
sends it that file with the level that the logs really need. This module can be deleted once no supported
cluster is at `AUTOMATIC_LEVEL` or below: above it, every log has the cluster's level.
"""

from collections.abc import Iterable

from raftq.base import levels
from raftq.base.limits import LOG_LEVEL
from raftq.errors import Corrupted
from raftq.log.host import identity as identities
from raftq.log.storage import small_file
from raftq.log.storage.group_log import GroupLog


def log_level(applied: int, log: GroupLog) -> int:
    """The level that reading a replica needs. After a restart, its files are ahead of its state."""
    return max(applied, levels.KEPT_FILES.level if log.kept.is_used else 0)


def identity_file(stored: bytes, log_levels: Iterable[int]) -> bytes:
    """The file with the level that reading the logs needs. A damaged one stays so, to be reported."""
    try:
        payload = small_file.decode(stored, identities.PATH)
    except Corrupted:
        return stored
    level = max([LOG_LEVEL, *log_levels])
    return small_file.encode(identities.limit_level(payload, level))
