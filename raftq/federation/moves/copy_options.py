"""Gives the copy of a move that publishes again the options that its source has got since the move began.

Federated clients cannot change a moving queue, but a client of its cluster can. A copy's options apply to each
message when it arrives. So looser limits are taken over before copying, and all other changes after it.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.queue_options import OPTIONS, exported_options
from raftq.base.redaction import printable
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient, log
from raftq.federation.mirrors.target_config import RESETS, changes_between, update
from raftq.federation.queues import extend_dead_letter_queue

_LIMITS: Final = ("message_ttl", "max_message_bytes", "max_messages", "max_bytes", "retain_seconds", "retain_bytes")
"""These expire, drop or refuse copies. None is no limit."""


def _changes(source: Mapping[str, Any], copy: Mapping[str, Any]) -> dict[str, Any]:
    return changes_between(RESETS | exported_options(copy), RESETS | exported_options(source))


async def loosen_limits(target: MemberClient, name: str, source: Mapping[str, Any], copy: Mapping[str, Any]) -> None:
    """Raise or lift the copy's limits to those of its source. `source` and `copy` are their configurations."""
    present = RESETS | exported_options(copy)
    looser = {
        option: value
        for option, value in _changes(source, copy).items()
        if option in _LIMITS and present.get(option) and (not value or value > present[option])
    }
    if looser:
        await target.update_queue(name, **looser)


async def follow_options(registry: Registry, source: MemberClient, target: MemberClient, name: str) -> None:
    """Give the copy its source's options. Those that it refuses are logged, as the last step cannot be cancelled."""
    config = (await source.current_queue(name)).config
    changes = _changes(config, (await target.current_queue(name)).config)
    changes = {option: value for option, value in changes.items() if not (option in OPTIONS and OPTIONS[option].fixed)}
    if not config.get("protected"):  # An earlier attempt may have lifted it, to delete the source.
        changes.pop("protected", None)
    if "dead_letter_queue" in changes:
        dead_letter_queue = changes.pop("dead_letter_queue")
        try:
            await extend_dead_letter_queue(registry, config, [target.name])
            await target.update_queue(name, dead_letter_queue=dead_letter_queue)
        except (InvalidArgument, QueueNotFound) as error:
            log.warning("queue %r keeps an earlier dead_letter_queue: %s", name, printable(error))
    if changes:
        try:
            await update(target, name, changes)
        except InvalidArgument as error:
            log.warning("queue %r keeps the options that it had when its move began: %s", name, printable(error))
