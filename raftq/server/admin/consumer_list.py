"""Lists a subscription's consumers by name, with the messages that they hold.

The names are advisory. They come from the connections that are open now, and nothing stores them.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from raftq.ids import GroupId
from raftq.queue.state.partition import Partition
from raftq.wire import operations as ops

LISTED_MAX: Final = 100
LEASE_CLIENT: Final = "an SQS or lease client"


def consumers_in_group(
    partitions: Iterable[Partition],
    subscription: str,
    owners: Mapping[int, str],
    receivers: Iterable[str],
) -> list[ops.ConsumerRow]:
    """A leader's part. `owners` names the sessions on its connections, and `receivers` have asked it for messages."""
    held = Counter[int]()
    for partition in partitions:
        if (found := partition.subscriptions.get(subscription)) is not None:
            held.update(found.in_flight.holders())
    rows = [(owners.get(session, ""), session, count) for session, count in held.most_common()]
    others = set(receivers) - {name for name, _, _ in rows}
    rows += [(name, 0, 0) for name in sorted(others)]
    return rows[:LISTED_MAX]


def joined_consumers(
    parts: Mapping[GroupId, ops.GroupPart],
    subscription: str,
    reported: Mapping[tuple[int, int], str],
) -> list[ops.NamedConsumer]:
    """The consumers of all groups, by the number of messages that they hold.

    `reported` has names from the node status table, by group and session. They cover consumers that
    reach a leader through another node.
    """
    held = Counter(dict.fromkeys(reported.values(), 0))
    for group, part in parts.items():
        for name, session, messages in _rows(part, subscription):
            unnamed = f"session {session}" if session else LEASE_CLIENT
            held[name or reported.get((group, session), unnamed)] += messages
    names = sorted(held, key=lambda name: (-held[name], name))
    return [{"consumer": name, "messages": held[name]} for name in names[:LISTED_MAX]]


def _rows(part: ops.GroupPart, subscription: str) -> list[ops.ConsumerRow]:
    """An older leader reports only the sessions that hold the most."""
    if "consumers" in part:
        return part["consumers"]
    status = part["outlooks"].get(subscription)
    holders = status["holders"] if status else []
    return [("", session, messages) for _, session, messages, _ in holders]
