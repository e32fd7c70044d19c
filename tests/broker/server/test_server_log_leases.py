"""A lease keeps the entries and files that a reader needs, until it ends or the disk fills."""

import asyncio

import pytest
from support.leased_logs import TUNING, churn, deferred, source_of
from support.server_world import SECOND, ServerCluster

from raftq.broker.server import log_leases
from raftq.errors import InvalidArgument
from raftq.past.cluster import _LeaderLog
from raftq.past.lives import history
from raftq.past.states import queue_at

LEASE = {"do": "log_lease", "lease": 7, "holder": "test", "ttl_us": 30 * SECOND}


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(churn)
        yield world


def test_listed_files_stay_as_they_were_while_compaction_goes_on(world):
    def files(group, **lease):
        control = world.connect_tool().control
        listing = control(do="log_files", group=group, **lease)
        lengths = dict.fromkeys(listing["names"], 100_000) | dict([listing["tail"]])
        return {
            name: control(do="log_read", group=group, file=name, position=0, length=length, **lease)["data"]
            for name, length in lengths.items()
        }

    world.connect().control(**LEASE)
    before = [files(group, lease=7) for group in (0, 1)]
    for _ in range(2):
        world.carry_out(churn)
    assert [files(group, lease=7) for group in (0, 1)] == before
    assert before[0].keys() - files(0).keys()
    now = files(1)
    gone = " ".join(before[1].keys() - now.keys())
    assert all(kind in gone for kind in ("segment", "snapshot", ".kept"))
    assert all(now[name] != before[1][name] for name in ("horizon", "kept"))


@pytest.mark.parametrize("end", ["release", "expiry", "full disk", "restart"])
def test_the_end_of_a_lease_frees_its_files_and_entries(world, end):
    wire, held = world.connect_tool(), world.group("n1", 1).applied_index
    wire.control(**LEASE, after=[[1, held]])
    wire.control(do="log_files", group=1, lease=7)
    world.carry_out(churn)
    wire = world.connect()
    assert deferred(world)
    assert world.group("n1", 1).log.extent.gone_through <= held
    assert [each["holder"] for each in wire.control(do="status")["log_leases"]] == ["test"]
    if end == "release":
        wire.control(**LEASE | {"ttl_us": 0})
    elif end == "full disk":
        disk = world.machines["n1"].disk
        disk.capacity_bytes = disk.used_bytes + TUNING.sizes.pressed_bytes * 9 // 8
        assert wire.control(**LEASE) == {"refused": "the disk is nearly full"}
    elif end == "restart":
        world.kill("n1")
        world.start()
    world.run(35 if end == "expiry" else 5)
    assert not deferred(world)
    assert world.group("n1", 1).log.extent.gone_through > held
    assert world.connect().control(do="status")["log_leases"] == []


def test_a_lease_on_all_groups_survives_restarts_until_it_expires(world):
    held = world.group("n1", 1).applied_index
    world.connect().control(**LEASE, hold_others=True)
    world.carry_out(churn)
    for holders in (["test"], []):
        world.kill("n1")
        world.start()
        world.run(5)
        leases = world.connect().control(do="status")["log_leases"]
        assert [each["holder"] for each in leases] == holders
        assert (world.group("n1", 1).log.extent.gone_through <= held) == bool(holders)
        world.run(30)


@pytest.mark.parametrize("fault", ["full disk", "damage"])
def test_a_node_starts_without_a_stored_lease_that_it_cannot_keep(world, fault):
    disk, held = world.machines["n1"].disk, world.group("n1", 1).applied_index
    world.connect().control(**LEASE, hold_others=True)
    world.carry_out(churn)
    if fault == "full disk":
        disk.capacity_bytes = disk.used_bytes + TUNING.sizes.pressed_bytes * 9 // 8
    else:
        world.nodes["n1"].host.environment.disk.open("log-leases").write(0, (b"damaged",))
    world.kill("n1")
    world.start()
    world.run(5)
    assert world.connect().control(do="status")["log_leases"] == []
    assert world.group("n1", 1).log.extent.gone_through > held


def test_compaction_follows_an_advancing_lease_on_every_replica():
    def gone(group):
        return [world.group(name, group).log.extent.gone_through for name in world.names]

    async def scenario(client):
        async with source_of(client) as source, source.lease("test", hold_others=True, seconds=3) as lease:
            await churn(client)
            assert gone(0) == gone(1) == [0, 0, 0]
            lease.after = {group: world.group("n1", group).applied_index for group in (0, 1)}
            await churn(client)
            assert not lease.problems
            for group, index in lease.after.items():
                assert all(0 < each <= index for each in gone(group))
        await asyncio.sleep(3)
        assert all(min(gone(group)) > index for group, index in lease.after.items())

    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.carry_out(scenario)


def test_slow_replays_finish_although_the_log_moves_on(world, monkeypatch):
    snapshot = _LeaderLog.snapshot

    async def scenario(client):
        async def slowly(record, start):
            await churn(client)
            return await snapshot(record, start)

        monkeypatch.setattr(_LeaderLog, "snapshot", slowly)
        async with source_of(client) as source:
            [then] = await queue_at(source, "events", index=world.group("n1", 1).applied_index)
            assert then.next_offset == 20
            assert await history(source, "events", 39)

    world.carry_out(scenario)
    assert world.connect().control(do="status")["log_leases"] == []


def test_a_reader_works_without_a_lease(world, monkeypatch):
    async def scenario(client):
        async with source_of(client) as source, source.lease("test") as lease:
            assert list(lease.problems.values()) == ["the node has 0 leases already"]
            assert await history(source, "events", 19)

    monkeypatch.setattr(log_leases, "LEASES_MAX", 0)
    world.carry_out(scenario)
    for bad in {"holder": "\x1b[2J"}, {"ttl_us": 3_601 * SECOND}, {"after": [1]}:
        with pytest.raises(InvalidArgument):
            world.connect().control(**LEASE | bad)
