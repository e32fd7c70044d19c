"""The scheduler alone: events in, decisions out."""

from itertools import count
from types import SimpleNamespace

import pytest

from raftq.client.consuming.feed import TICK_US, ConsumerFeed, FeedRole
from raftq.client.consuming.scheduler import MessageScheduler, share_readers
from raftq.client.message import BatchSource
from raftq.client.transport.router_cache import QueueInfo


class Item:
    """A message that is its own source and batch."""

    offsets = count()
    must_run_alone = BatchSource.must_run_alone

    def __init__(self, key=None, *, suspicion=0, deliveries=1, size=1):
        self.key, self.suspicion, self.delivery_count = key, suspicion, deliveries
        self.source = self.batch = self
        self.data, self.partition = bytes(size), 0
        self.target, self.delivery = "target", 1
        self.offset = self.start = next(self.offsets)
        self.stop = self.start + 1


class Worker:
    """Carries out a scheduler's decisions. `back` has what was requeued, with its delay."""

    def __init__(self, slots):
        self.clock = SimpleNamespace(now=0)
        self.scheduler = MessageScheduler(lambda: self.clock.now, isolation_us=20_000_000)
        self.slots, self.running, self.back = slots, {}, {}

    def feed(self, name="q", *, prefetch=None, prefetch_bytes=10**6, **config):
        feed = ConsumerFeed(name, lambda: self.clock.now, prefetch, prefetch_bytes)
        feed.set_role(FeedRole.WORKER)
        feed.configure(QueueInfo(name, 1, (1,), config, 1))
        self.scheduler.feeds.append(feed)
        return feed

    def decide(self):
        while start := self.scheduler.next(self.slots - len(self.running)):
            self.scheduler.started(*start)
            self.running[start.message] = start.feed
        self.scheduler.share(self.slots - len(self.running))

    def deliver(self, feed, *messages):
        self.decide()
        assert feed.delivered(list(messages), 1_000) == []
        self.decide()
        return messages

    def report(self, feed, has_supply):
        feed.report(has_supply)
        self.decide()

    def end(self, message):
        self.running.pop(message).unacked.end([message])
        self.scheduler.ended(message)
        self.decide()

    def wait(self, ticks):
        for _ in range(ticks):
            self.clock.now += TICK_US
            for feed in self.scheduler.feeds:
                feed.rate.recent()
                for messages, delay_us in self.scheduler.tick(feed):
                    feed.unacked.end(messages)
                    self.back |= dict.fromkeys(messages, delay_us)
            self.decide()


def test_a_reserved_slot_is_kept_until_the_receive_ends_or_takes_too_long():
    worker = Worker(1)
    limited, plain = worker.feed("limited", delivery_rate=5), worker.feed("plain")
    worker.decide()
    assert (limited.wanted(), limited.is_watching(), plain.wanted()) == (0, True, 1)
    for release in (lambda: worker.report(limited, False), lambda: worker.wait(5)):
        worker.report(limited, True)
        assert (limited.wanted(), plain.wanted()) == (1, 0)
        release()
        assert (limited.wanted(), plain.wanted()) == (0, 1)


@pytest.mark.parametrize(("has_supply", "handler_us", "last_size"), [(True, 0, 32), (True, 10**6, 1), (False, 0, 1)])
def test_only_waiting_for_a_backlog_is_not_taken_for_a_slow_handler(has_supply, handler_us, last_size):
    worker = Worker(1)
    feed = worker.feed()
    for _ in range(7):
        worker.report(feed, has_supply)
        worker.clock.now += 10**6  # A busy event loop delays the fetch.
        size = feed.wanted()
        for message in worker.deliver(feed, *(Item() for _ in range(size))):
            worker.clock.now += handler_us
            worker.end(message)
    assert size == last_size


def test_a_feed_that_has_no_room_does_not_forget_its_backlog():
    worker = Worker(2)
    full, _ = worker.feed("full", prefetch=10, prefetch_bytes=100), worker.feed("other")
    worker.deliver(full, Item(b"hot", size=60), Item(b"hot", size=60))
    worker.report(full, True)
    worker.wait(20)
    assert (full.wanted(), full.has_supply) == (0, True)


@pytest.mark.parametrize(
    ("slots", "config", "deliveries", "goes_back"),
    [(1, {}, 1, True), (1, {}, 3, False), (2, {}, 1, False), (1, {"ordering": "key"}, 1, False)],
)
def test_messages_behind_their_key_are_offered_only_by_a_busy_worker(slots, config, deliveries, goes_back):
    worker = Worker(slots)
    behind = Item(b"a", deliveries=deliveries), Item(b"a")
    worker.deliver(worker.feed(**config), Item(b"a"), *behind)
    worker.wait(12)
    assert list(worker.back) == list(behind) * goes_back


@pytest.mark.parametrize(("prefetch", "is_delayed"), [(None, False), (2, True)])
def test_messages_behind_an_overdue_handler_are_delayed_only_to_make_room(prefetch, is_delayed):
    worker = Worker(2)
    feed = worker.feed(prefetch=prefetch)
    (hanging,) = worker.deliver(feed, Item(b"a"))
    worker.scheduler.overdue(hanging)
    feed.unacked.end([hanging])
    behind = worker.deliver(feed, Item(b"a"), Item(b"a"))
    worker.wait(5)
    assert worker.back == dict.fromkeys(behind, 500_000 * is_delayed)


@pytest.mark.parametrize(("size", "backlog"), [(1, 5_000), (300_000, 50)])
def test_a_search_keeps_the_buffer_within_its_limits(size, backlog):
    worker = Worker(8)
    feed = worker.feed()
    worker.deliver(feed, Item(b"hot"), Item(b"hot"))
    worker.wait(5)
    feed.other_key_waits()
    while feed.skipped.count < backlog:
        count = min(feed.wanted(), feed.wanted_bytes() // size)
        assert count
        worker.deliver(feed, *(Item(b"hot", size=size) for _ in range(count)))
        assert feed.unacked.count <= 1_000
        assert feed.unacked.bytes <= 10**6
    (cold,) = worker.deliver(feed, Item(b"cold"))
    assert cold in worker.running


def test_a_suspect_that_waits_for_a_process_holds_up_only_its_key():
    worker = Worker(3)
    worker.scheduler = MessageScheduler(
        lambda: 0, isolates=False, admits=lambda it: not (it.suspicion and worker.running)
    )
    messages = Item(suspicion=2), Item(b"a", suspicion=2), Item(b"a"), Item(b"b")
    first, second, _, other = worker.deliver(worker.feed(), *messages)
    assert list(worker.running) == [first, other]
    worker.end(other)
    worker.end(first)
    assert list(worker.running) == [second]


def test_a_suspect_of_a_lost_cluster_holds_up_nothing():
    worker = Worker(3)
    lost, healthy = worker.feed(), worker.feed()
    worker.deliver(healthy, Item())
    worker.deliver(lost, Item(suspicion=2))
    (waiting,) = worker.deliver(healthy, Item())
    assert waiting not in worker.running
    lost.set_available(False)
    worker.decide()
    assert waiting in worker.running


def test_a_suspect_runs_alone_and_then_the_others_go_on():
    worker = Worker(3)
    feed = worker.feed()
    before, suspect, after = worker.deliver(feed, Item(), Item(suspicion=2), Item())
    for message in (before, suspect, after):
        assert list(worker.running) == [message]
        worker.end(message)


def test_a_consumer_that_waits_for_a_suspect_reserves_no_slot():
    held, other = (Worker(1).feed(delivery_rate=5) for _ in range(2))
    held.report(True)
    other.report(True)
    held.pause_for_suspect(True)
    assert share_readers([held, other], 2) == {held: 0, other: 2}
