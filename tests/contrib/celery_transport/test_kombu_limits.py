"""Queue arguments for fairness and delivery limits, and what the transport fetches under them."""

import asyncio
import sys
import uuid
from types import SimpleNamespace

import pytest
from amqp.exceptions import ChannelError, PreconditionFailed
from celery import Celery
from kombu import Connection, Queue

import raftq
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.transport.router_cache import QueueInfo
from raftq.contrib.kombu import celery_worker
from raftq.contrib.kombu.consuming import BasicConsumer, PrefetchSlots
from raftq.embedded import Node


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("limits")) as node, raftq.Client(node.url) as client:
        yield SimpleNamespace(url=node.url, native=client)


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def declare(client, name):
    def declare(arguments, **options):
        with Connection(client.url, transport_options=options) as connection:
            Queue(name, queue_arguments=arguments)(connection.default_channel).declare()
        config = client.native.describe_queue(name).config
        return {key: value for key, value in config.items() if not key.startswith("label:")}

    return declare


def test_every_option_has_an_argument(declare):
    options = {
        "fair": True,
        "paused": True,
        "max_in_flight": 8,
        "max_in_flight_per_key": 2,
        "delivery_rate": 10,
        "delivery_rate_per_key": "30/m",
        "delivery_burst": 3,
        "delivery_burst_per_key": 4,
    }
    config = declare({"x-" + key.replace("_", "-"): value for key, value in options.items()})
    assert options.items() <= config.items()
    assert "priorities" not in config


def test_only_a_changed_argument_replaces_what_an_operator_has_set(declare, client, name):
    assert declare({})["priorities"] == 10
    assert declare({"x-delivery-rate": 10})["delivery_rate"] == 10
    client.native.update_queue(name, delivery_rate=2)
    assert declare({"x-delivery-rate": 10})["delivery_rate"] == 2
    assert declare({"x-delivery-rate": "1200/m"})["delivery_rate"] == 20
    assert declare({})["delivery_rate"] == 20
    assert "delivery_rate" not in declare({"x-delivery-rate": None})


def test_what_cannot_work_is_refused_with_the_reason(declare):
    with pytest.raises(PreconditionFailed, match=r"x-fair .* x-max-priority"):
        declare({"x-fair": True, "x-max-priority": 5})
    with pytest.raises(ChannelError, match="delivery_rate"):
        declare({"x-delivery-rate": "fast"})
    declare({})
    with pytest.raises(PreconditionFailed, match=r"x-max-in-flight-per-key .* use another name"):
        declare({"x-max-in-flight-per-key": 1})


def test_the_transport_option_makes_new_queues_fair(declare):
    assert declare({}, queue_options={"fair": True})["fair"]


def test_a_task_keeps_its_key_when_it_is_retried(client, name):
    with Celery(broker=client.url, set_as_current=False) as app:
        app.conf.task_queues = [Queue(name, queue_arguments={"x-fair": True})]
        app.conf.task_default_queue = name

        @app.task(shared=False)
        def task():
            pass

        task.apply_async(headers={"x-key": 7})
        with app.connection_for_read() as connection:
            message = Queue(name)(connection.default_channel).get(no_ack=True)
        task.push_request(message.headers, args=(), kwargs={}, called_directly=False)
        task.retry(countdown=0, throw=False)
    assert [each.key for each in client.native.receive(name, wait=20)] == [b"7"]


@pytest.fixture
def celery_state(monkeypatch):
    """Stands in for Celery's record of its tasks, in a worker with a pool of 2."""
    state = SimpleNamespace(requests={}, reserved_requests=set(), active_requests=set())
    monkeypatch.setitem(sys.modules, "celery.worker.state", state)
    app = SimpleNamespace(conf=SimpleNamespace(event_exchange="events"))
    state.worker = celery_worker.CeleryWorker(SimpleNamespace(app=app, pool=SimpleNamespace(num_processes=2)))
    return state


def reserve(state, task_id, *, running):
    state.requests[task_id] = task_id
    state.reserved_requests.add(task_id)
    if running:
        state.active_requests.add(task_id)


def feed_of(**config):
    feed = ConsumerFeed("q", lambda: 0, 10, 1_000)
    feed.configure(QueueInfo("q", 1, (1,), config, 1))
    return feed


def free(slots, subscription, **config):
    return slots.share({subscription: feed_of(**config)}, 0)[subscription]


def test_limited_queues_do_not_ask_for_the_same_slot(celery_state):
    async def scenario():
        slots = PrefetchSlots(lambda: None, lambda _: True)
        feeds = {
            BasicConsumer(print, print, no_ack=False, pool=celery_state.worker): feed_of(delivery_rate=5)
            for _ in range(3)
        }
        first, second, _ = feeds.values()
        assert list(slots.share(feeds, 0).values()) == [0, 0, 0]
        second.report(True)
        assert list(slots.share(feeds, 0).values()) == [0, 2, 0]
        first.report(True)
        assert list(slots.share(feeds, 0).values()) == [0, 2, 0]
        second.report(True)
        assert list(slots.share(feeds, 0).values()) == [1, 1, 0]

    asyncio.run(scenario())


def test_a_task_takes_a_slot_from_its_arrival_to_its_end(celery_state):
    async def scenario():
        slots, message = PrefetchSlots(lambda: None, lambda _: True), object()
        own = BasicConsumer(print, print, no_ack=False, pool=celery_state.worker)
        assert free(slots, own) == 2
        slots.received(message, own)
        assert free(slots, own) == 1
        reserve(celery_state, "a", running=True)
        slots.passed_on(message, "a", has_eta=False)
        assert free(slots, own) == 1
        celery_state.reserved_requests.clear()
        celery_state.active_requests.clear()
        assert free(slots, own) == 2

    asyncio.run(scenario())


def test_a_task_in_celerys_timer_keeps_its_slot_only_briefly(celery_state):
    async def scenario():
        now = [0.0]
        asyncio.get_running_loop().time = lambda: now[0]
        slots, message = PrefetchSlots(lambda: None, lambda _: True), object()
        own = BasicConsumer(print, print, no_ack=False, pool=celery_state.worker)
        slots.received(message, own)
        slots.passed_on(message, "a", has_eta=True)
        assert free(slots, own) == 1
        now[0] = 2.0
        assert free(slots, own) == 2

    asyncio.run(scenario())


def test_one_task_may_wait_behind_those_of_an_unlimited_queue(celery_state):
    async def scenario():
        slots, message = PrefetchSlots(lambda: None, lambda _: True), object()
        own = BasicConsumer(print, print, no_ack=False, pool=celery_state.worker)
        reserve(celery_state, "a", running=True)
        reserve(celery_state, "b", running=True)
        assert free(slots, own) == 0
        reserve(celery_state, "c", running=False)
        assert free(slots, own) == 2
        assert free(slots, own, delivery_rate=5) == 1
        slots.received(message, own)
        reserve(celery_state, "own", running=False)
        slots.passed_on(message, "own", has_eta=False)
        assert free(slots, own, delivery_rate=5) <= 0

    asyncio.run(scenario())
