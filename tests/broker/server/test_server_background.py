"""Background jobs share one allowance of time, and still keep up with constant writes."""

import asyncio
import random
import re
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest
from support.server_world import SECOND, ServerCluster

from raftq.base.limits import KIB, MIB
from raftq.log.host.background import BackgroundAllowance
from raftq.log.host.snapshots.kept_files import KeptFileMaintainer
from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes

TUNING = Tuning(snapshot_entries=20, retention_us=SECOND, sizes=Sizes(segment_bytes_first=MIB, segment_bytes_max=MIB))


class EndlessJob:
    """Each of its steps counts as a millisecond."""

    def __init__(self, world, allowance):
        self.stepped_at = []
        self._loop = world.loop
        self._allowance = allowance
        self._wake()

    def _wake(self):
        self._allowance.take_turn(self._wake, self._step, step_us=1_000)

    def _step(self):
        self.stepped_at.append(self._loop.time())
        return True

    @property
    def longest_turn(self):
        return max(Counter(self.stepped_at).values())


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1) as world:
        yield world


@pytest.fixture
def allowance(world):
    return BackgroundAllowance(world.loop, world.client_environment.clock)


def test_jobs_get_equal_turns_and_all_rest_after_each(world, allowance):
    jobs = [EndlessJob(world, allowance) for _ in range(3)]
    world.run(0.9)
    assert [len(job.stepped_at) for job in jobs] == pytest.approx([100] * 3, abs=5)
    times = sorted(time for job in jobs for time in job.stepped_at)
    assert min(later - earlier for earlier, later in pairwise(times)) > 0.0029


def test_a_job_that_ends_while_it_waits_blocks_no_other(world, allowance):
    job = EndlessJob(world, allowance)
    assert not allowance.take_turn(lambda: None, pytest.fail)
    world.run(0.1)
    assert len(job.stepped_at) > 20


@pytest.mark.parametrize(("idle_seconds", "steps"), [(0, 17), (1, 1)])
def test_credit_is_bounded_and_fades(world, allowance, idle_seconds, steps):
    allowance.applied(1_000 * MIB)
    world.run(idle_seconds)
    assert EndlessJob(world, allowance).longest_turn == steps


def test_writes_earn_credit_for_a_sibling(world, allowance):
    sibling = allowance.new_sibling()
    allowance.applied(1_000 * MIB)
    assert EndlessJob(world, sibling).longest_turn == 17


def test_a_hurry_ends_unless_it_is_repeated(world, allowance):
    allowance.hurry()
    job = EndlessJob(world, allowance)
    world.run(2.5)
    assert job.longest_turn == 4
    job.stepped_at.clear()
    world.run(0.1)
    assert job.longest_turn == 1


def crowd(world, jobs=8):
    """Have other jobs take most turns."""
    for _ in range(jobs):
        EndlessJob(world, world.nodes["n1"].host.background)


def test_deleting_a_key_does_not_wait_behind_background_jobs(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await client.send("log", b"value", key=b"key")
        crowd(world, jobs=300)
        began_at = world.loop.time()
        await client.delete_key("log", b"key")
        assert world.loop.time() - began_at < 0.2

    world.carry_out(scenario)


@pytest.fixture
def copy_steps(monkeypatch):
    """Once it is called, each keeper has an endless job. It returns the steps so far, by keeper."""
    steps = Counter()

    def copy(keeper):
        while True:
            steps[keeper] += 1
            yield KIB

    def begin():
        monkeypatch.setattr(KeptFileMaintainer, "_job_steps", copy)
        monkeypatch.setattr(KeptFileMaintainer, "_next_job_time", lambda keeper: keeper._next_step)
        return steps

    return begin


def test_one_group_copies_at_a_time_among_hundreds_of_jobs(copy_steps):
    with ServerCluster("n1", groups=3, tuning=TUNING) as world:
        world.carry_out(lambda client: client.create_queue("log"))
        crowd(world, jobs=500)
        steps = copy_steps()
        world.run(8)
    assert len(steps) == 1


def test_copying_hurries_on_a_disk_that_is_short_of_space(copy_steps):
    tuning = replace(TUNING, sizes=replace(TUNING.sizes, pressed_bytes=2**60))
    with ServerCluster("n1", groups=1, tuning=tuning) as world:
        world.carry_out(lambda client: client.create_queue("log"))
        crowd(world)
        steps = copy_steps()
        world.run(4)
    assert steps.total() > 600  # At the usual pace it would be 150.


def test_compaction_and_keep_last_keep_up_with_constant_writes_among_other_jobs():
    async def scenario(client):
        options = {"partitions": 1, "audit_retention": 0, "retain": "log"}
        await client.create_queue("values", index_keys=True, keep_last=1, **options)
        await client.create_queue("events", **options)
        crowd(world)
        log = world.group("n1", 1).log
        for _ in range(16):
            for _ in range(20):
                keys = [b"%d" % draw.randrange(200) for _ in range(50)]
                await client.send_many("values", [bytes(2 * KIB)] * len(keys), keys=keys)
                await client.send("events", bytes(8 * KIB))
                await asyncio.sleep(0.05)
            (stats,) = await client.queue_stats("values")
            assert stats.retained_messages < 3_000
            last_indexes.append(log.last_index)
            first_indexes.append(log.first_index)

    draw = random.Random(1)
    first_indexes, last_indexes = [], []
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(scenario)
    # No entry stays in the log for more than six of the sixteen seconds.
    assert all(first > last for first, last in zip(first_indexes[6:], last_indexes, strict=False))


@pytest.mark.parametrize("hurries", [True, False])
def test_erasure_meets_its_deadline_among_other_jobs_by_hurrying(monkeypatch, hurries):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True, audit_retention=0)
        for number in range(128):
            await client.send("log", b"<%d>" % number + bytes(64 * KIB), key=b"%d" % number)
        await asyncio.sleep(1)  # The credit for these sends fades.
        for number in range(0, 128, 8):
            await client.delete_key("log", b"%d" % number)
        crowd(world, jobs=16)
        await asyncio.sleep(period_seconds)

    period_seconds = 6
    if not hurries:
        monkeypatch.setattr(BackgroundAllowance, "hurry", lambda _: None)
    tuning = replace(TUNING, erase_within_us=period_seconds * SECOND)
    with ServerCluster("n1", groups=1, tuning=tuning) as world:
        world.carry_out(scenario)
        disk = world.machines["n1"].disk
        stored = b"".join(disk.contents(path) for path in disk.paths())
    numbers = set(map(int, re.findall(rb"<(\d+)>\0{8}", stored)))
    assert numbers >= {number for number in range(128) if number % 8}
    assert numbers.isdisjoint(range(0, 128, 8)) == hurries
