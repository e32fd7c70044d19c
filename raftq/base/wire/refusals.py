"""The refusals that keep messages from being lost or repeated. Nodes and clients share them, so that they agree."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument, QueueFull, QueueNotEmpty

_UNREADABLE: Final = frozenset({"creating", "restoring", "standby", "deleting"})


def missing_subscription(queue: str, subscription: str, *, cluster: str = "") -> InvalidArgument:
    """The error for a receive. `cluster` names the part of a federated queue that lacks what others have."""
    where = f" in cluster {cluster!r}" if cluster else ""
    command = raftq_command("queue subscribe", queue, subscription)
    return InvalidArgument(
        f"the subscription {subscription!r} of queue {queue!r} has ended or never existed{where}; "
        f"check its name, or create it with `subscribe` or `{command}`",
        reason="no_subscription",
    )


def backlog_refusal(queue: str, subscription: str, partitions: Sequence[ops.PartitionStatus]) -> QueueNotEmpty | None:
    """The refusal to delete a subscription, if it has unfinished messages or dead letters."""
    counts = [row["subscriptions"][subscription] for row in partitions if subscription in row["subscriptions"]]
    unfinished = sum(each["ready"] + each["delayed"] + each["in_flight"] for each in counts)
    dead = sum(each["dead"] for each in counts)
    if not (unfinished or dead):
        return None
    return QueueNotEmpty(
        f"subscription {subscription!r} of queue {queue!r} has {counted(unfinished, 'unfinished message')} and "
        f"{counted(dead, 'dead letter')}; consume or purge them, or delete it with force"
    )


def seek_refusal(
    queue: str, subscription: str, *, skipped: int, fits: bool, force: bool
) -> QueueNotEmpty | QueueFull | None:
    """The refusal of a seek that would give messages up unasked, or exceed the queue's size limits."""
    if skipped and not force:
        return QueueNotEmpty(
            f"subscription {subscription!r} of queue {queue!r} would skip "
            f"{counted(skipped, 'unfinished message')}; to give them up, seek with force"
        )
    if not fits:
        return QueueFull(
            f"queue {queue!r} has no room for the messages that subscription {subscription!r} would get again; "
            "seek less far, consume, or raise max_messages or max_bytes"
        )
    return None


def has_readers(config: Mapping[str, object], state: str) -> bool:
    """Whether a queue with these options is a log, in a state in which it can be read."""
    return config.get("retain") == "log" and state not in _UNREADABLE


def retained_refusal(log: str, partitions: Sequence[ops.PartitionStatus]) -> QueueNotEmpty | None:
    """The refusal to delete a log, if readers can still get any of its messages."""
    retained = sum(row["next_offset"] - row["first_offset"] - row.get("removed", 0) for row in partitions)
    if not retained:
        return None
    return QueueNotEmpty(
        f"log {log!r} still holds {counted(retained, 'retained message')}; to lose them, delete it with force"
    )
