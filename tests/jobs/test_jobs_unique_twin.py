"""In a simulated cluster, an application with `unique` does all the work of its twin without it, and as early."""

import asyncio
import random
from dataclasses import replace
from typing import NamedTuple

import pytest
from support.server_world import CLIENT_PORT, SECOND, SHORT_LOGS, ServerCluster

from raftq.jobs import Jobs
from raftq.jobs.calls.format import decode
from raftq.jobs.calls.ids import JobId

pytestmark = pytest.mark.simulation

URL = f"raftq://n1:{CLIENT_PORT}"
HOUR = 3600
TTL = 3.25 * HOUR
SETTLE_SECONDS = 5
"""After a jump of the clock, the node has this long to release and expire what has become due."""
TRUSTING_THE_CLOCK = replace(SHORT_LOGS, clock_confirm_us=0)


class Drawn(NamedTuple):
    """A call of the twin test. Times are hours from its start."""

    hour: int
    task: str
    args: tuple[int, int]
    priority: int
    delay: int
    is_planned: bool


class Run(NamedTuple):
    hour: int
    number: int
    args: tuple[int, int]
    priority: int


def do_nothing(account, part):
    pass


class Twin:
    """An application, with the job of each call and the run of each job."""

    def __init__(self, name, *, key, unique, has_rival, message_ttl):
        self.queue = f"{name}.default"
        self.jobs = Jobs(URL, queue_prefix=f"{name}.", queue_options={"message_ttl": message_ttl})
        self.tasks = {
            "sync": self.jobs.task(name="sync", key=key, unique=unique)(do_nothing),
            "book": self.jobs.task(name="book", key=key if has_rival else None)(do_nothing),
        }
        self.ids = []
        self.runs = {}

    async def send(self, calls, start, *, is_batch):
        prepared = []
        for call in calls:
            # Everything is due well between two hours, so the duration of the calls does not matter.
            seconds = max(call.delay - 0.5, 0) * HOUR
            timing = {"delay": seconds}
            if call.is_planned:
                timing = {"deliver_at": start + call.hour * HOUR + seconds}
            task = self.tasks[call.task].using(priority=call.priority, **timing)
            prepared.append((task, *call.args))
        if is_batch:
            async with self.jobs.batch() as batch:
                for task, *args in prepared:
                    batch.add(task, *args)
            jobs = batch.jobs
        else:
            jobs = [await task.aenqueue(*args) for task, *args in prepared]
        self.ids += [job.id for job in jobs]

    async def work(self, client, hour):
        while messages := await client.receive(self.queue, max_messages=100, wait=0):
            for message in messages:
                call = decode(message.body)
                run = Run(hour, len(self.runs), tuple(call.args), call.priority)
                self.runs[str(JobId.of(call, message))] = run
            await client.ack(messages)


def draw_calls(choose, hour):
    calls = []
    for _ in range(8):
        call = Drawn(
            hour=hour,
            task=choose.choice(["sync"] * 4 + ["book"]),
            args=(choose.randrange(2), choose.randrange(2)),
            priority=choose.choice([0, 0, 60]),
            delay=choose.choice([0, 0, 0, 1, 2, 3, 4]),
            is_planned=choose.random() < 0.4,
        )
        calls += [call] * choose.randint(1, 2)
    return calls


def run_twins(world, twins, choose):
    """Send the same calls to both, run all that is due each hour, and return the calls."""
    calls = []
    start = world.client_environment.clock.wall() / SECOND

    async def scenario(client):
        for hour in range(10):
            drawn = draw_calls(choose, hour) if hour < 5 else []
            calls.extend(drawn)
            is_batch = hour == 0 or choose.random() < 0.3
            for twin in twins:
                await twin.send(drawn, start, is_batch=is_batch)
                await asyncio.sleep(0.5)  # A call that is planned for now can be a little late.
                await twin.work(client, hour)
            for machine in world.machines.values():
                machine.clock.jump_wall(HOUR * SECOND)
            await asyncio.sleep(SETTLE_SECONDS)

    world.carry_out(scenario)
    return calls


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 11))
@pytest.mark.parametrize(
    ("key", "has_rival", "message_ttl"),
    [
        (None, False, None),
        (None, False, TTL),
        ("{account}-{part}", False, TTL),
        ("{account}", False, None),
        ("{account}", True, TTL),
    ],
)
def test_unique_does_all_that_a_twin_without_it_does(seed, key, has_rival, message_ttl):
    options = {"key": key, "has_rival": has_rival, "message_ttl": message_ttl}
    with ServerCluster("n1", groups=1, tuning=TRUSTING_THE_CLOCK) as world:
        plain = world.client_process.call(lambda: Twin("plain", unique=None, **options))
        unique = world.client_process.call(lambda: Twin("unique", unique="{account}-{part}", **options))
        calls = run_twins(world, [plain, unique], random.Random(seed))
    last_of_key = {}
    for call, plain_id, unique_id in zip(calls, plain.ids, unique.ids, strict=True):
        if plain_id not in plain.runs:
            assert message_ttl
            continue
        assert unique_id in unique.runs, call
        run = unique.runs[unique_id]
        # A delay gathers changes, so it counts from the job's first call.
        first = call if call.is_planned else calls[unique.ids.index(unique_id)]
        earliest = max(call.hour, first.hour + call.delay)
        assert earliest <= run.hour <= plain.runs[plain_id].hour, call
        assert run.args == call.args
        assert run.priority >= call.priority
        if key and (has_rival or call.task == "sync"):
            own_key = key.format(account=call.args[0], part=call.args[1])
            assert run.number >= last_of_key.get(own_key, 0), call
            last_of_key[own_key] = run.number
    assert len(set(unique.ids)) < len(calls)
