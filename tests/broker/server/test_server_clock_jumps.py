"""Timers survive wrong clocks: through real nodes and the client, in virtual time."""

import asyncio

import pytest
from support.server_world import SECOND, ServerCluster

from raftq.log.host.tuning import Tuning

DAY = 86_400
CONFIRM = 8
TUNING = Tuning(clock_confirm_us=CONFIRM * SECOND, expire_us=SECOND)
SIZES = pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")], ids=["one", "three"])


def jump(world, seconds):
    """Set every clock, the client's too."""
    for machine in world.machines.values():
        machine.clock.jump_wall(seconds * SECOND)


def now(world):
    return world.client_environment.clock.wall() / SECOND


def restart(world, *, down=0, reboot=False):
    for name in world.names:
        if reboot:
            world.machines[name].power_loss()
            del world.nodes[name]
        else:
            world.kill(name)
    world.run(down)
    world.start()


def leader(world):
    return world.group(world.leader(1), 1)


def send_backlog(world):
    async def scenario(client):
        await client.create_queue("backlog")
        await client.send("backlog", b"expires", ttl=3_600)
        await client.send("backlog", b"delayed", delay=3_600)

    world.carry_out(scenario)


def assert_ready(world, body):
    async def scenario(client):
        messages = await client.receive("backlog", max_messages=10, wait=3)
        assert [message.body for message in messages] == [body]

    world.carry_out(scenario)


def assert_timers_are_on_time(world, queue="timers"):
    async def scenario(client):
        clock = asyncio.get_running_loop().time
        await client.create_queue(queue, visibility_timeout=4, backoff=None)
        await client.send_many(queue, [b"visibility", b"retry"])
        begun = clock()
        await client.receive(queue, wait=5)
        await client.nack(await client.receive(queue, wait=5), delay=3)
        await client.send(queue, b"delay", delay=1)
        await client.send(queue, b"at", deliver_at=now(world) + 2)
        await client.send(queue, b"expired", delay=0.5, ttl=0.5)
        for seconds, body in enumerate([b"delay", b"at", b"retry", b"visibility"], 1):
            (message,) = await client.receive(queue, wait=5)
            assert message.body == body
            assert clock() - begun == pytest.approx(seconds, abs=0.4)
            await client.ack([message])

    world.carry_out(scenario)


@pytest.mark.soak_cases("idle-three", "writes-one", "new leader-one")
@SIZES
@pytest.mark.parametrize("during", ["idle", "writes", "new leader", "restart"])
def test_a_brief_jump_expires_nothing(names, during):
    with ServerCluster(*names, groups=1, tuning=TUNING) as world:
        send_backlog(world)
        jump(world, DAY)
        if during == "writes":
            assert_a_delay_is_on_time(world)
        elif during == "new leader":
            world.kill(old := world.leader(1))
            world.run(1)
            world.start(old)
        elif during == "restart":
            restart(world)
        world.run(3)
        jump(world, -DAY)
        world.run(CONFIRM + 1)
        assert_ready(world, b"expires")
        assert_timers_are_on_time(world)


def assert_a_delay_is_on_time(world):
    async def scenario(client):
        await client.create_queue("during")
        await client.send("during", b"x", delay=1)
        assert await client.receive("during", wait=0.8) == []
        assert len(await client.receive("during", wait=0.4)) == 1

    world.carry_out(scenario)


@SIZES
def test_a_lasting_jump_takes_effect_after_the_period(names):
    with ServerCluster(*names, groups=1, tuning=TUNING) as world:
        send_backlog(world)
        before = leader(world).raft.log_time()
        jump(world, DAY)
        world.run(CONFIRM - 1)
        assert leader(world).raft.log_time() - before < CONFIRM * SECOND
        world.run(2)
        assert_ready(world, b"delayed")
        assert leader(world).leadership.log_time_alarm.count == 1


@SIZES
def test_a_boot_with_clocks_that_are_ahead_loses_no_message_of_a_default_queue_or_log(names):
    async def fill(client):
        await client.create_queue("q")
        await client.create_queue("log", retain="log")
        await client.send("log", b"record")
        await client.send("q", b"rejected")
        await client.nack(await client.receive("q", wait=5), reject=True)
        await client.send("q", b"plain")
        await client.send("q", b"delayed", delay=DAY)
        await client.send("q", b"expires", ttl=DAY)

    async def check(client):
        assert [each.body for each in await client.receive("q", max_messages=9, wait=5)] == [b"plain", b"delayed"]
        assert [each.body for each in await client.dead_letters("q")] == [b"rejected", b"expires"]
        assert [each.body async for each in client.reader("log", follow=False)] == [b"record"]

    with ServerCluster(*names, groups=1, tuning=TUNING) as world:
        world.carry_out(fill)
        jump(world, 400 * DAY)
        restart(world, reboot=True)
        world.run(3 * CONFIRM)
        world.carry_out(check)


@pytest.mark.parametrize("reboot", [False, True])
def test_downtime_counts_at_once(reboot):
    with ServerCluster(groups=1, tuning=TUNING) as world:
        send_backlog(world)
        restart(world, down=DAY, reboot=reboot)
        assert_ready(world, b"delayed")


@pytest.fixture
def ahead(request):
    """A cluster whose log is a day ahead: its machines booted with wrong clocks."""
    with ServerCluster(*getattr(request, "param", ()), groups=1, tuning=TUNING, start=False) as world:
        jump(world, DAY)
        world.start()
        send_backlog(world)
        jump(world, -DAY)
        restart(world, reboot=True)
        assert leader(world).raft.lead_us() > (DAY - 10) * SECOND
        yield world


@pytest.mark.parametrize("ahead", [("n1",), ()], ids=["one", "three"], indirect=True)
def test_a_log_that_is_ahead_has_working_timers(ahead):
    assert_timers_are_on_time(ahead)
    alarms = leader(ahead).leadership.log_time_alarm.count
    assert_ready(ahead, b"expires")
    assert leader(ahead).leadership.log_time_alarm.count == alarms
    restart(ahead, down=5)
    assert_timers_are_on_time(ahead, "restarted")
    ahead.until(lambda: ahead.digests_agree(1))


def test_a_log_that_is_ahead_orders_and_finds_by_wall_time(ahead):
    async def scenario(client):
        await client.create_queue("events", ordering="timestamp", reorder_window=2)
        begun = now(ahead)
        for age in (0, 1, 0.5):
            await client.send("events", b"%g" % age, timestamp=begun - age)
        await asyncio.sleep(2.5)
        messages = await client.receive("events", max_messages=10)
        assert [message.body for message in messages] == [b"1", b"0.5", b"0"]
        await client.send("events", b"late", timestamp=begun - 10)
        assert (await client.describe_queue("events")).counts.dead == 1

        await client.create_queue("log")
        await client.send("log", b"old")
        await asyncio.sleep(2)
        await client.send("log", b"new")
        await client.subscribe("log", "recent", start=now(ahead) - 1)
        messages = await client.receive("log", subscription="recent", max_messages=10)
        assert [message.body for message in messages] == [b"new"]

    ahead.carry_out(scenario)


@pytest.mark.parametrize("event", ["new leader", "restart"])
def test_an_idle_log_that_is_ahead_keeps_the_time_that_passed(ahead, event):
    before = leader(ahead).raft.log_time()
    ahead.run(25)
    if event == "restart":
        restart(ahead)
    else:
        ahead.kill(ahead.leader(1))
    passed = leader(ahead).raft.log_time() - before
    assert (19 if event == "restart" else 24.9) * SECOND < passed < 27 * SECOND


@pytest.mark.parametrize("seconds", [1, DAY])
def test_log_time_does_not_go_back_with_the_clocks(seconds):
    async def send(client):
        await client.send("times", b"x")

    async def log_times(client):
        reader = client.reader("times", follow=False)
        return [message.source.log_time_us(message.offset) async for message in reader]

    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.carry_out(lambda client: client.create_queue("times", partitions=1))
        world.carry_out(send)
        events = [
            lambda: world.run(0.2),
            lambda: world.run(CONFIRM + 1),
            lambda: restart(world, reboot=True),
            lambda: world.kill(world.leader(1)),
        ]
        for event in events:
            jump(world, -seconds)
            event()
            world.carry_out(send)
        times = world.carry_out(log_times)
    assert len(times) == 1 + len(events)
    assert times == sorted(times), "log time went back"


@SIZES
def test_clocks_set_back_for_good_stop_no_timer(names):
    with ServerCluster(*names, groups=1, tuning=TUNING) as world:
        send_backlog(world)
        jump(world, -DAY)
        assert_a_delay_is_on_time(world)
        world.run(CONFIRM)
        assert_timers_are_on_time(world)
        jump(world, DAY)
        world.run(CONFIRM + 1)
        assert_timers_are_on_time(world, "corrected")
        assert_ready(world, b"expires")


def test_deliver_at_is_on_time_when_only_the_nodes_clocks_are_behind():
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        send_backlog(world)
        world.machines["n1"].clock.jump_wall(-DAY * SECOND)
        assert_timers_are_on_time(world, "unconfirmed")
        world.run(CONFIRM)
        assert_timers_are_on_time(world, "confirmed")


def test_a_log_that_is_ahead_reports_wall_times(ahead):
    async def scenario(client):
        await client.create_queue("waits")
        await client.send("waits", b"x", delay=100)
        (reason,) = [each for each in await client.why("waits") if each.code == "delayed"]
        assert reason.facts["until"] / SECOND == pytest.approx(now(ahead) + 100, abs=1)

    ahead.carry_out(scenario)


@pytest.mark.parametrize("is_leader", [True, False])
def test_one_clock_that_stays_ahead_expires_nothing(is_leader):
    with ServerCluster(groups=1, tuning=TUNING) as world:
        send_backlog(world)
        wrong = next(name for name in world.names if (name == world.leader(1)) == is_leader)
        world.machines[wrong].clock.jump_wall(DAY * SECOND)
        world.run(3 * CONFIRM)
        assert_ready(world, b"expires")
