"""Requeues a disconnected client's unacknowledged messages in partitions that have moved to other groups.

There they belong to guest sessions, which stand in for the client's session. `handlers/disconnect.py` calls
this after it has requeued the messages of the session itself.
"""

from functools import partial

from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.task_groups import finish_all
from raftq.base.wire import operations as ops
from raftq.broker.queue.consuming.session_commands import CLOSED
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.relay.sending import Key, RequestRelay
from raftq.errors import Busy, QueueNotFound
from raftq.log.host import Group


async def requeue_guests(relay: RequestRelay, group: Group, fields: ops.Release) -> None:
    """Requeue the guests' messages of a session whose RELEASE was just applied, if it can have any guests."""
    if left := dict.fromkeys(_partitions(relay, group, fields)):
        await relay.retry(partial(_attempt, relay, group, fields, left))


def _partitions(relay: RequestRelay, group: Group, fields: ops.Release) -> list[Key]:
    """The partitions in which a session of this group may have guests."""
    machine = machine_of(group)
    found = [(each.queue, each.number) for each in machine.transits.values()]
    for guest in machine.guests_of(relay.origin(group), fields["session"]):
        assert guest.guest is not None
        found.append((guest.guest.queue, guest.guest.partition))
    metadata = relay.context.metadata
    for queue, homes in metadata.homes.items():
        for partition, home in enumerate(homes):
            if home == group.group != metadata.group_of(queue, PartitionNumber(partition)):
                found.append((queue, PartitionNumber(partition)))
    return found


async def _attempt(relay: RequestRelay, group: Group, fields: ops.Release, left: dict[Key, None]) -> None:
    # Guests learn that the client has reconnected (a new attachment) only when they are used.
    attachment = machine_of(group).attachment(fields["session"])
    if attachment is not None and fields["attachment"] < attachment < CLOSED:
        return
    targets: dict[GroupId | None, list[Key]] = {}
    fenced: Busy | None = None
    for key in left:
        try:
            targets.setdefault(relay.locate(group, *key), []).append(key)
        except Busy as error:
            fenced = error
        except QueueNotFound:
            continue  # Another cluster has it, where the visibility timeout requeues its messages.

    async def requeue_in(target: GroupId, keys: list[Key]) -> None:
        await relay.call(
            ops.RELEASE_GUESTS(
                group=target, origin=relay.origin(group), session=fields["session"],
                attachment=fields["attachment"], goodbye=fields["goodbye"], partitions=keys,
            )
        )  # fmt: skip
        for key in keys:
            del left[key]

    await finish_all(requeue_in(target, keys) for target, keys in targets.items() if target is not None)
    if fenced is not None:
        raise fenced
