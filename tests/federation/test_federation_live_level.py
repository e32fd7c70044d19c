"""Every tool refuses a cluster of the last release below the lowest live level, before it changes anything."""

import pytest
from federation_world import simulate

from raftq import UnsupportedVersion
from raftq.base import last_release
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.copies.standby.resending import resend
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.sim.backups.copy_sites import MemoryStore


def report_level_8(monkeypatch, node, version):
    status = ClusterClient.status

    async def reported(client):
        found = await status(client)
        return found | {"version": version, "feature_level": 8} if found["node"] == node else found

    monkeypatch.setattr(ClusterClient, "status", reported)


@pytest.mark.parametrize("low", ["a", "b"])
def test_a_cluster_below_the_live_levels_is_refused_with_the_remedy(low, monkeypatch):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        repository = BackupRepository(MemoryStore())
        async with world.direct("a") as a, world.direct("b") as b:
            manifest = await create(a, repository)
            report_level_8(monkeypatch, low, last_release.VERSION)
            refused = a if low == "a" else b
            for attempt in (
                create(refused, repository),
                restore(refused, repository, manifest, names={"q": "restored"}),
                StandbyMirror(a, b, "q").run(),
                resend(a, b, "q"),
                Mirror(a, b, "q").run(),
                client.move_queue("q", "b"),
                client.add_cluster("again", world.url(low)),
                client.add_shard(low),
            ):
                with pytest.raises(UnsupportedVersion, match=f"node '{low}' .* run `raftq cluster raise-level 9`"):
                    await attempt
            assert [each.name for each in await a.list_queues()] == ["q"]
            assert await b.list_queues() == await list_holds(a, "q") == []
        assert repository.backups() == [manifest.name]
        assert (await client.status())["queues"][0]["move"] is None

    simulate(scenario, members="ab")


def test_a_node_of_this_release_that_replays_an_old_log_is_not_refused(monkeypatch):
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"])
        report_level_8(monkeypatch, "a", "0.10.0")
        assert (await client.move_queue("q", "b")).is_exact

    simulate(scenario, members="ab")
