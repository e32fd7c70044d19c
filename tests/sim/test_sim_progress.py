"""The progress mode: its conditions take effect, and its checks can fail."""

import asyncio
import dataclasses
import subprocess
import sys

import pytest

from raftq.base.limits import MAX_MESSAGE_BYTES
from raftq.errors import InvalidArgument
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.environment.network import Fabric
from raftq.sim.environment.throttle import CpuThrottle
from raftq.sim.progress import phases
from raftq.sim.progress.conditions import ENDINGS, Conditions, Cost, draw_conditions
from raftq.sim.progress.exercises import ONE_COMMIT, Exercise, Large, Small
from raftq.sim.progress.run import run_progress
from raftq.sim.progress.testbed import SimTestbed
from raftq.sim.reexec import HASH_SEED

pytestmark = pytest.mark.simulation

FAST = Conditions(groups=1, onset=0.5)


@pytest.fixture(autouse=True)
def short_phases(monkeypatch):
    monkeypatch.setattr(phases, "SLOW_SECONDS_MIN", 4)
    monkeypatch.setattr(phases, "RECOVERY_SECONDS", 2)


def under(*exercises, **changes):
    return run_progress(1, dataclasses.replace(FAST, **changes), exercises=exercises)


def test_drawn_conditions_reach_their_limits_and_can_be_read_back():
    drawn = [draw_conditions(seed) for seed in range(300)]
    assert all(Conditions.parse(str(each)) == each for each in drawn)
    for name, limit in {
        "round_trip": 1,
        "client_round_trip": 1,
        "mbit": 1,
        "client_mbit": 1,
        "sync": 2,
        "cpu": 0.1,
        "message": MAX_MESSAGE_BYTES,
        "onset": 0,
    }.items():
        assert limit in {getattr(each, name) for each in drawn}
    assert {each.ending for each in drawn} == set(ENDINGS)


@pytest.mark.parametrize(
    "text", ["speed=1", "sync", "sync=nan", "mbit=0", "nodes=2.5", "starved=4", "nodes=1 ending=kill"]
)
def test_bad_conditions_are_refused(text):
    with pytest.raises(InvalidArgument):
        Conditions.parse(text)


def test_a_bound_is_a_multiple_of_the_need():
    conditions = Conditions.parse("sync=2s client_round_trip=500ms client_mbit=8 mbit=80")
    cost = Cost(trips=2, commits=1, client_bytes=3_000_000, node_bytes=10_000_000)
    assert conditions.need(cost) == pytest.approx(1 + 2 + 3 + 1, abs=0.05)
    assert conditions.bound(cost) == 4 * conditions.need(cost) + 2


def test_bursts_and_blocking_syncs_pause_a_process():
    with SimLoop() as loop:
        machine = Hardware(loop, Fabric(loop, seed=1), "n1", seed=1)
        throttle, (process, _), woken = CpuThrottle(loop, machine), machine.start(), []

        async def work():
            machine.disk.sync_directory("")
            machine.disk.sync_directory("")
            while True:
                await asyncio.sleep(0.04)
                woken.append(round(loop.time(), 2))

        machine.disk.slow_down(MICROS // 4, throttle.block)
        throttle.start_bursts(burst_us=100_000, gap_us=900_000, after_us=550_000)
        process.spawn(work())
        loop.run_for(2 * MICROS)
        throttle.end_bursts()
        loop.run_for(MICROS)
    assert woken[:7] == [0.5, 0.54, 1.45, 1.49, 1.53, 2.45, 2.49]
    assert woken[-1] > 2.9


@pytest.mark.parametrize(
    ("changes", "least"),
    [
        ({"sync": 0.05}, 0.05),
        ({"round_trip": 0.1}, 0.1),
        ({"client_round_trip": 0.1}, 0.1),
        ({"mbit": 8, "message": 100_000}, 0.1),
        ({"client_mbit": 8, "message": 100_000}, 0.1),
    ],
)
def test_a_send_takes_what_the_conditions_need(changes, least):
    result = under(Large, **changes)
    assert result.violations == ()
    assert least <= result.seconds("large send")[0] < 3 * least


def test_a_seed_repeats_its_run():
    assert len({under(Small, cpu=0.5, mbit=50).trace_hash for _ in range(2)}) == 1


class Late(Exercise):
    queue = "late"

    async def perform(self):
        await self.calls.timed("nap", ONE_COMMIT, asyncio.sleep(10))


class Failing(Exercise):
    queue = "failing"

    async def perform(self):
        await self.calls.timed("send", ONE_COMMIT, self.client.send("missing", b""))


class Forgetful(Small):
    async def perform(self):
        await self.send("send", 100, ONE_COMMIT)
        await self.client.receive(self.queue, visibility_timeout=0.1)
        await asyncio.sleep(1)
        await self.receive_and_ack("receive", ONE_COMMIT)


@pytest.mark.parametrize(
    ("exercise", "text"),
    [(Late, "did not end within its bound"), (Failing, "QueueNotFound"), (Forgetful, "redelivered")],
)
def test_a_late_call_an_error_and_a_redelivery_are_violations(exercise, text):
    (violation,) = under(exercise).violations
    assert text in violation
    assert violation.endswith('conditions "groups=1 onset=0.5"')


def test_elections_that_do_not_stop_are_a_violation(monkeypatch):
    async def restart_leaders(testbed):
        while True:
            testbed.fail((await testbed.leaders())[1], "kill")
            await asyncio.sleep(0.3)
            testbed.heal()
            await asyncio.sleep(0.7)

    tasks = []
    monkeypatch.setattr(SimTestbed, "slow_down", lambda self: tasks.append(asyncio.create_task(restart_leaders(self))))
    result = under()
    assert "had 3 elections" in result.violations[0]
    assert result.elections == 3


def test_a_slow_failover_is_a_violation(monkeypatch):
    assert under(ending="recover-freeze").violations == ()
    monkeypatch.setitem(phases.FAILOVER_SECONDS, "freeze", 0.1)
    assert "failover (freeze) took" in under(ending="recover-freeze").violations[0]


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        (["--conditions", "groups=1 ending=kill"], 0, "seed 1: clean"),
        (["--conditions", "sync=soon"], 2, "--conditions"),
        (["--progress", "--moves"], 2, "--moves"),
        (["--fleet", "--backups"], 2, "--backups"),
    ],
)
def test_the_command(words, status, text, monkeypatch):
    if status:  # A refusal needs no second start of the interpreter.
        monkeypatch.setenv("PYTHONHASHSEED", HASH_SEED)
    command = [sys.executable, "-m", "raftq", "simulate", "--seed", "1", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert text in done.stdout + done.stderr
