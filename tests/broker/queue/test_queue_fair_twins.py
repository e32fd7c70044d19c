"""Random operations on queues whose limits keep changing, beside twins that move and restart."""

from collections import Counter

import pytest
from queue_twins import MovingTwins, use_same_draws, use_small_steps

from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming import fairness
from raftq.broker.queue.ordering import fair, fair_state
from raftq.errors import InvalidArgument

KINDS = (
    {"fair": True},
    {"fair": True, "ordering": "key", "backoff": 1},
    {"max_in_flight_per_key": 2, "retain": "log", "backoff": 1},
    {"ordering": "key", "delivery_rate_per_key": 1, "overflow": "drop_oldest"},
    {"semantics": "sqs", "message_ttl": 30, "max_in_flight_per_key": 3},
    {"semantics": "sqs", "ordering": "key", "delivery_rate": 3},
    {"overflow": "dead_letter", "max_in_flight": 5, "message_ttl": 20},
    {"ordering": "key", "delivery_rate": 2},
    {"priorities": 3, "max_in_flight": 4},
)
CHANGES = {
    "fair": (True, False),
    "paused": (True, False, False, False),
    "max_in_flight": (None, None, 1, 6),
    "max_in_flight_per_key": (None, None, 1, 3),
    "delivery_rate": (None, None, 4, "30/m"),
    "delivery_rate_per_key": (None, None, 2, "20/m"),
    "semantics": ("native", "native", "sqs"),
}


class LimitedTwins(MovingTwins):
    def __init__(self, seed):
        self.kinds = [KINDS[seed % len(KINDS)], KINDS[seed // 2 % len(KINDS)]]
        super().__init__(seed)

    def configure(self, queue):
        if kind := self.kinds[queue]:
            usual = {"delivery_limit": 3, "visibility_timeout": 6, "max_messages": 60}
            self.configs[queue] = QueueConfig.from_user(usual | {"dedup_window": 20} | kind)
            self.kinds[queue] = None
        return super().configure(queue)

    def actions(self):
        return super().actions() | {self.change: 6, self.restart_copy: 3}

    def change(self):
        queue, _ = self._where()
        name = self.draw.choice(list(CHANGES))
        options = {name: self.draw.choice(CHANGES[name])}
        if self.draw.random() < 0.2:
            options = dict.fromkeys(("max_in_flight_per_key", "delivery_rate_per_key"))
            options["fair"] = False
        try:
            self.configs[queue] = self.configs[queue].updated(options)
        except InvalidArgument:
            return  # Some combinations are refused.
        self.configure(queue)

    def pass_time(self):
        """A tick that is cut short ends at different timers in different groups."""
        super().pass_time()
        self.catch_up()

    def _next(self):
        if self.number % 25 == 0:
            self.retries = []  # Sessions give up replies after 30 numbers.
        return super()._next()

    def _switch(self, transfers, queues):
        super()._switch(transfers, queues)
        if "exported" in self.outcomes:
            self.retries = []  # A session's own group may now stand for another cluster.

    def restart_copy(self):
        self.copy.group.restart()

    def subscriptions(self):
        for queue in range(2):
            partition = self.original.partition(queue)
            yield from ((partition, each) for each in partition.subscriptions.values())


def offsets_of(spans):
    return [offset for start, stop, *_ in spans for offset in range(start, stop)]


def in_flight_by_key(subscription):
    """For a queue without key lists, the total under the key None."""
    queue = subscription.ready_queue
    key_of = queue._key_of if isinstance(queue, fair.FairQueue) else lambda _: None
    return Counter(map(key_of, offsets_of(subscription.in_flight.spans())))


def check_lists(partition, subscription):
    """Everything that a fair queue derives agrees with the subscription's messages."""
    queue, end = subscription.ready_queue, partition.next_offset
    in_flight, retrying = (in_flight_by_key(subscription), offsets_of(subscription.delayed.ranges(0, end)))
    busy = {*offsets_of(subscription.in_flight.spans()), *retrying}
    waiting = [o for o in offsets_of(subscription.finished.missing(subscription.start, end)) if o not in busy]
    scheduled = set(offsets_of(partition.timers.scheduled.waiting))
    assert offsets_of(queue.ready.ranges(0)) == [o for o in waiting if o not in scheduled]
    is_ordered, retries = partition.config.ordering == "key", Counter(map(queue._key_of, retrying))
    listed = {key: [] for key in in_flight + retries}
    for offset in waiting:
        is_indexed = queue.unindexed is None or offset < queue.unindexed
        if is_indexed and (is_ordered or offset not in scheduled):
            listed.setdefault(queue._key_of(offset), []).append(offset)
    assert listed.keys() == queue._keys.keys()
    eligible = 0
    for key, offsets in listed.items():
        backlog = queue._keys[key]
        assert (queue._waiting(backlog), queue._first(backlog)) == (len(offsets), min(offsets, default=None))
        assert (backlog.outstanding, backlog.retrying) == (in_flight[key] + retries[key], retries[key])
        is_behind = is_ordered and (backlog.outstanding or scheduled.intersection(offsets[:1]))
        has_token = queue.rates is None or queue.rates.tokens(key)
        has_room = in_flight[key] < partition.limits.key.in_flight
        eligible += bool(offsets and not is_behind and has_token and has_room)
    assert bool(queue.deliverable) == bool(eligible)
    assert queue._eligible == eligible


def run(seed, steps, monkeypatch):
    use_same_draws(monkeypatch)
    if seed % 3:
        use_small_steps(monkeypatch)
        monkeypatch.setattr(fairness, "CONVERTED_BACK", 20)
        for module, name in (fair, "_BACKLOG"), (fair, "_STALE_MIN"), (fair_state, "_SLACK_MIN"):
            monkeypatch.setattr(module, name, 3)
        monkeypatch.setattr(fair, "_MANY_KEYS", 4)
        monkeypatch.setattr(fair, "_INDEXED_PER_WORK", 1)
    twins = LimitedTwins(seed)
    for step in range(steps):
        before = {each: (each.ready_queue, in_flight_by_key(each)) for _, each in twins.subscriptions()}
        twins.step()
        for partition, each in twins.subscriptions():
            now, limits = in_flight_by_key(each), partition.limits
            queue, earlier = before.get(each, (None, None))
            if queue is each.ready_queue:
                assert now.total() <= max(limits.in_flight, earlier.total())
                assert all(now[key] <= max(limits.key.in_flight, earlier[key]) for key in now)
            if partition.is_fair:
                check_lists(partition, each)
        if step % 5 == 0:
            twins.check()
    twins.move()
    twins.check()


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_limits_hold_and_survive_moves_and_restarts(seed, monkeypatch):
    run(seed, 100, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 300))
def test_limits_hold_for_long(seed, monkeypatch):
    run(seed, 400, monkeypatch)
