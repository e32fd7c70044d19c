"""The manual's table of what is supported is the code's, and everything else is refused by name."""

import re
import ssl
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from amqp.exceptions import NotFound, PreconditionFailed
from kombu import Connection, Exchange, Producer, Queue
from kombu_site import declare, exists
from support.waiting import until

import raftq
from raftq.contrib.kombu import consuming as deliveries
from raftq.contrib.kombu import declarations

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "celery.md"


@pytest.mark.parametrize(
    ("area", "names"),
    [
        ("Exchange types", declarations.EXCHANGE_TYPES),
        ("Exchange arguments", declarations.EXCHANGE_ARGUMENTS),
        ("Queue arguments", declarations.QUEUE_ARGUMENTS),
        ("Values of arguments", [each for values in declarations.ARGUMENT_VALUES.values() for each in values]),
        ("Transport options", declarations.TRANSPORT_OPTIONS),
        ("TLS options", declarations.SSL_OPTIONS),
    ],
)
def test_the_table_has_the_names_that_the_code_accepts(area, names):
    table = MANUAL.read_text("utf-8").split("## What is supported")[1].split("\n## ")[0]
    [row] = [line for line in table.splitlines() if line.startswith((f"| {area} |", f"| [{area}]"))]
    assert sorted(re.findall("`(.*?)`", row)) == sorted(names)


def declaring(**options):
    return lambda channel: Queue("new", **options)(channel).declare()


def consuming(**options):
    return lambda channel: channel.basic_consume("q", False, print, "", **options)


def publishing(**options):
    return lambda channel: Producer(channel).publish(1, routing_key="q", **options)


REFUSED = {
    "x-single-active-consumer": declaring(queue_arguments={"x-single-active-consumer": True}),
    "x-queue-mode": declaring(queue_arguments={"x-queue-mode": "lazy"}),
    "x-mesage-ttl": declaring(queue_arguments={"x-mesage-ttl": 1}),
    "stream": declaring(queue_arguments={"x-queue-type": "stream"}),
    "x-expires": declaring(queue_arguments={"x-expires": 0}),
    "x-max-priority": lambda channel: Queue("q", max_priority=255)(channel).declare(),
    "headers": declaring(exchange=Exchange("x", "headers")),
    "x-delayed-type": declaring(exchange=Exchange("x", arguments={"x-delayed-type": "direct"})),
    "auto_delete": declaring(exchange=Exchange("x", auto_delete=True)),
    "amq.rabbitmq.reply-to": lambda channel: channel.basic_consume("amq.rabbitmq.reply-to", True, print, ""),
    "x-match": lambda channel: channel.queue_bind("q", "amq.topic", arguments={"x-match": "all"}),
    "exchange_bind": lambda channel: Exchange("amq.topic")(channel).bind_to("amq.direct"),
    "x-priority": consuming(arguments={"x-priority": 1}),
    "exclusive": consuming(exclusive=True),
    "no_local": consuming(no_local=True),
    "prefetch_size": lambda channel: channel.basic_qos(1, 1, False),
    "apply_global": lambda channel: channel.basic_qos(0, 1, True),
    "flow": lambda channel: channel.flow(False),
    "requeue=False": lambda channel: channel.basic_recover(requeue=False),
    "immediate": publishing(immediate=True),
    "CC": publishing(headers={"CC": ["other"]}),
    "BCC": publishing(headers={"BCC": ["other"]}),
    "on_return": lambda channel: Producer(channel, on_return=print),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_channel_refuses_by_name(connect, node, prefix, name):
    queue = declare(connect(), "q")
    with pytest.raises(PreconditionFailed, match=name):
        REFUSED[name](queue.channel)
    assert not exists(node, f"{prefix}new")
    assert queue.get() is None


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("virtual_host", {"virtual_host": "staging"}),
        ("login_method", {"login_method": "EXTERNAL"}),
        ("certfile", {"ssl": {"certfile": "client.pem"}}),
        ("cert_reqs", {"ssl": {"cert_reqs": ssl.CERT_NONE}}),
        ("global_keyprefix", {"transport_options": {"global_keyprefix": "a"}}),
        ("encryption_keys.*does not encrypt", {"transport_options": {"encryption_keys": {"*": bytes(32)}}}),
        ("encrypted.*does not encrypt", {"transport_options": {"queue_options": {"encrypted": True}}}),
        ("expires_after", {"transport_options": {"queue_options": {"expires_after": 60}}}),
    ],
)
def test_connecting_refuses_by_name(node, name, settings):
    with pytest.raises(raftq.InvalidArgument, match=name):
        Connection(node.url, **settings).connect()


def test_the_retry_policy_that_kombu_copies_to_the_transport_options_is_accepted(connect):
    connection = connect()
    policy = {"max_retries": 1, "interval_start": 0, "interval_step": 1, "interval_max": 1, "retry_errors": ()}
    policy |= {"errback": print, "on_revive": print}
    connection.Producer().publish(1, routing_key="q", retry=True, retry_policy=policy, declare=[Queue("q")])
    with connection.clone() as copy:
        assert Queue("q")(copy).get().payload == 1


def test_a_missing_exchange_or_queue_is_an_error(connect):
    channel = declare(connect(), "q").channel
    with pytest.raises(NotFound, match="no exchange 'missing'"):
        channel.Producer().publish(1, exchange="missing", routing_key="q")
    with pytest.raises(NotFound, match="no exchange 'missing'"):
        channel.queue_bind("q", "missing")
    with pytest.raises(NotFound, match="missing"):
        channel.queue_bind("missing", "amq.topic")


def test_an_unroutable_message_is_logged(connect, caplog):
    connect().Producer().publish(1, exchange="amq.topic", routing_key="nowhere")
    assert "message dropped: no queue for exchange 'amq.topic' and routing key 'nowhere'" in caplog.text


def test_an_alternate_exchange_cannot_be_changed(connect):
    Exchange("x", arguments={"alternate-exchange": "a"})(connect()).declare()
    with pytest.raises(PreconditionFailed, match="alternate-exchange"):
        Exchange("x", arguments={"alternate-exchange": "b"})(connect()).declare()


def test_on_cancel_learns_of_a_deleted_queue(connect):
    connection, cancelled = connect(), []
    declare(connection, "q").consume("tag", print, on_cancel=cancelled.append)
    Queue("q")(connect()).delete()
    connection.drain_events(timeout=60)
    assert cancelled == ["tag"]


def test_busy_consumers_count_and_countdowns_do_not(connect):
    queue = declare(connect(), "q")
    tomorrow = datetime.fromtimestamp(time.time() + 86_400, UTC).isoformat()
    for headers in ({"task": "t", "eta": tomorrow}, {}, {}, {}):
        queue.channel.Producer().publish(1, routing_key="q", headers=headers)
    consumers = [connect().Consumer([Queue("q")], on_message=print, prefetch_count=1) for _ in range(2)]
    for consumer in consumers:
        consumer.consume()
        consumer.connection.drain_events(timeout=60)
    assert queue.queue_declare(passive=True)[1:] == (1, 2)
    consumers[0].channel.close()
    until(lambda: queue.queue_declare(passive=True)[1:] == (2, 1))


@pytest.mark.parametrize("way", ["requeue", "recover"])
def test_uncounted_requeues_get_pauses(connect, way):
    connection, times = connect(), []

    def give_back(message):
        times.append(time.monotonic())
        message.requeue() if way == "requeue" else message.channel.basic_recover(requeue=True)

    connection.Consumer([declare(connection, "q")], on_message=give_back).consume()
    connection.Producer().publish(1, routing_key="q")
    while len(times) < deliveries.IMMEDIATE_REQUEUES + 3:
        connection.drain_events(timeout=60)
    assert times[-1] - times[-3] > 2.5


def test_polling_a_reply_queue_always_finds_the_requeued_state(connect):
    queue = declare(connect(), "replies", auto_delete=True)
    queue.channel.Producer().publish("STARTED", routing_key="replies")
    for _ in range(deliveries.IMMEDIATE_REQUEUES + 3):
        queue.get().requeue()
    assert queue.get().payload == "STARTED"
