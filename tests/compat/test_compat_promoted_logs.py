"""A log that release 0.5.0 has promoted gets one history when its node is upgraded."""

import asyncio
import sys
from pathlib import Path

import pytest
from compat_processes import CURRENT, Nodes, wait_for

from raftq import AsyncClient
from raftq.embedded import Node
from raftq.sim.checks.copies import CopyCheck

sys.path.append(str(Path(__file__).parents[1] / "server"))
from promotion_world import CUT, INDEXED, promote_beyond_cut, replace_subscriptions

pytestmark = pytest.mark.cluster


def test_also_after_its_subscriptions_were_replaced(tree_of, tmp_path):
    async def promote(url):
        async with (
            Node(data=tmp_path / "east") as primary,
            AsyncClient(primary.url) as east,
            AsyncClient(url) as west,
        ):
            committed = await promote_beyond_cut(east, west, **INDEXED)
            await replace_subscriptions(west)
            # The released node reports no skipped offsets, and the reader does without them.
            assert len([each async for each in west.reader("orders", follow=False)]) == 7
            return committed

    async def check(url):
        async with AsyncClient(url) as west:
            copy = CopyCheck(west, "orders", committed, ends=[CUT])
            await copy.check()
            await copy.write(b"cancelled")
            await copy.check()

    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", tree_of("6ac28c56"))
        wait_for("the released node", lambda: nodes.status("n1"))
        committed = asyncio.run(promote(nodes.url))
        nodes.stop("n1")
        nodes.start("n1", CURRENT)
        wait_for("the upgraded node", lambda: nodes.status("n1"))
        asyncio.run(check(nodes.url))
