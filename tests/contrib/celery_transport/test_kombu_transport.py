"""The transport through kombu's API. Connections share nothing but the node."""

import asyncio
import socket
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from amqp.exceptions import ChannelError, NotFound, PreconditionFailed
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError
from kombu_site import declare, drain
from support.waiting import until

import raftq
from raftq.base.env.tls import certificates
from raftq.base.wire.names import check_queue_name
from raftq.contrib.kombu import broker as deadlines
from raftq.contrib.kombu import exchanges, mapping, topology
from raftq.contrib.kombu.declarations import QueueSettings
from raftq.embedded import Node


def test_the_encryption_keys_of_commands_are_ignored(connect, prefix, monkeypatch):
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{prefix}cards={'ab' * 32}")
    connection = connect()
    queue = declare(connection, "cards")
    connection.Producer().publish({"card": 4111}, routing_key="cards")
    assert drain(queue) == [{"card": 4111}]


@pytest.mark.parametrize(
    ("kind", "key", "expected"),
    [
        ("direct", "a.b", ["a.b"]),
        ("fanout", "", ["a", "a.b", "a.b.c", "b"]),
        ("topic", "a.*", ["a.b"]),
        ("topic", "a.#", ["a", "a.b", "a.b.c"]),
        ("topic", "#.b", ["a.b", "b"]),
    ],
)
def test_bindings_apply_at_once_to_other_connections(connect, kind, key, expected):
    exchange = Exchange("x", kind)
    producer = connect().Producer(exchange=exchange)
    producer.publish("before", routing_key="a.b")
    queue = declare(connect(), "q", exchange, key)
    for each in ("a", "a.b", "a.b.c", "b"):
        producer.publish(each, routing_key=each)
    queue.unbind_from(exchange, key)
    with pytest.raises(NotFound, match="NO_ROUTE"):
        producer.publish("after", routing_key="a.b", mandatory=True)
    assert drain(queue) == expected


def test_a_new_connection_gets_all_bindings_from_a_checkpoint(connect, node, prefix, monkeypatch):
    monkeypatch.setattr(topology, "CHECKPOINT_RECORDS", 4)
    writers = [declare(connect(), "q", Exchange("x"), "0") for _ in range(2)]
    for number in range(1, 12):
        writers[number % 2].bind_to("x", str(number))
    writers[0].unbind_from(Exchange("x"), "0")
    with node.client() as client:
        assert client.cursors(f"{prefix}kombu.topology")["checkpoint"][0] > 8
    producer = connect().Producer()
    for number in range(12):
        producer.publish(number, exchange="x", routing_key=str(number))
    assert drain(writers[0]) == list(range(1, 12))
    with pytest.raises(PreconditionFailed):
        Exchange("x", "topic")(connect()).declare()


def test_declarations_that_change_nothing_write_nothing(connect, node, prefix):
    def repeat():
        queue = declare(connect(), "q", Exchange("x"), "key")
        queue.unbind_from(Exchange("x"), "other")
        queue.channel.exchange_delete("missing")
        queue.channel.queue_delete("missing")
        with node.client() as client:
            return [each.body for each in client.reader(f"{prefix}kombu.topology", follow=False)]

    first = repeat()
    assert len(first) == 2
    assert repeat() == first


def test_any_names_become_distinct_valid_names():
    names = ["a@b", "a b", "a_b", ".a", "__a", "", "é", "\ud800", "a\n", "x" * 300, "x" * 301]
    assert len({check_queue_name(mapping.queue_name(name)) for name in names}) == len(names)
    assert mapping.queue_name("celery") == "celery"


@pytest.mark.parametrize(("highest", "sent"), [(None, [3, 0, 9]), (255, [100, 20, 200])])
def test_priorities(connect, highest, sent):
    queue = declare(connect(), "q", max_priority=highest)
    for priority in sent:
        queue.channel.Producer().publish(priority, routing_key="q", priority=priority)
    assert drain(queue) == sorted(sent, reverse=True)


def test_ttl_and_length_limits(connect, node, prefix):
    connection = connect()
    short, bounded = (declare(connection, "a", message_ttl=0.05), declare(connection, "b", max_length=2))
    publish = connection.Producer().publish
    publish(0, routing_key="a")
    publish(0, routing_key="b")
    publish(1, routing_key="b", expiration=0.05)
    with node.client() as client:
        until(lambda: [client.describe_queue(prefix + name).ready for name in "ab"] == [0, 1])
    for number in (2, 3):
        publish(number, routing_key="b", expiration=600)
    assert (drain(short), drain(bounded)) == ([], [2, 3])


@pytest.mark.parametrize(
    ("config", "expires", "expected"),
    [
        ({"label:x-message-ttl": "4000"}, None, (True, 64)),
        ({"label:x-message-ttl": "4000"}, 10, (True, 64)),
        ({}, 10, (True, None)),
        ({"message_ttl_us": 4_000_000}, None, (False, None)),
        ({"message_ttl_us": 400_000_000}, None, (True, None)),
    ],
)
def test_no_ttl_ends_during_a_countdown(config, expires, expected):
    headers = {"task": "t", "eta": datetime.fromtimestamp(1060, UTC).isoformat(), "expires": expires}
    message = {"headers": headers, "properties": {"expiration": expires and expires * 1000}}
    options = mapping.send_options(message, QueueSettings.of("q", config), now=1000)
    assert ("deliver_at" in options, options.get("ttl")) == expected


@pytest.mark.parametrize("limit", [{"message_ttl": 0.2}, {"max_length": 1}])
def test_limits_spare_countdowns_while_workers_are_busy(connect, node, prefix, limit):
    connection = connect()
    queue, publish = declare(connection, "q", **limit), connection.Producer().publish
    got = []
    connection.Consumer([queue], on_message=got.append, prefetch_count=1).consume()
    with node.client() as client:
        client.send(f"{prefix}q", mapping.encode(queue.channel.prepare_message(b""), "", "q"))
        connection.drain_events(timeout=60)
        for number in range(3):
            due = datetime.fromtimestamp(time.time() + 1, UTC).isoformat()
            publish(number, routing_key="q", headers={"task": "t", "eta": due})
        until(lambda: not client.describe_queue(f"{prefix}q").delayed)
    time.sleep(0.4)
    publish(3, routing_key="q")
    assert drain(queue)[:3] == [0, 1, 2]


@pytest.mark.parametrize(("sizes", "count"), [([], None), ([0, 0], None), ([101], 0), ([60, 40, 1], 2), ([5, 15], 10)])
def test_how_many_payloads_fit(sizes, count):
    assert exchanges.fitting(sizes, 100) == count


@pytest.mark.parametrize("arguments", [{}, {"x-queue-type": "quorum"}, {"x-delivery-limit": 3}])
def test_a_declared_queue_has_no_pause(connect, node, prefix, arguments):
    declare(connect(), "q", queue_arguments=arguments)
    with node.client() as client:
        assert not client.get_queue(f"{prefix}q").config.get("backoff_us")


@pytest.mark.parametrize(("options", "counts"), [({}, False), ({"delivery_limit": 3}, True)])
def test_a_requeue_counts_only_against_a_named_limit(node, prefix, options, counts):
    with node.client() as client:
        config = client.create_queue(f"{prefix}q", **options).config
    assert QueueSettings.of("q", config).counts_requeues is counts


def test_a_queue_of_release_0_2_0_gets_the_arguments_it_ignored(connect, node, prefix):
    with node.client() as client:
        old = {"message_ttl": 600, "max_messages": 1, "overflow": "drop_oldest"}
        client.create_queue(f"{prefix}q", delivery_limit=None, on_expiry="discard", **old)
        connection, arguments = (connect(), {"x-dead-letter-exchange": "dlx", "x-queue-type": "quorum"})
        queue = declare(connection, "q", message_ttl=600, max_length=1, queue_arguments=arguments)
        options = client.describe_queue(f"{prefix}q").options
        assert (options["message_ttl"], options["delivery_limit"]) == (600, 21)
        for number in range(2):
            connection.Producer().publish(number, routing_key="q")
        newest = queue.get()
        assert newest.payload == 1
        newest.reject()
        [kept] = until(lambda: client.dead_letters(f"{prefix}kombu.dead-letters"))
        assert "for exchange 'dlx'" in kept.error


def test_prefetch_bounds_deliveries_and_closing_requeues_them(connect):
    connection, got = connect(), []
    queue = declare(connection, "q")
    for number in range(3):
        connection.Producer().publish(number, routing_key="q")
    connection.Consumer([queue], on_message=got.append, prefetch_count=1).consume()
    connection.drain_events(timeout=30)
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0.2)
    got[0].ack()
    connection.drain_events(timeout=30)
    connection.release()
    again = declare(connect(), "q").get()
    assert (again.payload, again.delivery_info["redelivered"]) == (1, True)


@pytest.mark.parametrize("closes", [False, True])
def test_acks_are_sent_in_the_background(connect, node, prefix, closes):
    connection = connect()
    queue = declare(connection, "q")
    for number in range(35):
        connection.Producer().publish(number, routing_key="q")
    connection.Consumer([queue], on_message=lambda each: each.ack(), prefetch_count=128).consume()
    for _ in range(35):
        connection.drain_events(timeout=30)
    if closes:
        connection.release()
    with node.client() as client:
        until(lambda: client.describe_queue(f"{prefix}q").settled == 35)


def test_rejected_and_foreign_messages_become_dead_letters(connect, node, prefix):
    with node.client() as client:
        client.create_queue(f"{prefix}q")
        client.send(f"{prefix}q", b"[1]")
        queue = declare(connect(), "q")
        queue.channel.Producer().publish(b"\xff\n\0", routing_key="q", priority=5)
        for _ in range(7):
            queue.get().requeue()
        message = queue.get()
        assert message.body == b"\xff\n\0"
        message.reject()
        assert queue.get() is None
        assert len(client.dead_letters(f"{prefix}q")) == 2


def test_a_deleted_queue_stops_consumers_and_is_recreated_by_its_publisher(connect):
    publisher, consumer = connect(), connect()
    queue = declare(publisher, "q")
    consumer.Consumer([Queue("q")], on_message=print).consume()
    Queue("q")(connect()).delete()
    with pytest.raises(consumer.connection_errors):
        consumer.drain_events(timeout=30)
    publisher.Producer().publish(1, routing_key="q")
    with pytest.raises(PreconditionFailed):
        queue.delete(if_empty=True)
    assert drain(queue) == [1]


@pytest.mark.parametrize("deletion", ["refused", "interrupted"])
def test_a_queue_that_was_not_deleted_keeps_its_dead_letter_exchange(connect, node, prefix, deletion):
    dead = declare(connect(), "dead", Exchange("dead", "fanout"))
    queue = declare(connect(), "q", queue_arguments={"x-dead-letter-exchange": "dead"})
    with node.client() as client:
        if deletion == "refused":
            client.update_queue(f"{prefix}q", protected=True)
            with pytest.raises(ChannelError, match="protected"):
                queue.delete()
        else:
            client.update_queue(f"{prefix}q", dead_letter_queue=None)
            queue.declare()
    queue.channel.Producer().publish("rejected", routing_key="q")
    queue.get().reject()
    assert until(lambda: drain(dead)) == ["rejected"]


@pytest.mark.parametrize("key", ["old", "new"])
@pytest.mark.parametrize("step", ["read", "_append"])
def test_a_queue_that_is_declared_again_during_its_deletion_stays_bound(connect, monkeypatch, step, key):
    deleted = declare(connect(), "q", Exchange("x"), "old")
    original = getattr(topology.Topology, step)
    other = connect()
    declared = []

    async def after_a_declaration(self, *record):
        monkeypatch.setattr(topology.Topology, step, original)
        declared.append(await asyncio.to_thread(declare, other, "q", Exchange("x"), key))
        return await original(self, *record)

    monkeypatch.setattr(topology.Topology, step, after_a_declaration)
    deleted.delete()
    connect().Producer().publish("kept", exchange="x", routing_key=key)
    assert drain(declared[0]) == ["kept"]


def test_the_binding_of_a_deleted_queue_does_not_hide_the_alternate_exchange(connect, node, prefix):
    declare(connect(), "q", Exchange("x", arguments={"alternate-exchange": "rest"}), "key")
    rest = declare(connect(), "r", Exchange("rest", "fanout"))
    with node.client() as client:
        client.delete_queue(f"{prefix}q")
    connect().Producer().publish("kept", exchange="x", routing_key="key")
    assert drain(rest) == ["kept"]


def test_a_connection_that_reconnects_by_itself_declares_its_queues_again(connect, node, prefix):
    """It does so in a forked child, and after a call that has run out of time."""
    publisher = connect()
    producer, queue = publisher.Producer(), Queue("q", Exchange("x"), "key")
    producer.publish(1, exchange="x", routing_key="key", declare=[queue])
    with deadlines.limit_wait(total=0), pytest.raises(OperationalError):
        producer.publish(2, exchange="x", routing_key="key", declare=[queue])
    with node.client() as client:
        client.delete_queue(f"{prefix}q", force=True)
    producer.publish(3, exchange="x", routing_key="key", declare=[queue])
    assert drain(declare(connect(), "q")) == [3]


@pytest.mark.parametrize("follows_outage", [False, True])
def test_connections_record_their_queues_again_in_a_topology_that_was_lost(connect, node, prefix, follows_outage):
    """The log is deleted here. An abandoned group or a restore loses records too."""
    publisher, listener = connect(), connect()
    queue = declare(publisher, "q", Exchange("x", "topic", arguments={"alternate-exchange": "rest"}), "jobs.#")
    rest = declare(listener, "r", Exchange("rest", "fanout"), expires=60)
    queue.bind_to("x", "unbound")
    queue.unbind_from(Exchange("x"), "unbound")
    producer = publisher.Producer()
    producer.publish("before", exchange="x", routing_key="jobs.a")
    tables = listener.default_channel._tables()
    if follows_outage:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(raftq.Reader, "__anext__", AsyncMock(side_effect=raftq.Timeout("down")))
            with pytest.raises(publisher.connection_errors):
                producer.publish("failed", exchange="x", routing_key="jobs.a")
    delete_topology(node, prefix)
    producer.publish("after", exchange="x", routing_key="jobs.a")
    assert drain(queue) == ["before", "after"]
    listener.default_channel._tables()  # It reads them each minute.
    producer.publish("other", exchange="x", routing_key="unbound")
    assert drain(rest) == ["other"]
    assert connect().default_channel._tables() == tables


def delete_topology(node, prefix):
    with node.client() as client:
        client.update_queue(f"{prefix}kombu.topology", protected=False)
        client.delete_queue(f"{prefix}kombu.topology", force=True)


def test_any_connection_records_the_listeners_again_but_no_binding_that_was_removed_since(connect, node, prefix):
    with connect() as offline:
        declare(offline, "a", Exchange("x", "fanout"), expires=60)
        declare(offline, "b", Exchange("x", "fanout"))
    early, late = connect().Producer(), connect().Producer()
    early.channel._tables()
    late.publish(1, exchange="x")
    delete_topology(node, prefix)
    early.publish(2, exchange="x")
    early.channel.queue_unbind("b", "x")
    late.publish(3, exchange="x")
    assert [drain(Queue(name)(early.channel)) for name in "ab"] == [[1, 2, 3], [1, 2]]


def test_a_checkpoint_after_a_gap_outweighs_what_a_connection_knew_of_others(connect, node, prefix, monkeypatch):
    """The log is deleted here. Retention leaves such a gap to a process that was suspended."""
    with connect() as gone:
        declare(gone, "old", Exchange("x", "fanout"))
    suspended = connect().default_channel
    assert suspended._tables().route("x", "") == {"old"}
    delete_topology(node, prefix)
    monkeypatch.setattr(topology, "CHECKPOINT_RECORDS", 1)
    declare(connect(), "new", Exchange("x", "fanout"))
    assert suspended._tables().route("x", "") == {"new"}


def test_urls(node):
    assert Connection("raftq://me:secret@a,b:1//").as_uri() == "raftq://me:**@a:7400,b:1"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        dead = f"raftq://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(OperationalError):
            Connection(dead, connect_timeout=0.1).ensure_connection(max_retries=0)
        with Connection(f"{dead};{node.url}") as connection:
            assert connection.connect()
    with pytest.raises(raftq.InvalidArgument, match="raftqs"):
        Connection(node.url, ssl=True).connect()


def test_tls(tmp_path):
    certificates.create(tmp_path, ["127.0.0.1"], 30)
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "node.pem", "node.key"))
    with (
        Node(data=tmp_path / "data", tls_ca=ca, tls_cert=cert, tls_key=key) as node,
        Connection(node.url, ssl={"ca_certs": str(ca)}) as connection,
        connection.SimpleQueue("q") as queue,
    ):
        queue.put("secret")
        assert queue.get(timeout=30).payload == "secret"


def test_a_user_needs_permissions_only_on_its_prefix(tmp_path):
    options = {"queue_name_prefix": "shop."}
    with Node(data=tmp_path, admin_password="admin password", shared=True) as node:
        with node.client() as admin:
            admin.create_user("shop", password="pass@word;1")
            admin.grant("shop", ["send", "receive", "manage"], queues="shop.*")
        url = node.url.replace("://", "://shop:pass%40word%3B1@")
        with Connection(url, transport_options=options) as connection, connection.SimpleQueue("a@b") as queue:
            queue.put(1)
            assert queue.get(timeout=30).payload == 1
        with Connection(url) as connection, pytest.raises(ChannelError, match="AccessDenied"):
            declare(connection, "q")
        with pytest.raises(ChannelError, match="AuthenticationFailed"):
            Connection(node.url, userid="shop", password="wrong").connect()


def test_dead_letters_are_routed_once_the_permission_is_granted(tmp_path, monkeypatch):
    monkeypatch.setattr(exchanges, "DENIED_SECONDS", 0.05, raising=False)
    with Node(data=tmp_path, admin_password="admin password", shared=True) as node, node.client() as admin:
        admin.create_user("shop", password="shop password")
        admin.grant("shop", ["send", "manage"], "*")
        for names in ("jobs*", "kombu.topology"):
            admin.grant("shop", ["receive"], queues=names)
        with Connection(node.url, userid="shop", password="shop password") as connection:
            dead = declare(connection, "jobs.dead", Exchange("dead", "fanout"))
            jobs = declare(connection, "jobs", queue_arguments={"x-dead-letter-exchange": "dead"})
            connection.Producer().publish("rejected", routing_key="jobs")
            jobs.get().reject()
            admin.grant("shop", ["receive"], "*")
            assert until(lambda: drain(dead)) == ["rejected"]


@pytest.mark.parametrize(
    ("by_sender", "by_log", "is_revoked"),
    [
        pytest.param(-1, -1, True, id="earlier"),
        pytest.param(1, 1, False, id="later"),
        pytest.param(-1, 86_400, True, id="the task's log is ahead"),
        pytest.param(60, -1, True, id="the sender's clock is ahead"),
        pytest.param(86_400, -86_400, False, id="the revocation's log is ahead"),
    ],
)
def test_one_wrong_clock_does_not_decide_whether_a_task_is_revoked(
    connect, node, prefix, by_sender, by_log, is_revoked
):
    """The task was sent this many seconds after the revocation, by each clock."""
    broker = connect().default_channel._broker
    broker.run(broker.revocations.add(["id"]))
    broker.run(broker.revocations.follow())
    with node.client() as client:
        [record] = client.reader(f"{prefix}kombu.revocations", follow=False)
    log_time = record.source.log_time_us(record.offset) + by_log * 1_000_000
    source = SimpleNamespace(log_time_us=lambda _: log_time)
    task = SimpleNamespace(offset=0, source=source, timestamp=record.timestamp + by_sender)
    assert broker.revocations.covers("id", task) == is_revoked
    assert not broker.revocations.covers("other", task)
