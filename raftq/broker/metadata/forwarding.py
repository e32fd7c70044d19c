"""Tracks which queues forward their dead letters to a dead-letter queue, and with which user's permissions.

The metadata also remembers the former sources of an encrypted dead-letter queue, because it may still store
messages that were encrypted with their keys.
"""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.security.permissions import User
from raftq.broker.metadata.records import DeadLetterSource, Forwarder, Queue
from raftq.broker.metadata.tables import Tables

FORMER_SOURCES_MAX: Final = 100
"""For each target queue and user, so that one user's sources never displace another's."""


def target_of(queue: Queue) -> str:
    """Return the name of the queue's dead-letter queue, or "" if it has none."""
    return queue.config.get("dead_letter_queue") or ""


def missing_on_source(user: User, source: str, forwarder: Forwarder) -> str | None:
    """The permission that `user` lacks to take messages out of `source`, if any."""
    if user.may("receive", source) or user.may(forwarder.permission, source):
        return None
    return forwarder.permission


def end_forwarding(tables: Tables, source: Queue) -> None:
    """Record that `source` stops forwarding. Its target may still store messages encrypted with its key."""
    tables.restart_expiry(target_of(source))  # It may just have been given dead letters.
    target = tables.queue_named(target_of(source))
    if not levels.FORWARDING_USERS.at(tables.level) or target is None or not target.config.get("encrypted"):
        return
    added = DeadLetterSource(source.name, source.forwarder)
    former = [each for each in target.former_sources if each != added]
    same_user = [each for each in former if _user_of(each) == _user_of(added)]
    if len(same_user) >= FORMER_SOURCES_MAX:
        former.remove(same_user[0])
    tables.put_queue(replace(target, former_sources=(*former, added)))


def _user_of(source: DeadLetterSource) -> int:
    return source.forwarder.user if source.forwarder else 0


def sources_of(
    target: Queue, forwarding_to: Callable[[str], Iterable[Queue]], is_allowed: Callable[[DeadLetterSource], bool]
) -> set[str]:
    """The queues whose dead letters reach or have reached `target`, directly or through others."""
    found: set[str] = set()
    pending = [target]
    while pending:  # The state machine refuses cycles.
        queue = pending.pop()
        found.update(each.name for each in queue.former_sources if is_allowed(each))
        for each in forwarding_to(queue.name):
            if is_allowed(DeadLetterSource(each.name, each.forwarder)):
                found.add(each.name)
                pending.append(each)
    return found
