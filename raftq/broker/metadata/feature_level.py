"""Increases and enforces the cluster's feature level: the version of replicated behavior that all nodes support.

The metadata state machine refuses a command that needs a higher level, so that old and new nodes decide alike
during a rolling upgrade.
"""

from raftq.base import levels
from raftq.broker.metadata.commands import ActivateLevel, Command
from raftq.broker.metadata.records import HistoryBackfill
from raftq.broker.metadata.replies import LevelReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import UnsupportedVersion
from raftq.log.machine import check_known_level


def activate(tables: Tables, command: ActivateLevel) -> LevelReply:
    """Raise the feature level. It is never lowered."""
    if levels.QUEUE_HISTORY.begins(tables.level, command.level) and tables.next_queue > 1:
        tables.history_backfill[0] = HistoryBackfill()
    if command.level > tables.level:
        tables.put_level(command.level)
    return LevelReply(tables.level, tables.version)


def check_active(tables: Tables, command: Command) -> None:
    """Raise UnsupportedVersion if the command needs a feature level that is not active or not known."""
    if isinstance(command, ActivateLevel):
        check_known_level(command.level)
    if command.required_level() > tables.level:
        raise UnsupportedVersion(
            f"this request needs feature level {command.required_level()} and level {tables.level} "
            "is active; upgrade every node"
        )
