"""What a slow cluster says about itself, and that its administration goes on."""

import asyncio

import pytest

from raftq.sim.progress import run_phases
from raftq.sim.progress.conditions import Conditions, Cost
from raftq.sim.progress.exercises import ONE_COMMIT, Exercise
from raftq.sim.progress.run import run_progress

pytestmark = pytest.mark.simulation


@pytest.fixture(autouse=True)
def short_phases(monkeypatch):
    monkeypatch.setattr(run_phases, "SLOW_SECONDS_MIN", 1)


@pytest.mark.parametrize(
    ("conditions", "kind", "code", "words"),
    [
        ("sync=500ms", "disk", "slow_disk", "slow disk"),
        ("round_trip=600ms", "link", "slow_link", "slow link"),
        ("cpu=0.1 starved=1", "process", "starved_process", "starved process"),
    ],
)
def test_status_and_why_name_what_is_slow(conditions, kind, code, words):
    seen = []

    class Asking(Exercise):
        queue = "asked"

        async def perform(self):
            for _ in range(5 if seen else 1):
                await self.send("send", 100, ONE_COMMIT)
                await self.receive_and_ack("receive", ONE_COMMIT)
                await asyncio.sleep(1)
            seen.append(((await self.client.status())["slow"], await self.client.why(self.queue)))

    slow = Conditions.parse(f"groups=1 onset=1 {conditions}")
    assert run_progress(1, slow, exercises=[Asking]).violations == ()
    (healthy, _), (found, reasons) = seen
    assert healthy == []
    assert {each["kind"] for each in found} == {kind}
    assert all(words in each["text"] for each in found)
    assert code in [each.code for each in reasons]


def test_a_new_group_on_slow_disks_causes_no_election():
    names = ["fast", "slow"]

    class Creating(Exercise):
        queue = "creating"

        async def perform(self):
            name = names.pop(0)
            creating = self.client.create_queue(name, dedicated=True)
            await self.calls.timed("create", Cost(commits=30), creating)
            await self.calls.timed("send", ONE_COMMIT, self.client.send(name, b"x"))

    result = run_progress(1, Conditions.parse("groups=1 onset=1 sync=1s"), exercises=[Creating])
    assert (result.violations, result.elections, names) == ((), 0, [])


def test_a_consumer_fetches_ever_more_although_each_fetch_takes_seconds():
    counts = [1, 200]

    class Draining(Exercise):
        queue = "draining"

        async def perform(self):
            bodies = [self.calls.body(self.queue, 100) for _ in range(counts.pop(0))]
            receipts = await self.client.send_many(self.queue, bodies)
            for receipt, body in zip(receipts, bodies, strict=True):
                self.calls.acknowledged(self.queue, receipt, body)
            await self.calls.timed("consumer", Cost(commits=12), self.consume(len(bodies)))

    result = run_progress(1, Conditions.parse("groups=1 onset=1 sync=2s"), exercises=[Draining])
    assert (result.violations, counts) == ((), [])
