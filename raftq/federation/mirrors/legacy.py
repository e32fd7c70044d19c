"""Finds and removes the stored subscriptions with which a mirror of release 0.2.0 kept its source's messages.

They are named after the mirror's hold, with "-0" or "-1" appended.
"""

from typing import Final

from raftq.base.reserved_names import HOLD_PREFIX
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient

_SUFFIXES: Final = ("-0", "-1")


def subscription_offsets(page: ops.Unsettled) -> dict[str, int]:
    """The first offset that each mirror's subscriptions keep, by the name of its hold."""
    rows = sorted(page["subscriptions"], reverse=True)
    return {name[:-2]: offset for offset, name, *_ in rows if name.startswith(HOLD_PREFIX) and name.endswith(_SUFFIXES)}


async def remove_subscriptions(source: PartitionClient, queue: str, hold: str) -> None:
    for suffix in _SUFFIXES:
        await source.unsubscribe(queue, hold + suffix, force=True)


async def release_subscriptions(source: PartitionClient, queue: str, hold: str, page: ops.Unsettled) -> bool:
    """Let the subscriptions give up their messages, once the hold is set. Return whether none is left.

    A queue cannot lose its last subscription, so that one is replaced by an empty one.
    """
    present = {name for name, _ in page["starts"]}
    own = [hold + suffix for suffix in _SUFFIXES]
    if present.difference(own):
        await remove_subscriptions(source, queue, hold)
        return True
    old, new = own if own[0] in present else reversed(own)
    await source.unsubscribe(queue, new, force=True)
    await source.subscribe(queue, new, start="latest")
    await source.unsubscribe(queue, old, force=True)
    return False
