"""Promotions of a standby that has copied batches beyond its last generation."""

from unittest.mock import patch

import pytest

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.copies.standby.standby_mirror import MirrorRun
from raftq.errors import Timeout
from raftq.sim.checks.copied_queue import Record
from support.standby_world import sync

INDEXED = {"retain": "log", "index_keys": True}
CUT = 3
"""The next offset in the last generation."""


async def sync_without_commit(source, target):
    """The standby gets the new batches, but no generation that includes them."""

    async def lost(self, _):
        self.has_ended = True
        raise Timeout

    with patch.object(MirrorRun, "_commit", lost), pytest.raises(Timeout):
        await sync(source, target)


async def send(client, queue, *pairs, **options):
    """Each pair of key and body in a batch of its own. Returns their records."""
    records = []
    for key, body in pairs:
        receipt = await client.send(queue, body, key=key, **options)
        records.append(Record(receipt.partition, receipt.offset, key, body))
    return records


async def promote_beyond_cut(east, west, *, has_gap=False, **options):
    """Promotes "orders", which skips the offsets 3 to 6, or at level 10 jumps from 3.

    Returns the records of the primary.

    With `has_gap`, the standby never gets the offsets 3 and 4, and the primary's log starts after them.
    """
    await east.create_queue("orders", **options)
    records = await send(east, "orders", (b"a", b"placed"), (b"b", b"placed"), (b"a", b"paid"))
    await sync(east, west)
    late = (b"a", b"shipped"), (b"c", b"placed"), (b"b", b"shipped"), (b"c", b"shipped")
    records += await send(east, "orders", *late)
    if has_gap:
        await _release_below(east, 5)
    await sync_without_commit(east, west)
    [row] = await west.cluster.promote("orders")
    assert row["ends"] == [CUT]
    end = (await west.describe_queue("orders")).partitions[0].next_offset
    assert end == 7 if (await west.status())["feature_level"] == LOWEST_LIVE_LEVEL else end > FIRST_FLOOR
    return records


async def _release_below(client, offset):
    """Needs short segments and no audit retention."""
    await client.trim("orders", before=offset, force=True)
    await client.create_queue("filler", colocate_with="orders", audit_retention=0)
    while (await client.describe_queue("orders")).partitions[0].released < offset:
        await client.send("filler", bytes(16_000))
        await client.ack(await client.receive("filler", wait=5))
        await client.receive("filler", wait=0.2)
    await client.delete_queue("filler")


async def replace_subscriptions(client, start="earliest"):
    await client.subscribe("orders", "next", start=start)
    await client.unsubscribe("orders", "default", force=True)
