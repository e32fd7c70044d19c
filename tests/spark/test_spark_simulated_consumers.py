"""The estimate of handling times and the played slots, against consumers that note the truth."""

import asyncio
from collections import Counter, defaultdict
from itertools import pairwise
from statistics import fmean

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from consumers_world import Workload, new_client, record
from support.server_world import SECOND, ServerCluster

from raftq.base.task_groups import together
from raftq.errors import InvalidArgument, Timeout
from raftq.spark.pipeline.consumers.consumer_slots import ConsumerSlots, ScriptedMessage
from raftq.spark.pipeline.consumers.handling_times import busy_slots, estimate
from raftq.spark.pipeline.consumers.scripts import ScriptAction, ScriptStep, script_of


def step(action=ScriptAction.ACK, seconds=0.0, *, retry=0.0, error=""):
    return ScriptStep(action, round(seconds * SECOND), error, round(retry * SECOND), 0, is_recorded=True)


class Replay:
    """Slots on the queue "jobs", whose bodies are positions in `scripts`."""

    def __init__(self, world, client, scripts):
        self.world = world
        self.client = client
        self.scripts = scripts
        self.starts = defaultdict(list)
        """By message, the seconds after the start of the replay at which a slot got it."""

    def seconds(self):
        return (self.client.wall_us() - self.begun) / SECOND

    async def find_job(self, message):
        if not message.body.isdigit():
            raise InvalidArgument("a foreign message")
        self.starts[int(message.body)].append(self.seconds())
        return ScriptedMessage(self.scripts[int(message.body)])

    async def run(self, count, publish=None, *, typical=1.0, keys=None, keys_in_turn=False):
        async def publish_all():
            if publish is None:
                bodies = [b"%d" % number for number in range(len(self.scripts))]
                await self.client.send_many("jobs", bodies, keys=keys)
            else:
                await publish()
            published.set()

        published = asyncio.Event()
        queue = await self.client.queue_info("jobs")
        self.begun = self.client.wall_us()
        slots = ConsumerSlots(
            self.client,
            queue,
            "default",
            self.find_job,
            count=count,
            typical_us=typical * SECOND,
            keys_in_turn=keys_in_turn,
        )
        await together([slots.run(published), publish_all()])
        return slots.tally.figures(count)


def simulate(scripts, scenario, **options):
    async def whole(admin):
        await admin.create_queue("jobs", **options)
        async with new_client(world, timeout=2) as client:
            await scenario(Replay(world, client, scripts), admin)

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(whole, seconds=3_000)


WORKLOADS = {
    "no prefetch": Workload(0.2, is_constant=True, slots=4, prefetch=4),
    "default prefetch": Workload(0.05, slots=4),
    "processes": Workload(0.2, processes=3, prefetch=1),
    "large prefetch": Workload(0.2, is_constant=True, slots=4, prefetch=20),
    "slowdown": Workload(1.1, is_constant=True, slots=10, prefetch=20, slowdown=2),
    "quick handler": Workload(0.002, messages=600, burst=500, load=0.3),
}


@pytest.mark.soak_cases("processes", "large prefetch", "quick handler")
@pytest.mark.parametrize("name", WORKLOADS)
def test_the_recorded_slots_give_the_recorded_waits(name, tmp_path):
    workload = WORKLOADS[name]
    truth, attempts = record(workload, tmp_path)
    by_message = defaultdict(list)
    for attempt in estimate(attempts):
        by_message[attempt.partition, attempt.offset].append(attempt)
    places = sorted(truth)
    scripts = [script_of(by_message[place], typical=0, speed=1) for place in places]
    handling = fmean(one.handling for one in truth.values())
    wait = fmean(one.started - one.sent for one in truth.values())
    slots = workload.processes * workload.slots
    assert fmean(script[-1].hold for script in scripts) / SECOND == pytest.approx(handling, rel=0.15, abs=0.001)
    assert busy_slots(one for of_message in by_message.values() for one in of_message) == slots

    async def scenario(replay, _admin):
        async def publish():
            async with replay.client.producer("jobs") as producer:
                for number, place in enumerate(places):
                    sent = truth[place].sent - truth[places[0]].sent
                    if sent > replay.seconds():
                        await asyncio.sleep(sent - replay.seconds())
                    await producer.submit(b"%d" % number)

        figures = await replay.run(slots, publish, typical=handling)
        assert figures.wait_seconds["mean"] == pytest.approx(wait, rel=0.25)

    simulate(scripts, scenario)


def test_a_backlog_of_equal_jobs_is_not_taken_for_a_slot_for_each_prefetched_one(tmp_path):
    workload = Workload(0.05, is_constant=True, prefetch=10, messages=100, burst=98)
    # The first ack's delay can hide whether there is a second slot, but not whether there are five.
    assert busy_slots(estimate(record(workload, tmp_path).attempts)) <= 2


def test_the_wait_behind_messages_of_other_groups_is_mostly_taken_off(tmp_path):
    truth, attempts = record(Workload(0.2, partitions=3, prefetch=10, messages=200, burst=150), tmp_path)
    estimated = [one.handling for one in estimate(attempts) if one.outcome == "acked"]
    in_flight = [one.ended - one.delivered for one in attempts]
    handling_us = fmean(one.handling for one in truth.values()) * SECOND
    assert fmean(in_flight) > 4 * handling_us
    assert fmean(estimated) == pytest.approx(handling_us, rel=0.5)
    assert fmean(one.is_doubtful for one in estimate(attempts)) > 0.5
    with_known_slots = [one.handling for one in estimate(attempts, 1) if one.outcome == "acked"]
    assert fmean(with_known_slots) == pytest.approx(handling_us, rel=0.15)


@pytest.mark.parametrize(
    ("count", "options"), [(3, {}), (20, {}), (3, {"partitions": 4}), (20, {"partitions": 4, "fair": True})]
)
def test_slots_hold_messages_for_their_handling_time(count, options):
    async def scenario(replay, admin):
        async def publish():
            keys = [b"%d" % number for number in range(60)]
            await replay.client.send_many("jobs", keys, keys=keys)
            await asyncio.sleep(0.7)
            assert (await admin.describe_queue("jobs")).in_flight == count

        figures = await replay.run(count, publish)
        assert figures.wait_seconds["max"] == pytest.approx(60 / count - 1, rel=0.02, abs=0.1)
        assert figures.backlog_max >= 60 - count
        assert (await admin.describe_queue("jobs")).settled == 60

    simulate([[step(seconds=1)]] * 60, scenario, **options)


def test_delivery_limits_hold_the_slots_back():
    async def scenario(replay, _admin):
        figures = await replay.run(10)
        assert figures.wait_seconds["max"] == pytest.approx(4, abs=0.3)

    simulate([[step(seconds=1)]] * 10, scenario, max_in_flight=2)


def test_a_slow_delivery_rate_is_no_hang():
    async def scenario(replay, _admin):
        assert (await replay.run(1)).wait_seconds["max"] == pytest.approx(6, rel=0.05)

    simulate([[step()]] * 2, scenario, delivery_rate="10/m", visibility_timeout=1)


@pytest.mark.parametrize("limit", [None, 1, 3])
def test_the_same_messages_die_whatever_the_limit_and_the_backoff(limit):
    fail = step(ScriptAction.NACK, 0.1, retry=4)
    die = step(ScriptAction.DEAD_LETTER, 0.1, error="boom")
    scripts = [[step()], [fail, fail, die], [fail, step(ScriptAction.NACK), fail, fail, step()], [die]]

    async def scenario(replay, admin):
        figures = await replay.run(4)
        assert [len(replay.starts[number]) for number in range(4)] == [1, 3, 5, 1]
        pauses = [later - earlier for earlier, later in pairwise(replay.starts[2])]
        assert pauses == pytest.approx([4.1, 0, 4.1, 4.1], abs=0.3)
        assert figures.wait_seconds["max"] < 0.3
        letters = await admin.dead_letters("jobs")
        assert sorted((one.body, one.error) for one in letters) == [(b"1", "boom"), (b"3", "boom")]
        reasons = {one.body: one.reason for one in letters}
        assert reasons[b"1"] == ("delivery_limit" if limit in {1, 3} else "rejected")

    simulate(scripts, scenario, delivery_limit=limit, backoff=600, visibility_timeout=1)


def test_a_message_is_held_beyond_the_time_limits_of_its_queue():
    async def scenario(replay, admin):
        await replay.run(2)
        assert len(replay.starts[0]) == 1
        assert (await admin.describe_queue("jobs")).settled == 1

    simulate([[step(seconds=8)]], scenario, visibility_timeout=3, max_handling_time=5)


@pytest.mark.parametrize(("options", "starts"), [({}, [0, 1, 2, 3]), ({"fair": True}, [0, 0, 0, 0])])
def test_keys_are_taken_in_turn_where_a_worker_would(options, starts):
    scripts = [[step(seconds=1)] for _ in range(4)]
    scripts[0] = [step(ScriptAction.NACK, 1), step(seconds=1)]

    async def scenario(replay, _admin):
        figures = await replay.run(4, keys=[b"hot"] * 4, keys_in_turn=True)
        assert [replay.starts[number][0] for number in range(4)] == pytest.approx(starts, abs=0.4)
        assert figures.attempts == 5

    simulate(scripts, scenario, **options)


def test_an_ordered_key_has_one_slot_and_keeps_its_order_through_failures():
    keys = [b"hot"] * 8 + [b"%d" % number for number in range(8)]
    scripts = [[step(seconds=1)] for _ in keys]
    scripts[1] = [step(ScriptAction.NACK, 1), step(seconds=1)]
    scripts[2] = [step(ScriptAction.DEAD_LETTER, 1)]
    scripts[4] = [step(ScriptAction.NACK, 1), step(ScriptAction.DEAD_LETTER, 1)]

    async def scenario(replay, admin):
        await replay.run(4, keys=keys)
        hot = [start for number in range(8) for start in replay.starts[number]]
        assert hot == pytest.approx(list(range(10)), abs=0.4)
        others = Counter(round(replay.starts[number][0]) for number in range(8, 16))
        assert others == {0: 3, 1: 3, 2: 2}
        assert (await admin.describe_queue("jobs")).dead == 2

    simulate(scripts, scenario, ordering="key", delivery_limit=2)


def test_a_foreign_message_is_left_as_it_was():
    async def scenario(replay, admin):
        with pytest.raises(InvalidArgument, match="foreign"):
            await replay.run(2, lambda: admin.send("jobs", b"theirs"))
        await replay.client.close()
        [message] = await admin.receive("jobs", wait=5)
        assert (message.body, message.failures) == (b"theirs", 0)

    simulate([], scenario, delivery_limit=1)


def test_a_queue_that_stops_delivering_ends_the_replay():
    async def scenario(replay, admin):
        await admin.pause_queue("jobs")
        with pytest.raises(Timeout, match="has 2 messages left, but has delivered none"):
            await replay.run(1)

    simulate([[step()]] * 2, scenario, visibility_timeout=1)
