"""A forced recovery keeps the kept files, prefers a replica that has them, and can give up lost ones."""

import asyncio
import json
from contextlib import suppress

import pytest
from support.backup_world import back_up, in_new_cluster, new_repository
from support.kept_copies import check_unharmed, churn, groups
from support.kept_files import EVENTS, LOSSES, TUNING, accept_loss, age, check_all_is_there, find, kept_paths
from support.lost_majority import Offline
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq.broker.partition_copy import copy_partitions
from raftq.broker.queue.commands.retention_commands import SetHold, encode_set_hold
from raftq.broker.server.admin.cluster_status import group_status
from raftq.broker.server.controller import partition_moves
from raftq.broker.server.replicas import recover, replica_manifest
from raftq.cli.cluster.recover import recover as command
from raftq.errors import OffsetOutOfRange


def aged(*names):
    world = ServerCluster(*names, groups=1, tuning=TUNING)
    world.carry_out(age)
    world.run(5)
    return world


async def events_with_gaps(client):
    found, reader = [], client.reader("events", follow=False)
    while EVENTS[-1] not in found:
        found.append("gap")
        with suppress(OffsetOutOfRange):
            found[-1] = (await anext(reader)).body
    return found


def test_a_copied_replica_has_the_kept_files_even_without_their_manifest():
    def work(environment):
        identity, _ = recover.examine(environment)
        replica_manifest.move_aside(environment.disk, 1, 7)
        reports = [recover.examine_aside(environment, 1, name := replica_manifest.aside(1, 7))]
        recover.check(identity, reports, [1])
        recover.decide(environment, identity, reports, [1], source=name)
        recover.finish(environment)

    with aged("n1") as world:
        world.kill("n1")
        LOSSES["manifest"](world.machines["n1"].disk)
        Offline(world, "n1").run(work)
        world.start("n1")
        world.carry_out(check_all_is_there)


def test_the_command_prefers_a_complete_survivor(tmp_path, capsys):
    def run(name, **options):
        command(tmp_path / name, yes=True, as_json=True, **options)
        return json.loads(capsys.readouterr().out)

    with aged() as world:
        for name in "n1", "n2":
            world.kill(name)
            disk = world.machines[name].disk
            if name == "n1":
                disk.flip_bit(*find(disk, EVENTS[3]))
            for path in disk.paths():
                (copy := tmp_path / name / path).parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(disk.contents(path))
    reports = [run("n1"), run("n2")]
    assert [each["groups"][1]["lost_messages"] for each in reports] == [1, 0]
    (survivors := tmp_path / "survivors.json").write_text("\n".join(map(json.dumps, reports)))
    plan = run("n1", survivors=survivors, dry_run=True)
    assert [each["node"] for each in plan["sources"]] == ["n1", "n2"]
    assert run("n1", group=[1], accept_loss=True)["recovered"]
    assert run("n1")["groups"][1]["lost_messages"] == 0


def test_a_loss_that_every_replica_has_is_accepted():
    async def check(client):
        assert await events_with_gaps(client) == [*EVENTS[:3], "gap", *EVENTS[4:]]
        assert not await client.dead_letters("jobs")
        await churn(client, 1)

    with aged() as world:
        leader = world.group(world.leader(1), 1)
        for each in leader.machine.kept():  # Below messages that are gone.
            hold = encode_set_hold(SetHold(each.queue, 0, name="mirror", offset=0, target="west"))
            world.machines[world.leader(1)].process.call(leader.propose, hold, b"", lambda *_: None)
        world.run(1)
        for name, group in zip(world.nodes, groups(world), strict=True):
            for body in b"old", EVENTS[3]:
                world.machines[name].disk.flip_bit(*find(world.machines[name].disk, body))
            world.machines[name].process.call(list, group.log.scrub())
        world.run(5)
        for status in [group_status(each) for each in groups(world)]:
            assert (status["is_incomplete"], status["leader"]) == (True, None)
            assert status["kept_bytes"]
        world.kill("n1")
        accept_loss(world, "n1")
        world.until(lambda: len(world.group("n1", 1).raft.membership.voters) == 3, 60)
        world.until(lambda: not world.group("n1", 1).raft.membership.outgoing, 60)  # It needs n1 until then.
        world.kill("n1")
        world.carry_out(check)
        back_up(world, repository := new_repository())
        assert not world.failures
    in_new_cluster(repository, check)


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"retain": "log"}], ids=str)
def test_lost_messages_are_discarded_in_every_state(options):
    async def fill(client):
        await client.create_queue("q", visibility_timeout=600, **options)
        for key in b"abcd":
            await client.send("q", b"first", key=bytes([key]))
        dead, delayed, _held = await client.receive("q", max_messages=3)
        await dead.nack(reject=True)
        await delayed.nack(delay=600)
        await client.send("q", b"scheduled", key=b"e", delay=600)
        await age(client)

    async def check(client):
        await client.send("q", b"second", key=b"c")
        assert [each.body for each in await client.receive("q", wait=1)] == [b"second"]
        [found] = (await client.describe_queue("q")).subscriptions.values()
        assert (found.discarded, found.dead, found.delayed, found.in_flight) == (5, 0, 0, 1)

    with Sites(groups=(1, 1), tuning=TUNING) as sites:
        world = sites.east
        task = world.client_process.spawn(fill(sites.client(world)))
        world.until(task.done)
        task.result()
        world.run(5)
        world.kill("e1")
        LOSSES["all"](world.machines["e1"].disk)
        accept_loss(world, "e1")
        sites.run(check, world)


def test_a_standby_is_promoted_without_what_it_lost():
    async def follow(east, west):
        await age(east)
        for _ in range(10):
            await churn(east, 10)
            await sync(east, west)

    with Sites(groups=(1, 1), tuning=TUNING) as sites:
        sites.run(follow)
        world, disk = sites.west, sites.west.machines["w1"].disk
        world.run(5)
        check_unharmed(world)
        world.kill("w1")
        disk.flip_bit(*find(disk, EVENTS[3]))
        assert accept_loss(world, "w1") == 1
        sites.run(lambda west: west.cluster.promote("events"), world)
        assert sites.run(events_with_gaps, world) == [*EVENTS[:3], "gap", *EVENTS[4:]]


@pytest.mark.parametrize("side", ["source", "target"])
def test_a_loss_in_the_last_step_of_a_move_is_accepted(side, monkeypatch):
    async def move(client):
        await age(client)
        await asyncio.sleep(5)
        source = (await client.describe_queue("events")).partitions[0].group
        await client.cluster.move_partition("events", 0, 3 - source, wait=False)
        await asyncio.sleep(2)
        if side == "source":
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(client.cluster.cancel_move("events", 0), 1)
        for name in "abcd":
            await client.create_queue(name, audit_retention=0)
            for _ in range(30):
                await client.send(name, bytes(8_000))
                await client.ack(await client.receive(name, wait=5))
        await asyncio.sleep(5)

    async def check(client):
        assert await events_with_gaps(client) == [*EVENTS[:3], "gap", *EVENTS[4:]]
        [found] = (await client.describe_queue("events")).subscriptions.values()
        assert found.discarded == 1

    async def copy_without_deciding(copies):
        await copy_partitions(copies)
        await asyncio.Event().wait()

    monkeypatch.setattr(partition_moves.PartitionMover, "_follow", lambda *_: asyncio.sleep(0))
    if side == "source":
        monkeypatch.setattr(partition_moves, "copy_partitions", copy_without_deciding)
    with ServerCluster("n1", groups=2, tuning=TUNING) as world:
        world.carry_out(move)
        phases = {t.phase: g.group for g in groups(world) for t in g.machine.transits.values()}
        group = phases["fenced" if side == "source" else "verified"]
        disk = world.machines["n1"].disk
        world.kill("n1")
        monkeypatch.undo()
        for path in kept_paths(disk):
            if f"group-{group}" in path and EVENTS[3] in disk.contents(path):
                disk.flip_bit(path, disk.contents(path).index(EVENTS[3]))
        assert accept_loss(world, "n1", group) == 1
        world.carry_out(check)
        assert not world.failures
