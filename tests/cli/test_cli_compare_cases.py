"""Goal: each workload measures what its name says, whatever the broker.

Method: a broker in memory, whose answers are known, in simulated time.
"""

import asyncio
import selectors

import pytest
from fake_broker import FakeBroker, FakeLink

from raftq.bench import failover, latency_workloads, result_rows
from raftq.bench.brokers import load_generation
from raftq.bench.cases import CASES


class Clock(selectors.SelectSelector):
    """Stands in for `time` and for the loop's selector. Each turn of the loop takes at least 0.5 ms."""

    now = 1.0

    def perf_counter(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def select(self, timeout=None):
        self.sleep(max(timeout or 0, 0.0005))
        return []


class Loop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.clock = Clock()
        super().__init__(self.clock)

    def time(self):
        return self.clock.now


async def sleep_without_a_thread(_sleep, seconds):
    await asyncio.sleep(seconds)


def found(name, broker, seconds=0.2):
    """What the workload finds of this broker."""
    case = CASES[name]
    work = case.work._replace(in_flight=case.work.in_flight or 10)
    with asyncio.Runner(loop_factory=Loop) as runner, pytest.MonkeyPatch.context() as patch:
        for module in (failover, latency_workloads, load_generation, result_rows):
            patch.setattr(module, "time", runner.get_loop().clock)
        patch.setattr(asyncio, "to_thread", sleep_without_a_thread)
        answer = runner.run(case.run(broker, work, seconds))
    assert answer.measured.messages > 0
    assert not any(link.is_open for link in broker.links)
    return answer


def test_publishing_is_measured_even_if_a_response_takes_longer_than_the_case(monkeypatch):
    def send(link, bodies):
        asyncio.get_running_loop().call_later(1, link._store, bodies)

    monkeypatch.setattr(FakeLink, "send", send)
    measured = found("publishers-1", FakeBroker()).measured
    assert measured.latencies == [pytest.approx(1, rel=0.01)]
    assert measured.rate == pytest.approx(1, rel=0.02)


def test_tuning_is_not_misled_by_the_first_window(monkeypatch):
    def send(link, bodies):
        seconds = 0.01 if len(bodies) == 10 else 10 if link.broker.queues[0] else 0.001
        asyncio.get_running_loop().call_later(seconds, link._store, bodies)

    monkeypatch.setattr(FakeLink, "send", send)
    monkeypatch.setattr(FakeBroker, "shapes", lambda *_: ((1, 1_000), (1, 10)))
    with asyncio.Runner(loop_factory=Loop) as runner:
        monkeypatch.setattr(result_rows, "time", runner.get_loop().clock)
        assert runner.run(load_generation.tune(FakeBroker(), CASES["publish-100"].work, 0.7)).in_flight == 10


def test_four_consumers_share_a_backlog():
    broker = FakeBroker()
    backlog = int(0.2 * broker.drained_per_second)
    assert found("drain-4", broker).measured.messages >= backlog
    assert len(broker.links) == 1 + 4


def test_an_old_backlog_is_read_while_new_messages_come():
    broker = FakeBroker()
    fields = found("mixed", broker).fields
    assert fields["published_per_second"] > 0
    assert fields["read_per_second"] > 0


def test_a_slow_consumer_stays_slow():
    """It settles 1,000 messages a second, and holds what the broker gives it."""
    broker = FakeBroker()
    settled = []
    broker.settled = settled.append
    assert found("slow-consumer", broker, 0.6).fields["kept_share"] > 0
    assert 100 <= sum(settled) <= 500


def test_capacity_leaves_out_a_slow_start(monkeypatch):
    async def start(link):
        asyncio.get_running_loop().call_later(1, link._deliver)

    usual = found("latency", FakeBroker()).fields["load_per_second"]
    monkeypatch.setattr(FakeLink, "start", start)
    assert found("latency", FakeBroker()).fields["load_per_second"] == pytest.approx(usual, rel=0.1)


def test_latency_counts_from_when_a_message_was_due():
    """A client that stands still for 50 ms makes all messages late that were due meanwhile."""

    class Stalling(FakeBroker):
        async def count_syncs(self):
            """Asked just before the measurement."""
            loop = asyncio.get_running_loop()
            loop.call_later(0.1, loop.clock.sleep, 0.05)

    answer = found("latency", Stalling(), 0.4)
    late = [each for each in answer.measured.latencies if each > 0.02]
    assert len(late) > 0.02 * answer.fields["load_per_second"] / 2
    assert answer.measured.messages == pytest.approx(0.4 * answer.fields["load_per_second"] / 2, rel=0.1)


def test_each_queue_has_a_publisher():
    broker = FakeBroker()
    found("queues-100", broker, 0.02)
    assert len(broker.queues) == 100
    assert all(broker.queues)


@pytest.mark.parametrize("forgets", [False, True])
def test_what_was_acknowledged_is_looked_for_after_the_leader_was_killed(forgets, monkeypatch):
    monkeypatch.setattr(failover, "_QUIET_SECONDS", 0.2)
    broker = FakeBroker()
    broker.forgets = forgets
    answer = found("failover", broker)
    assert broker.calls == [("prepare", 1), "kill"]
    assert answer.fields["lost"] == int(forgets)
    assert 0 < answer.fields["longest_gap_ms"] < 200


def test_a_stall_long_before_or_after_the_kill_is_not_taken_for_the_failover():
    heard = [0.0, 0.3, 0.31, 0.39, 0.4, 0.41, 0.9]
    assert failover.gaps(heard, 0.32, 0.405) == {"longest_gap_ms": 80, "other_gap_ms": 490}
