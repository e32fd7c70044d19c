"""Decides whether a subscription may have a header filter, when it is created and for SET_FILTER.

Sessions store these errors as replies. Their texts are therefore snapshot data, and must not change.
"""

from raftq.base.filters import MAX_PATTERN_STATES, MAX_QUEUE_FILTER_BYTES, pattern_states
from raftq.broker.queue.commands.core import LATEST, Subscribe
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.state.partition import Partition
from raftq.errors import InvalidArgument


def refusal(partition: Partition, command: Subscribe) -> InvalidArgument | None:
    """The error if the partition cannot give this subscription the command's filter."""
    name = command.subscription
    if name == DEFAULT_SUBSCRIPTION:
        return InvalidArgument(f"subscription {name!r} cannot have a filter; choose another name")
    if command.start != LATEST and command.matches is None:
        return InvalidArgument("a subscription with a filter starts at 'latest'; omit the start")
    if command.expires_us:
        return InvalidArgument("a subscription with a filter cannot expire; omit expires_after")
    known = partition.subscriptions.get(name)
    if known is None or known.filter == command.filter:
        return None
    return InvalidArgument(
        f"subscription {name!r} exists with {'another' if known.filter else 'no'} filter, and a "
        "filter never changes; subscribe under a new name, and delete this one once it has drained"
    )


def over_limits(partition: Partition, filter_text: str, *, replacing: str = "") -> InvalidArgument | None:
    """The error if the partition's filters would be too large with this one, and without that of `replacing`."""
    others = (each for name, each in partition.subscriptions.items() if name != replacing)
    texts = [*(each.filter for each in others), filter_text]
    if sum(map(len, texts)) > MAX_QUEUE_FILTER_BYTES:
        return InvalidArgument(
            f"the filters of a queue take at most {MAX_QUEUE_FILTER_BYTES} bytes as JSON; use fewer or shorter values"
        )
    if pattern_states(texts) > MAX_PATTERN_STATES:
        return InvalidArgument(
            f"the wildcard patterns of a queue have at most {MAX_PATTERN_STATES} words, counting "
            "one more for each pattern; use fewer or shorter patterns"
        )
    return None
