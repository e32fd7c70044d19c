"""Lists a subscription's consumers by name, with their unacknowledged messages, for `why.py`.

The names are advisory. They come from the connections that are open now, and nothing stores them.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from raftq.base.ids import GroupId
from raftq.base.wire import operations as ops
from raftq.broker.queue.state.partition import Partition

LISTED_MAX: Final = 100
LEASE_CLIENT: Final = "an SQS or lease client"  # It has no session, and settles by handle.


def consumers_in_group(
    partitions: Iterable[Partition], subscription: str, owners: Mapping[int, str], receivers: Iterable[str]
) -> list[ops.ConsumerRow]:
    """List the consumers that one group's leader knows.

    `owners` names the sessions on its connections, and `receivers` are the clients that requested messages.
    """
    in_flight = Counter[int]()
    for partition in partitions:
        if (found := partition.subscriptions.get(subscription)) is not None:
            in_flight.update(found.in_flight.holders())
    rows = [(owners.get(session, ""), session, count) for session, count in in_flight.most_common()]
    others = set(receivers) - {name for name, _, _ in rows}
    rows += [(name, 0, 0) for name in sorted(others)]
    return rows[:LISTED_MAX]


def joined_consumers(
    parts: Mapping[GroupId, ops.GroupPart], reported: Mapping[tuple[int, int], str]
) -> list[ops.NamedConsumer]:
    """The consumers of all groups, by their number of unacknowledged messages.

    `reported` has names from the node status table, by group and session. They cover consumers that
    reach a leader through another node.
    """
    in_flight = Counter(dict.fromkeys(reported.values(), 0))
    for group, part in parts.items():
        for name, session, messages in part.get("consumers", ()):
            unnamed = unnamed_consumer(session)
            in_flight[name or reported.get((group, session), unnamed)] += messages
    names = sorted(in_flight, key=lambda name: (-in_flight[name], name))
    return [{"consumer": name, "messages": in_flight[name]} for name in names[:LISTED_MAX]]


def unnamed_consumer(session: int) -> str:
    return f"session {session}" if session else LEASE_CLIENT
