"""Takes a part off its cluster when the target has a part already, which can take over its keys.

No message is copied. The part's slots go to the other part, which closes it to federated sends. Consumers go on
receiving from it, and a later call deletes it. Any step can be repeated.

Rules:

1. The deletion is never forced. So a message from a client with a stale layout keeps the part, and is delivered.
2. If a key's messages depend on each other, the part is deleted before its slots change. Otherwise a key's new
   messages would be delivered from one cluster while its older ones wait in the other.
3. A part that remembers dedup ids keeps its slots. The other part would accept their repetitions.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from raftq.base.ids import QueueId
from raftq.base.placement.federation_layout import QueueRecord
from raftq.base.wire import operations as ops
from raftq.client.results import QueueDescription
from raftq.errors import InvalidArgument, QueueNotEmpty, QueueNotFound
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.federated_queues import holds_messages
from raftq.federation.member_client import MemberClient
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.federation.moves.move_checks import cannot_leave
from raftq.federation.part_subscriptions import check_unfiltered

_TIES_KEYS: Final = ("ordering", "max_in_flight_per_key", "delivery_rate_per_key")
"""With these options, a key's messages depend on each other (rule 2)."""


def _tying_option(config: Mapping[str, Any]) -> str | None:
    return next((option for option in _TIES_KEYS if config.get(option)), None)


def _refusal(name: str, source: MemberClient, problem: str, remedy: str) -> InvalidArgument:
    reason = f"closing its part there would {problem}; move that part to a cluster that has none, or {remedy}"
    return cannot_leave(name, source, reason)


def _keys_in_two_parts(name: str, source: MemberClient, option: str) -> InvalidArgument:
    return _refusal(name, source, f"break its {option}, as it holds messages", "repeat this when it is empty")


async def check_closable(queue: QueueRecord, source: MemberClient, heir: MemberClient) -> None:
    """Raise InvalidArgument unless the part on `heir` can take the place of that on `source`."""
    name = queue.name
    part = await source.run(source.describe_queue(name))
    has_slots = source.name in queue.layout.slots
    if part.config.get("retain") == "log":
        raise _refusal(name, source, "lose the log's history", "delete the queue")
    if has_slots and part.config.get("dedup_window_us"):
        raise _refusal(name, source, "forget its dedup ids", "remove the dedup_window first")
    if has_slots and (option := _tying_option(part.config)) and holds_messages(part):
        raise _keys_in_two_parts(name, source, option)
    if await list_holds(source, name):
        raise _refusal(name, source, "leave its mirror without messages", "end that with `raftq mirror --remove`")
    check_unfiltered(name, part.filters)
    present = (await heir.run(heir.describe_queue(name))).subscriptions
    if has_slots and (lacking := sorted(part.subscriptions.keys() - present.keys())):
        problem = f"leave subscription {lacking[0]!r} without messages"
        raise _refusal(name, source, problem, f"create that subscription on cluster {heir.name!r} too")


async def close_part(registry: Registry, queue: QueueRecord, source: MemberClient, heir: str) -> QueueRecord:
    """Give the part's slots to `heir`, and delete it if it is consumed. Return the new record.

    Raises: InvalidArgument if a message has arrived since `check_closable`, and rule 2 applies; RaftqError.
    """
    layout = queue.layout
    without_part = layout.replacing(source.name, heir, layout.parts[heir])
    part = await source.describe_queue(queue.name)
    has_slots = source.name in layout.slots
    option = _tying_option(part.config) if has_slots else None
    if has_slots and not option:
        queue = await registry.update(queue, slots=without_part.slots)
    if await _delete_if_empty(source, part, QueueId(layout.parts[source.name])):
        return await registry.update(queue, parts=without_part.parts, slots=without_part.slots)
    if option:
        raise _keys_in_two_parts(queue.name, source, option)
    return queue


async def _delete_if_empty(source: MemberClient, part: QueueDescription, part_id: QueueId) -> bool:
    if holds_messages(part):
        return False
    is_protected = part.config.get("protected")
    try:
        with suppress(QueueNotFound):
            if is_protected:
                await source.update_queue(part.name, protected=False)
            await source.call(ops.DELETE_QUEUE(name=part.name, force=False, id=part_id))
    except QueueNotEmpty:
        if is_protected:
            await source.update_queue(part.name, protected=True)
        return False
    return True
