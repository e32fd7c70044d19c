"""Recognizes an operator's SUBSCRIBE or UNSUBSCRIBE that would leave a partition as it is."""

from raftq.broker.queue.commands import NO_SESSION, Subscribe, Unsubscribe, layout
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RaftqError


def _is_done(command: Subscribe | Unsubscribe, found: Subscription | None) -> bool:
    if isinstance(command, Unsubscribe):
        return found is None
    return found is not None and not found.is_joining and command.filter in {"", found.filter}


def is_repeat(machine: QueueMachine, header: bytes) -> bool:
    """Whether the command has no session, and creates a subscription that exists or deletes one that does not."""
    if not header or header[0] not in {
        layout.SUBSCRIBE,
        layout.SUBSCRIBE_FILTERED,
        layout.SUBSCRIBE_STORED,
        layout.SUBSCRIBE_WITH_POLICY,
        layout.UNSUBSCRIBE,
    }:
        return False
    try:
        command = decode(header)
    except RaftqError:
        return False
    assert isinstance(command, (Subscribe, Unsubscribe))
    return command.by.session == NO_SESSION and any(
        _is_done(command, partition.subscriptions.get(command.subscription))
        for partition in machine.partitions_of(command.queue)
        if partition.number == command.partition
    )
