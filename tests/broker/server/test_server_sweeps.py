"""A purge or redrive in many steps is still one call with the right total, whoever dies midway."""

import asyncio

import pytest
from support.server_world import QUIET, ServerCluster

from raftq.base.wire.errors import NotLeader
from raftq.broker.queue.administration import operations
from raftq.broker.queue.administration import sweeps as steps
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.producing import admit
from raftq.broker.queue.state import sweeps
from raftq.broker.server.admin import queues, reasons, sweep
from raftq.broker.server.routing.calls import NodeCalls
from raftq.client.administration.queues import Administration
from raftq.errors import InvalidArgument, QueueFull, RaftqError


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(sweeps, "STEP_SPANS", 2)
    with ServerCluster() as world:
        world.until(lambda: all(node.metadata.machine for node in world.nodes.values()))
        world.until(lambda: all(node.metadata.machine.level >= 3 for node in world.nodes.values()))
        # Some tests have short timeouts, which the start of the groups must not use up.
        metadata = world.nodes["n1"].metadata.machine
        world.until(lambda: any(each.group and each.state == "active" for each in metadata.groups()))
        yield world


async def fail_every_second(client, *, reject, partitions=2):
    await client.create_queue("jobs", partitions=partitions)
    left = 80 * partitions
    await client.send_many("jobs", [b"x"] * left, keys=[b"%d" % at for at in range(left)])
    while left:
        for message in await client.receive("jobs", max_messages=80, wait=1):
            left -= 1
            if left % 2:
                await message.ack()
            elif reject:
                await message.nack(reason="no use", reject=True)
            else:
                await message.nack(delay=3_600)


def sweeping(world):
    """The nodes that lead a group with a sweep that has taken some messages and has not ended."""
    return [
        name
        for name, node in world.nodes.items()
        for group in node.host.groups.values()
        if group.leading and group.group
        for queue, _, _ in group.machine.partitions()
        for partition in group.machine.partitions_of(queue)
        for progress in partition.subscriptions["default"].sweeps
        if progress.stage == sweeps.RUNNING and sum(progress.counts.values()) > 4
    ]


@pytest.mark.soak_cases("False-n2", "True-n1", "True-n3")
@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
@pytest.mark.parametrize("is_redrive", [False, True])
def test_a_node_dies_midway(world, victim, is_redrive):
    async def total(client):
        if is_redrive:
            return (await client.redrive("jobs")).count
        return await client.purge_queue("jobs")

    async def scenario(client):
        await fail_every_second(client, reject=is_redrive)
        call = asyncio.ensure_future(total(client))
        while len(sweeping(world)) < 2:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.000_2)
        world.kill(victim)
        await client.send_many("jobs", [b"later"] * 3)
        assert await call == 80
        described = await client.describe_queue("jobs")
        assert (described.ready, described.delayed, described.dead) == (3 + 80 * is_redrive, 0, 0)

    world.carry_out(scenario)
    assert not world.failures


def test_a_sweep_that_outlasts_an_attempt_is_still_one_call(world, monkeypatch):
    monkeypatch.setattr(sweep, "_ATTEMPT_US", 0)

    async def scenario(client):
        await fail_every_second(client, reject=False)
        call = asyncio.ensure_future(client.purge_queue("jobs"))
        await asyncio.sleep(0.2)
        monkeypatch.undo()
        await client.send("jobs", b"later")
        assert await call == 80
        assert (await client.describe_queue("jobs")).ready == 1

    world.carry_out(scenario)


@pytest.mark.parametrize("is_redrive", [False, True])
def test_a_call_outlasts_the_timeout_while_it_runs(world, monkeypatch, is_redrive):
    world.carry_out(lambda client: fail_every_second(client, reject=is_redrive))
    # Leaders commit empty steps throughout the pauses. On a slow network there are fewer to simulate.
    world.fabric.set_latency(QUIET._replace(micros_min=10_000, micros_max=12_000))

    async def scenario(client):
        clock = asyncio.get_running_loop().time
        step, began = steps._SweepRunner.run, clock()
        # Replicas must agree, so the pause is in log time.
        monkeypatch.setattr(
            steps._SweepRunner, "run", lambda self, most: step(self, most) if self._now % 1_000_000 < 200_000 else []
        )
        total = await (client.redrive("jobs") if is_redrive else client.purge_queue("jobs"))
        assert (total.count if is_redrive else total) == 80
        assert clock() - began > 1

    world.carry_out(scenario, timeout=0.3)


@pytest.mark.parametrize("call", ["purge_dead", "redrive"])
def test_a_client_that_does_not_identify_its_calls_gets_the_total(world, monkeypatch, call):
    monkeypatch.setattr(sweep, "_ATTEMPT_US", 0)
    monkeypatch.setattr(Administration, "_call_until_done", Administration._call)

    async def scenario(client):
        await fail_every_second(client, reject=True)
        total = await getattr(client, call)("jobs")
        assert (total.count if call == "redrive" else total) == 80

    world.carry_out(scenario)


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ({"message_ttl": 600}, {"semantics": "sqs"}),
        ({"ordering": "key"}, {"semantics": "sqs"}),
        ({"ordering": "key", "semantics": "sqs"}, {"delay": 5}),
    ],
    ids=str,
)
def test_a_change_that_visits_a_large_backlog_is_refused(world, monkeypatch, options, change):
    monkeypatch.setattr(queues, "MAX_RECONFIGURED_MESSAGES", 5)

    async def scenario(client):
        before = await client.create_queue("jobs", partitions=2, **options)
        for number in range(6):
            await client.send("jobs", b"x", key=b"%d" % number)
        with pytest.raises(InvalidArgument, match="over 5 messages"):
            await client.update_queue("jobs", **change)
        assert (await client.get_queue("jobs")).config == before.config
        await client.update_queue("jobs", visibility_timeout=7)
        await client.purge_queue("jobs")
        await client.send("jobs", b"x", key=b"k")
        await client.update_queue("jobs", **change)

    world.carry_out(scenario)


@pytest.mark.parametrize("makes_room", [False, True])
def test_a_redrive_waits_for_room_until_its_timeout(world, monkeypatch, makes_room):
    monkeypatch.setattr(sweep, "_ATTEMPT_US", 0)
    world.carry_out(lambda client: fail_every_second(client, reject=True, partitions=1))

    async def scenario(client):
        await client.update_queue("jobs", max_messages=39)
        call = asyncio.ensure_future(asyncio.wait_for(client.redrive("jobs"), 5))
        if makes_room:
            await asyncio.sleep(0.3)
            await client.update_queue("jobs", max_messages=40)
            assert (await call).count == 40
        else:
            with pytest.raises(QueueFull):
                await call
            assert (await client.describe_queue("jobs")).dead == 40

    world.carry_out(scenario, timeout=1)


@pytest.mark.parametrize(("is_partial", "outcome"), [(False, "not_applied"), (True, "unknown")])
def test_a_refused_redrive_says_whether_it_did_anything(world, is_partial, outcome):
    async def scenario(client):
        await client.create_queue("jobs", partitions=2)
        await client.send_many("jobs", [b"x"] * 20, keys=[b"%d" % at for at in range(20)])
        found = await client.receive("jobs", max_messages=20)
        for partition, count in enumerate([1 if is_partial else 3, 3]):
            own = [each for each in found if each.partition == partition]
            await client.nack(own[:count], reject=True)
            await client.ack(own[count:])
        await client.update_queue("jobs", max_messages=4)
        with pytest.raises(QueueFull) as refused:
            await client.redrive("jobs")
        assert refused.value.outcome == outcome
        assert (await client.describe_queue("jobs")).ready == is_partial

    world.carry_out(scenario, timeout=0.5)


def test_a_purge_that_misses_a_partition_has_an_unknown_outcome(world, monkeypatch):
    send = NodeCalls.send

    def without_last_leader(self, fields, done=lambda _: None, *, node=None):
        if "header" in fields and decode(fields["header"]).partition == 1:
            done(NotLeader(None))
        else:
            send(self, fields, done, node=node)

    async def scenario(client):
        await client.create_queue("jobs", partitions=2)
        await client.send_many("jobs", [b"x"] * 20, keys=[b"%d" % at for at in range(20)])
        with monkeypatch.context() as patch:
            patch.setattr(NodeCalls, "send", without_last_leader)
            patch.setattr(sweep, "_RETRY_US", 0)
            with pytest.raises(RaftqError) as failed:
                await client.purge_queue("jobs")
        assert 0 < (await client.describe_queue("jobs")).ready < 20
        assert failed.value.outcome == "unknown"

    world.carry_out(scenario, timeout=0.5)


def test_deleting_a_subscription_waits_for_its_sweep(world):
    async def scenario(client):
        await fail_every_second(client, reject=False, partitions=1)
        await client.subscribe("jobs", "other", start="latest")
        await client.unsubscribe("jobs", "default", force=True)
        assert list((await client.describe_queue("jobs")).subscriptions) == ["other"]
        with pytest.raises(InvalidArgument, match="no subscription"):
            await client.purge_dead("jobs")

    world.carry_out(scenario)


def test_subscribe_waits_until_its_subscription_has_the_backlog(world, monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)

    async def scenario(client):
        await fail_every_second(client, reject=False, partitions=1)
        await client.subscribe("jobs", "late")
        received = await client.receive("jobs", subscription="late", max_messages=1)
        assert len(received) == 1
        await client.purge_queue("jobs")
        received += await client.receive("jobs", subscription="late", max_messages=80)
        assert len(received) == 40

    world.carry_out(scenario)


def test_the_limit_on_failed_messages_is_explained_and_lifts(world, monkeypatch):
    for module in (admit, reasons):
        monkeypatch.setattr(module, "MAX_FAILED_SPANS", 40)

    async def scenario(client):
        await fail_every_second(client, reject=True, partitions=1)
        with pytest.raises(QueueFull, match="redrive or purge"):
            await client.send("jobs", b"x")
        assert (await client.why("jobs"))[0].code == "too_many_failed"
        assert await client.purge_dead("jobs") == 40
        await client.send("jobs", b"x")

    world.carry_out(scenario, timeout=3)
