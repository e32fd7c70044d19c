"""A log that release 0.5.0 has promoted gets one history when its node is upgraded.

The release's backup tool, and the audit, accept a promoted log with a gap.
"""

import asyncio

import pytest
from compat_aged import small_files
from compat_processes import CURRENT, Nodes, spawn, wait_for
from compat_site import command
from support.promotion_world import CUT, INDEXED, promote_beyond_cut, replace_subscriptions

from raftq import AsyncClient
from raftq.embedded import Node
from raftq.sim.checks.copies import CopyCheck

pytestmark = pytest.mark.cluster


def test_also_after_its_subscriptions_were_replaced(tree_of, tmp_path):
    async def promote(url):
        async with Node(data=tmp_path / "east") as primary, AsyncClient(primary.url) as east, AsyncClient(url) as west:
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


@pytest.mark.soak
def test_the_released_backup_and_the_audit_accept_a_gap(tree_of, tmp_path):
    backup = tmp_path / "backup"

    def released(url, *arguments):
        with spawn(tree_of("6ac28c56"), "-m", "raftq", "backup", *arguments, "--url", url) as tool:
            assert tool.wait(timeout=60) == 0, arguments

    async def promote():
        async with AsyncClient(primary.url) as east, AsyncClient(standby.url) as west:
            options = {"retain": "log", "audit_retention": 0, "compression": "none"}
            committed = await promote_beyond_cut(east, west, has_gap=True, **options)
            await replace_subscriptions(west)
            return committed[:CUT]

    async def check(url, committed):
        async with AsyncClient(url) as client:
            copy = CopyCheck(client, "orders", committed)
            await copy.check()
            await copy.write(b"later")
            await copy.check()
            return copy.history

    with (
        small_files(),
        Node(data=tmp_path / "east") as primary,
        Node(data=tmp_path / "west", groups=2) as standby,
        standby.client() as client,
    ):
        history = asyncio.run(promote())
        released(standby.url, "create", backup, "--strict")
        history = asyncio.run(check(standby.url, history))
        group = client.describe_queue("orders").partitions[0].group
        client.cluster.move_partition("orders", 0, 3 - group)
        released(standby.url, "create", backup, "--strict")
        with primary.client() as other:
            other.delete_queue("orders", force=True)
        released(primary.url, "restore", backup)
        asyncio.run(check(primary.url, history))
    for path in tmp_path / "west", tmp_path / "east", backup:
        [report] = command("", "audit", path, "--engine", "in-process")
        assert report["verdict"] == "passed", report
