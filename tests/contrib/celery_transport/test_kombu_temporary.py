"""Temporary queues, which the cluster deletes."""

import gc
import threading
import time
import uuid

import pytest
from amqp.exceptions import ResourceLocked
from celery import Celery
from kombu import Exchange, Queue, pools
from kombu_site import declare, drain, exists, expiry
from support.waiting import until

from raftq.contrib.kombu import declarations, declared_queues, topology

DAY = 86_400


@pytest.fixture
def short_floor(monkeypatch):
    """The floor is 4 s in place of five minutes, and connections renew their queues in proportion."""
    for module in (declarations, declared_queues):
        monkeypatch.setattr(module, "MIN_EXPIRY_SECONDS", 4.0)
    monkeypatch.setattr(declared_queues, "MAINTAIN_SECONDS", 0.2)


@pytest.mark.parametrize(
    ("lifetime", "declared", "consumed"),
    [
        ({}, None, None),
        ({"expires": 10}, 300, 300),
        ({"expires": 3600}, 3600, 3600),
        ({"auto_delete": True}, DAY, 300),
        ({"auto_delete": True, "expires": 3600}, 3600, 300),
        ({"exclusive": True}, 300, 300),
    ],
)
def test_the_cluster_has_the_expiry(connect, node, prefix, lifetime, declared, consumed):
    connection = connect()
    queue = declare(connection, "q", **lifetime)
    assert expiry(node, f"{prefix}q") == declared
    connection.Consumer([queue], on_message=print).consume()
    assert expiry(node, f"{prefix}q") == consumed
    assert not connection.default_channel._tables().leases
    assert not exists(node, f"{prefix}kombu.lock.q")


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        ({}, {"expires": 600}, None),
        ({}, {"auto_delete": True}, None),
        ({"expires": 600}, {}, None),
        ({"expires": 600}, {"expires": 900}, 900),
        ({"expires": 900}, {"expires": 600}, 900),
        ({"expires": 2 * DAY}, {"auto_delete": True}, 2 * DAY),
    ],
)
def test_a_declaration_only_lengthens_a_life(connect, node, prefix, first, later, expected):
    declare(connect(), "q", **first)
    connect().Consumer([Queue("q", **later)], on_message=print).consume()
    assert expiry(node, f"{prefix}q") == expected


def test_a_declaration_keeps_the_expiry_that_an_operator_has_set(connect, node, prefix):
    queue = declare(connect(), "q")
    with node.client() as client:
        client.update_queue(f"{prefix}q", expires_after=DAY)
    queue.declare()
    assert expiry(node, f"{prefix}q") == DAY


def test_a_publisher_lets_an_auto_delete_queue_wait_for_its_next_consumer(connect, node, prefix):
    with connect() as gone:
        gone.Consumer([Queue("jobs", auto_delete=True)], on_message=print).consume()
    declare(connect(), "jobs", auto_delete=True)
    assert expiry(node, f"{prefix}jobs") == DAY


@pytest.mark.usefixtures("short_floor")
def test_a_connection_keeps_only_what_it_owns_or_has_consumed(connect, node, prefix):
    connection = connect()
    declare(connection, "owned", exclusive=True)
    with connection.Consumer([Queue("consumed", auto_delete=True)], on_message=print):
        pass
    repeated = declare(connection, "repeated", expires=1)
    for name in ("declared", "declared-later"):
        declare(connection, name, expires=1)
        until(lambda: repeated.declare() and not exists(node, prefix + name))  # noqa: B023
    assert exists(node, f"{prefix}owned")
    assert exists(node, f"{prefix}consumed")


@pytest.mark.usefixtures("short_floor")
def test_a_publisher_declares_an_expired_queue_again_without_its_old_bindings(connect, node, prefix):
    producer, queue = connect().Producer(), Queue("q", Exchange("x"), "key", expires=1)
    producer.publish("expires", exchange="x", routing_key="key", declare=[queue])
    queue(producer.channel).bind_to("x", "old")
    until(lambda: not exists(node, f"{prefix}q"))
    for key in ("key", "old"):
        producer.publish(key, exchange="x", routing_key=key, declare=[queue])
    assert drain(queue(producer.channel)) == ["key"]


def test_the_bindings_of_expired_queues_do_not_pile_up(connect, node, prefix, monkeypatch):
    connection = connect()
    expired, live = (declare(connection, str(uuid.uuid4()), Exchange("x", "fanout"), expires=60) for _ in range(2))
    with node.client() as client:
        client.delete_queue(prefix + expired.name)
    monkeypatch.setattr(topology, "CHECKPOINT_RECORDS", 1)
    Exchange("other")(connection).declare()
    assert connect().default_channel._tables().route("x", "") == {live.name}


@pytest.mark.usefixtures("short_floor")
def test_the_reply_queue_of_a_thread_lasts_as_long_as_the_thread(node, prefix, connect):
    def call():
        for _ in range(2):
            result = app.send_task("add")
            reply = {"task_id": result.id, "status": "SUCCESS", "result": 3, "traceback": None, "children": []}
            replier.publish(reply, routing_key=app.thread_oid, correlation_id=result.id)
            answers.append(result.get(timeout=60))
        names.append(prefix + app.thread_oid)

    def have_expired():
        gc.collect()
        return not exists(node, names[1])

    answers, names, replier = [], [], connect().Producer()
    with Celery(broker=node.url, backend="rpc://", set_as_current=False) as app:
        app.conf.broker_transport_options = {"queue_name_prefix": prefix}
        call()
        thread = threading.Thread(target=call)
        thread.start()
        thread.join()
        assert answers == [3] * 4
        until(have_expired)
        time.sleep(1)
        assert exists(node, names[0])
        app.backend.result_consumer.stop()
        pools.reset()


def test_an_exclusive_queue_is_new_for_its_next_owner(connect, node, prefix):
    crashed = connect()
    declare(crashed, "q", Exchange("x"), "old", exclusive=True).channel.Producer().publish("stale", routing_key="q")
    with pytest.raises(ResourceLocked):
        declare(connect(), "q", exclusive=True)
    crashed.transport._broker._abort()
    with node.client() as client:
        until(lambda: not client.consumers(f"{prefix}q"))
    queue = declare(connect(), "q", Exchange("x"), "new", exclusive=True)
    for key in ("old", "new"):
        queue.channel.Producer().publish(key, exchange="x", routing_key=key)
    assert drain(queue) == ["new"]


@pytest.mark.parametrize("name", ["jobs", f"tenant-{uuid.UUID(int=1)}"])
@pytest.mark.parametrize("first", [{}, {"expires": 60 * 86_400}, {"expires": 60 * 86_400, "auto_delete": True}])
def test_only_an_exclusive_queue_is_purged_by_an_exclusive_declaration(connect, name, first):
    queue = declare(connect(), name, **first)
    queue.channel.Producer().publish("kept", routing_key=name)
    with connect() as other, pytest.raises(ResourceLocked):
        declare(other, name, exclusive=True)
    assert drain(queue) == ["kept"]


@pytest.mark.parametrize("lifetime", [{}, {"exclusive": True}])
def test_closing_spares_a_later_queue_with_the_name_of_an_exclusive_one(connect, node, prefix, lifetime):
    first, second = connect(), connect()
    declare(first, "q", exclusive=True)
    with node.client() as operator:
        operator.delete_queue(f"{prefix}q")
    queue = declare(second, "q", **lifetime)
    second.Producer().publish("kept", routing_key="q")
    first.release()
    assert drain(queue) == ["kept"]


def test_closing_deletes_an_exclusive_queue_that_its_owner_has_created_again(connect, node, prefix):
    with connect() as owner, node.client() as client:
        declare(owner, "q", exclusive=True)
        client.delete_queue(f"{prefix}q")
        owner.Producer().publish(1, routing_key="q")
        assert exists(node, f"{prefix}q")
    assert not exists(node, f"{prefix}q")


def test_an_exclusive_queue_refuses_any_declaration_of_another_connection(connect):
    declare(connect(), "q", exclusive=True)
    with pytest.raises(ResourceLocked):
        declare(connect(), "q")


def test_only_its_owner_takes_messages_from_an_exclusive_queue(connect):
    queue = declare(connect(), "q", exclusive=True)
    queue.channel.Producer().publish("private", routing_key=queue.name)
    other = connect().default_channel
    with pytest.raises(ResourceLocked):
        other.basic_get(queue.name, no_ack=True)
    with pytest.raises(ResourceLocked):
        other.basic_consume(queue.name, no_ack=True, callback=print, consumer_tag="other")
    assert drain(queue) == ["private"]


@pytest.mark.parametrize("name", ["q", ""])
def test_only_its_owner_changes_an_exclusive_queue(connect, name):
    owner, other = connect().default_channel, connect().default_channel
    name = owner.queue_declare(name, exclusive=True).queue
    owner.queue_bind(name, "amq.direct", "key")
    owner.Producer().publish("private", routing_key=name)
    for attempt in (
        lambda: other.queue_purge(name),
        lambda: other.queue_delete(name),
        lambda: other.queue_declare(name, exclusive=True),
        lambda: other.queue_bind(name, "amq.direct", "another"),
        lambda: other.queue_unbind(name, "amq.direct", "key"),
    ):
        with pytest.raises(ResourceLocked):
            attempt()
    assert owner.queue_purge(name) == 1
    assert owner.queue_delete(name) == 0
    assert other.queue_delete(name) == 0


def test_any_connection_deletes_an_exclusive_queue_whose_owner_has_gone(connect, node, prefix):
    owner = connect()
    declare(owner, "q", exclusive=True)
    owner.transport._broker._abort()
    with node.client() as client:
        until(lambda: not client.consumers(f"{prefix}q"))
    Queue("q")(connect()).delete()
    assert not exists(node, f"{prefix}q")


def test_an_owner_that_has_connected_again_gets_the_messages_of_its_exclusive_queue(connect, node, prefix):
    owner = connect()
    queue = declare(owner, "q", exclusive=True)
    for body in "first", "second":
        queue.channel.Producer().publish(body, routing_key="q")
    owner.transport._broker._abort()
    with node.client() as client:
        until(lambda: not client.consumers(f"{prefix}q"))
    assert drain(Queue("q")(connect())) == ["first", "second"]
