"""Copies, rolled-back disks and wiped founders, in the situations that drawn mistakes leave out."""

import asyncio
from collections import Counter
from statistics import median
from unittest.mock import patch

import pytest
from support.server_world import SHORT_LOGS

from raftq.client.client import AsyncClient
from raftq.errors import ClusterMismatch
from raftq.log.host import copy_guard
from raftq.log.host.generations import PATH, PAUSE_SECONDS
from raftq.sim.environment.sim_disk import SimulatedCrash
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.site import SimSite

NAMES = ("n1", "n2", "n3")


def play(scenario, founders=NAMES, joiners=()):
    """Runs `scenario(site)` on a settled cluster that has the queue `q`."""
    loop = SimLoop(seed=1)
    site = SimSite(loop, 1, SHORT_LOGS)

    async def whole():
        site.bootstrap(founders, joiners, groups=1)
        site.start(*founders)
        await site.call("a queue", lambda client: client.create_queue("q"), founders)
        site.start(*joiners)
        await site.until("the cluster", site.is_settled)
        await site.call("a rebalance", lambda client: client.cluster.rebalance())
        await site.call("the moves", lambda client: client.cluster.wait())
        await scenario(site)

    try:
        task = loop.create_task(whole())
        loop.run_until_true(task.done, limit=600_000_000)
        task.result()
    finally:
        loop.close()


async def send(site, hosts=()):
    await site.call("a send", lambda client: client.send("q", b"precious"), hosts)


async def exit_of(site, host):
    site.start(host)
    await site.until("an exit", lambda: host in site.exits)
    return site.exits[host]


def test_a_refused_directory_does_not_slip_in_while_the_node_that_knows_is_down():
    async def scenario(site):
        site.kill(*NAMES)
        backup = {name: site.copy(name) for name in NAMES}
        site.start("n1", "n2")
        await send(site)
        site.kill("n1")
        site.restore("n1", backup["n1"])
        assert "outdated copy" in await exit_of(site, "n1")
        site.kill("n2")
        site.start("n3")
        assert "start 'n2' first" in await exit_of(site, "n1")
        assert not site.is_linked("n3")
        site.restore("n2", backup["n2"])  # Now the whole set is from one backup.
        site.start("n1", "n2")
        await site.until("the restored cluster", site.is_settled)

    play(scenario)


def test_one_write_right_after_a_snapshot_of_the_disk_outdates_it():
    async def scenario(site):
        site.kill("n3")
        await asyncio.sleep(2)
        snapshot = site.copy("n1")
        await send(site)
        site.kill("n1", "n2")
        site.restore("n1", snapshot)
        site.start("n3", "n1")
        await asyncio.sleep(2)
        site.start("n2")
        await site.until("an exit", lambda: "n1" in site.exits)
        received = await site.call("it", lambda client: client.receive("q", wait=5))
        assert [bytes(each.body) for each in received] == [b"precious"]

    play(scenario)


def test_an_exact_copy_of_a_running_node_never_takes_its_place_later():
    async def scenario(site):
        await asyncio.sleep(2)
        site.copy_command_line("n1", "twin", announces=True)
        site.restore("twin", site.copy("n1"))
        assert "original was running" in await exit_of(site, "twin")
        site.kill("n1")
        assert "original was running" in await exit_of(site, "twin")
        site.start("n1")
        await site.until("the original", site.is_settled)

    play(scenario)


def test_an_idle_cluster_does_not_write():
    async def scenario(site):
        await asyncio.sleep(15)
        before = site.copy("n1")["generations"]
        await asyncio.sleep(30)
        assert site.copy("n1")["generations"] == before

    play(scenario)


def test_an_outdated_copy_cannot_change_the_address_through_the_client_port():
    async def scenario(site):
        backup = site.copy("n3")
        await send(site)
        await asyncio.sleep(1)
        site.kill("n3")
        site.copy_command_line("n3", "copy", announces=True)
        site.restore("copy", backup)
        for server in site.servers.values():
            server.host.links._listener.close()
        assert "outdated copy" in await exit_of(site, "copy")
        assert site.servers["n1"].host.identity.member("n3").host == "n3"

    play(scenario, ["n1"], ["n2", "n3"])


def test_a_backup_from_before_the_cluster_grew_is_stopped():
    async def scenario(site):
        backup = site.copy("n1")
        site.bootstrap(["n1"], ["n2", "n3"])
        site.start("n2", "n3")
        await site.until("three nodes", site.is_settled)
        await asyncio.sleep(1)
        site.kill("n1")
        site.restore("n1", backup)
        for _ in range(2):
            assert "outdated copy" in await exit_of(site, "n1")

    play(scenario, ["n1"])


async def make_rival(site):
    site.kill(*site.nodes)
    site.restore("n1", {})
    site.start("n1")
    await site.call("a queue", lambda client: client.create_queue("q"), ["n1"])
    await send(site, ["n1"])


def test_members_whose_join_url_leads_to_the_rival_start_and_stop_it():
    async def scenario(site):
        await make_rival(site)
        site.start("n2", "n3")
        await site.until("the rival to stop", lambda: "n1" in site.exits)
        assert "only in this data directory" in site.exits["n1"]
        site.start("n1")
        await site.call("it", lambda client: client.replace_node("n1"))
        await site.until("the cluster", site.is_settled)
        assert list(site.exits) == []
        [warning] = site.servers["n1"].host.warnings()
        assert "rival-" in warning

    play(scenario, ["n1"], ["n2", "n3"])


def test_moving_a_rivals_data_aside_survives_a_power_loss_at_every_step():
    async def scenario(site):
        await make_rival(site)
        site.start("n2")
        await site.until("the rival to stop", lambda: "n1" in site.exits)
        files, disk = site.copy("n1"), site.machine("n1").disk
        data = {path for path in files if path.startswith("group-")} | {"node", "replicas"}
        for step in range(1, 20):
            site.restore("n1", files)
            disk.crash_at = disk.operations + step
            try:
                copy_guard.set_rival_aside(disk)
            except SimulatedCrash:
                disk.power_loss()
            disk.crash_at = 0
            assert copy_guard.set_rival_aside(disk)
            kept = {path.partition("/")[2] for path in disk.paths() if path.startswith("rival-")}
            assert data <= kept
            assert not data & set(disk.paths())

    play(scenario, ["n1"], ["n2", "n3"])


async def in_a_client(site, action):
    process, environment = site.machine("client").start()

    async def run():
        return await action(AsyncClient(site.url, outside=environment))

    task = process.spawn(run())
    await site.until("the client", task.done)
    site.machine("client").kill()
    return task.result()


async def split(site):
    """n1 runs a rival that the members cannot reach."""
    site.fabric.partition(["n1"], ["n2", "n3"])
    site.kill("n1")
    site.restore("n1", {})
    site.start("n1")
    await site.call("a queue", lambda client: client.create_queue("q"), ["n1"])


def test_a_new_client_refuses_a_url_whose_nodes_disagree_until_they_agree():
    async def scenario(site):
        async def insist(client):
            for _ in range(10):
                sends = [client.send("q", b"x") for _ in range(3)]
                for error in await asyncio.gather(*sends, return_exceptions=True):
                    assert isinstance(error, ClusterMismatch)
                    assert "different clusters" in str(error)
            site.fabric.heal()
            await asyncio.sleep(5)
            await client.send("q", b"x")

        await split(site)
        await in_a_client(site, insist)

    play(scenario, ["n1"], ["n2", "n3"])


def test_a_client_that_learns_of_the_disagreement_late_stops():
    async def scenario(site):
        async def late(client):
            await client.list_queues()
            site.machine("n2").resume()
            await asyncio.sleep(0.1)
            with pytest.raises(ClusterMismatch, match="different clusters"):
                await client.send("q", b"x")

        await split(site)
        site.kill("n3")
        site.machine("n2").pause()
        await in_a_client(site, late)

    play(scenario, ["n1"], ["n2", "n3"])


def test_a_new_client_does_not_wait_for_a_silent_node():
    async def scenario(site):
        async def timed(client):
            began = site.loop.now
            await client.status()
            return site.loop.now - began

        site.machine("n3").pause()
        await asyncio.sleep(3)
        assert max([await in_a_client(site, timed) for _ in range(10)]) < 800_000

    play(scenario)


def test_a_wiped_founder_never_claims_messages_while_it_starts():
    async def scenario(site):
        site.kill(*site.nodes)
        site.restore("n1", {})
        site.start("n1")
        claims = []
        for _ in range(5000):
            await asyncio.sleep(0.0002)
            if "n1" in site.servers and (group := site.servers["n1"].host.groups.get(0)):
                is_applying = group.applied_index < group.raft.last_index
                claims += [site.servers["n1"]._has_queues()] * is_applying
        assert set(claims) == {False}

    play(scenario, ["n1"], ["n2", "n3"])


def test_status_comes_from_a_member_if_the_url_also_names_empty_nodes():
    async def scenario(site):
        site.kill("n1", "n2")
        for name in ("n1", "n2"):
            site.restore(name, {})
        site.start("n1", "n2")
        await asyncio.sleep(5)
        for _ in range(10):
            assert (await site.call("status", lambda client: client.status()))["node"] == "n3"
        assert (await site.call("status", lambda client: client.status(), ["n1"]))["node"] == "n1"

    play(scenario)


# --- What each sync of `generations` protects ----------------------------------------------------

MOMENT_SECONDS = PAUSE_SECONDS / 5
"""Enough for a few simulated syncs and messages, and well within a pause."""

PAIR = ("n1", "n2")


def cut_power(site, *names):
    """These machines lose power, and everything that was not synced."""
    for name in names:
        with patch.object(type(site.machine(name).disk.entropy), "below", return_value=0):
            site.power_loss(name)


async def quiet_pair(site):
    """Leave only the pair, so that both of them take part in every commit."""
    site.kill("n3")
    await send(site)
    await asyncio.sleep(3)


async def refusal_of(site, name, snapshot):
    site.restore(name, snapshot)
    site.start(*(other for other in PAIR if other != name))
    return await exit_of(site, name)


@pytest.mark.parametrize("name", PAIR)
def test_the_first_write_after_a_pause_is_announced_at_once(name):
    async def scenario(site):
        async def write(client):
            snapshot = site.copy(name)
            await client.send("q", b"x")
            await asyncio.sleep(MOMENT_SECONDS)
            site.kill(*PAIR)
            return snapshot

        await quiet_pair(site)
        snapshot = await in_a_client(site, write)
        assert "outdated copy" in await refusal_of(site, name, snapshot)

    play(scenario)


@pytest.mark.parametrize("name", PAIR)
def test_a_copy_from_between_two_close_writes_is_refused_after_a_power_loss(name):
    async def scenario(site):
        async def write_twice(client):
            await client.send("q", b"first")
            await asyncio.sleep(MOMENT_SECONDS)
            snapshot = site.copy(name)
            await client.send("q", b"second")
            await asyncio.sleep(2 * PAUSE_SECONDS + MOMENT_SECONDS)
            cut_power(site, *PAIR)
            return snapshot

        await quiet_pair(site)
        snapshot = await in_a_client(site, write_twice)
        assert "outdated copy" in await refusal_of(site, name, snapshot)

    play(scenario)


def test_a_power_loss_right_after_a_write_does_not_make_the_original_a_copy():
    async def scenario(site):
        async def write(client):
            await client.send("q", b"x")
            await asyncio.sleep(MOMENT_SECONDS)
            cut_power(site, "n1")

        await quiet_pair(site)
        await in_a_client(site, write)
        site.start("n1", "n3")
        await site.until("an exit, or the cluster", lambda: site.exits or site.is_settled())
        assert not site.exits

    play(scenario)


def test_a_lone_job_usually_costs_at_most_21_syncs():
    syncs = Counter()

    def count(_number, operation, path):
        if operation == "sync":
            syncs[PATH if path == PATH else "logs"] += 1

    async def work(consumer):
        async for message in consumer:
            await message.ack()

    async def run_jobs(client):
        costs = []
        async with client.consumer("q") as consumer:
            working = asyncio.create_task(work(consumer))
            await asyncio.sleep(3)
            for _ in range(15):
                syncs.clear()
                await client.send("q", b"x")
                await asyncio.sleep(5 * PAUSE_SECONDS)
                costs.append(syncs.copy())
        await working
        return costs

    async def scenario(site):
        for name in NAMES:
            site.machine(name).disk.on_operation = count
        costs = await in_a_client(site, run_jobs)
        # A node syncs two entries, a mark after each, and `generations` three times.
        assert 0 < median(each["logs"] for each in costs) <= 4 * len(NAMES)
        assert 0 < median(each[PATH] for each in costs) <= 3 * len(NAMES)

    play(scenario)
