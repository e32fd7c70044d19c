"""For each row of the manual's table of what is supported, the queues and the steps that compare it with RabbitMQ."""

import random
import socket
import ssl
from collections.abc import Callable
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from kombu_clients import Client, ignore
from kombu_comparison import KEYS, Comparison, Declared

import raftq
from raftq.base.env.tls import certificates
from raftq.embedded import Node

PASSWORD = "a password of the test"


class Site(NamedTuple):
    """A node: an administrator's client, and the ways in which kombu connects to it."""

    client: raftq.Client
    logins: list
    stored_prefix: str = ""


@contextmanager
def open_site(directory):
    with Node(data=directory) as node, node.client() as client:
        yield Site(client, [{"hostname": node.url}])


class TrustedAuthority(NamedTuple):
    """Becomes an `SSLContext` in the process that it is sent to."""

    path: str

    def __reduce__(self):
        return partial(ssl.create_default_context, cafile=self.path), ()


@contextmanager
def secured_site(directory):
    """A node with TLS and users. No way of connecting may change what an application sees."""
    certificates.create(directory, ["127.0.0.1"], 30)
    ca, cert, key = (str(directory / name) for name in ("ca.pem", "node.pem", "node.key"))
    node = Node(data=directory / "data", tls_ca=ca, tls_cert=cert, tls_key=key, admin_password=PASSWORD, shared=True)
    with node, node.client() as client, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        client.create_user("shop", password=PASSWORD)
        client.grant("shop", ["send", "receive", "manage"], queues="shop.*")
        token = client.create_token("shop").secret
        (directory / "token").write_text(token)
        retries = {"max_retries": 3, "interval_start": 0, "interval_step": 1, "interval_max": 1}
        retries |= {"connect_retries_timeout": 60, "retry_errors": ()}
        retries |= dict.fromkeys(("errback", "callback", "on_revive"), ignore)

        def login(connection=None, **options):
            options |= {"queue_name_prefix": "shop.", "queue_options": {"max_message_bytes": 100_000}}
            return {"hostname": node.url, "transport_options": options} | (connection or {})

        several = [f"raftqs://127.0.0.1:{closed.getsockname()[1]}", node.url]
        tls = {"ssl": {"ca_certs": ca, "cert_reqs": ssl.CERT_REQUIRED}}
        logins = [
            login(tls_ca=ca, user="shop", password=PASSWORD, timeout=60, gossip=True, confirm_publish=True),
            login(ssl_context=TrustedAuthority(ca), token=token, **retries),
            login({"heartbeat": 1, **tls}, token_file=str(directory / "token")),
            login({"hostname": several, "failover_strategy": "shuffle", **tls}, credentials=partial(str, token)),
            login({"userid": "shop", "password": PASSWORD, "connect_timeout": 60, **tls}),
        ]
        yield Site(client, logins, "shop.")


def use_a_missing_exchange(run):
    missing = run.name("missing")
    run.both(run.anyone(), "publish", run.body(), exchange=missing, routing_key=run.dead.name)
    run.both(run.anyone(), "call", "queue_bind", run.dead.name, missing, "a")
    run.both(run.anyone(), "call", "exchange_declare", missing, "direct", passive=True, auto_delete=False)


def use_a_missing_queue(run):
    missing = run.name("missing")
    run.both(run.anyone(), "publish", run.body(), routing_key=missing)
    run.both(run.anyone(), "call", "queue_bind", missing, run.prefix + "direct", "a")
    run.both(run.anyone(), "call", "queue_declare", missing, passive=True)
    run.both(run.anyone(), "purge", missing)
    run.both(run.anyone(), "call", "queue_delete", missing)
    for method in ("get", "consume"):
        run.both(connection := run.anyone(), method, missing)
        run.both(connection, "close_channel", missing)


def use_a_built_in_exchange(run):
    exchange = run.random.choice(["amq.direct", "amq.topic"])
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "publish", run.body(), exchange=exchange, routing_key=queue.name)
        run.both(run.anyone(), "call", "queue_bind", queue.name, exchange, queue.name)
        run.both(run.anyone(), "publish", run.body(), exchange=exchange, routing_key=queue.name)


def redeclare_an_exchange(run):
    name, durable = run.name("x"), run.random.choice([True, False])
    for kind in ("direct", "direct", "fanout"):
        run.declare_exchange(name, kind, durable=durable)
    run.declare_exchange(name, "topic", passive=True)


def fall_back_on_an_alternate_exchange(run):
    name = run.name("x")
    run.declare_exchange(name, "direct", arguments={"alternate-exchange": run.prefix + "dlx"})
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "call", "queue_bind", queue.name, name, "a")
        for key in ("a", "b"):
            run.both(run.anyone(), "publish", run.body(), exchange=name, routing_key=key)
    run.both(run.anyone(), "publish", run.body(), exchange=name, routing_key="a")


def delete_an_exchange(run):
    name = run.name("x")
    run.declare_exchange(name, "fanout")
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "call", "queue_bind", queue.name, name, "")
        for options in ({"if_unused": True}, {}):
            run.both(run.anyone(), "call", "exchange_delete", name, **options)
            run.both(run.anyone(), "publish", run.body(), exchange=name)
        run.declare_exchange(name, "fanout")
        run.both(run.anyone(), "publish", run.body(), exchange=name)
    run.both(run.anyone(), "call", "exchange_delete", name, if_unused=True)


def delete_on_conditions(run):
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "publish", run.body(), routing_key=queue.name)
        run.both(run.anyone(), "call", "queue_delete", queue.name, if_empty=True)
        start_consumer(run, queue, prefetch_count=1)
        run.agree()
        run.both(run.anyone(), "call", "queue_delete", queue.name, if_unused=True)


def claim_an_exclusive_queue(run):
    if queue := run.pick(lambda queue: queue.is_exclusive):
        run.both(1 - queue.declarer, "declare", queue.name, exclusive=run.random.choice([True, False]))


def abandon_an_expiring_queue(run):
    queue = Declared(run.name("q"), {"queue_arguments": {"x-expires": 100}}, run.anyone())
    run.both(queue.declarer, "declare", queue.name, **queue.options)
    run.ended.append(queue)


def change_an_argument(run):
    with run.scratch_queue(arguments(max_length=5)) as queue:
        run.both(run.anyone(), "declare", queue.name, **arguments(max_length=6))


def publish_with_priorities(run):
    # Priorities: fewer than ten messages, because raftq gives every tenth delivery to a lower priority.
    with run.scratch_queue(arguments(max_priority=9)) as queue:
        for priority in run.random.choices(range(10), k=5):
            run.both(run.anyone(), "publish", run.body(), routing_key=queue.name, priority=priority)
        queue.channels.add(connection := run.anyone())
        while run.both(connection, "get", queue.name, no_ack=True):
            pass


def let_a_message_expire(run):
    with run.scratch_queue(arguments(dead_letter_exchange="dlx")) as queue:
        queue.drains = True
        run.both(run.anyone(), "publish", run.body(), routing_key=queue.name, expiration=0.03)


def reach_the_delivery_limit(run):
    with run.scratch_queue(arguments(queue_type="quorum", delivery_limit=2, dead_letter_exchange="dlx")) as queue:
        run.both(run.anyone(), "publish", run.body(), routing_key=queue.name)
        connection = start_consumer(run, queue, prefetch_count=1)
        for _ in range(3):
            run.agree(also=lambda: run.holds(connection, queue))
            run.both(connection, "settle", queue.name, 0, "requeue")


def overflow(run):
    if queue := run.pick(lambda queue: queue.is_bounded):
        for _ in range(3):
            run.both(run.anyone(), "publish", run.body(), routing_key=queue.name)
            run.agree()


def publish_with_options(run):
    queue = run.pick()
    options = {"timeout": 60, "confirm_timeout": 60, "headers": {"x-key": run.random.choice(KEYS)}}
    run.both(run.anyone(), "publish", run.body(), routing_key=queue.name, **options)


def publish_mandatory(run):
    # Unroutable messages: raftq raises an error of another class.
    run.declare_exchange(name := run.name("x"), "direct")
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "call", "queue_bind", queue.name, name, "a")
        for exchange, key in ((name, "a"), (name, "b"), ("", queue.name), ("", "missing")):
            run.both(run.anyone(), "is_routed", run.body(), exchange=exchange, routing_key=key, mandatory=True)


def start_consumer(run, queue, **options):
    connection = run.anyone()
    run.both(connection, "consume", queue.name, **options)
    queue.channels.add(connection)
    queue.prefetches[connection] = options.get("prefetch_count", 100)
    return connection


def consume_without_acks(run):
    with run.scratch_queue({}) as queue:
        run.both(run.anyone(), "publish", run.body(), routing_key=queue.name)
        connection = start_consumer(run, queue, no_ack=True)
        run.both(run.anyone(), "publish", run.body(), routing_key=queue.name)
        run.agree()
        run.close_channel(queue, connection)


def delete_a_consumed_queue(run):
    for on_cancel in (True, False):
        queue = run.declare({})
        connection = start_consumer(run, queue, prefetch_count=1, on_cancel=on_cancel)
        run.agree()
        run.both(1 - connection, "call", "queue_delete", queue.name)
        run.both(connection, "wait_for_cancellation", run.pace.patience)
        run.queues.remove(queue)
        run.close(connection)
        run.agree()
        run.fill_shared_queues()


def arguments(**named):
    return {"queue_arguments": {f"x-{name.replace('_', '-')}": value for name, value in named.items()}}


class Row(NamedTuple):
    """`kinds` are the options of its queues, and `steps` what it adds to `EVERYDAY`."""

    kinds: list
    steps: list
    site: Callable = open_site


EVERYDAY = [
    *[Comparison.publish] * 6,
    *[Comparison.settle] * 4,
    *[Comparison.consume, Comparison.get] * 2,
    *[Comparison.cancel, Comparison.close_channel, Comparison.close],
]
ROUTING = [Comparison.bind] * 8 + [Comparison.route] * 8 + [Comparison.unbind] * 2
PLAIN = [{}, {}]
DEAD_LETTERS = {"dead_letter_exchange": "dlx"}
LOOSE_LIMITS = {"max_in_flight": 1000, "delivery_rate": "100000/s", "delivery_burst": 1000}
"""RabbitMQ ignores these arguments. Until a limit is reached, they must change nothing."""

ROWS = {
    "Exchange types": Row(PLAIN, [*ROUTING, use_a_missing_exchange, use_a_built_in_exchange]),
    "Exchange options": Row(PLAIN, [redeclare_an_exchange] * 2),
    "Exchange arguments": Row(PLAIN, [fall_back_on_an_alternate_exchange]),
    "Queue options": Row(
        [{"durable": False}, {"exclusive": True}, {"auto_delete": True}],
        [use_a_missing_queue, Comparison.crash, *[claim_an_exclusive_queue, Comparison.redeclare] * 2, *EVERYDAY],
    ),
    "Queue arguments": Row(
        [
            arguments(expires=600_000, message_ttl=600_000, **DEAD_LETTERS, dead_letter_routing_key="a.b"),
            arguments(message_ttl=30, **DEAD_LETTERS),
            arguments(max_length=2, dead_letter_exchange="", dead_letter_routing_key="dead"),
            arguments(max_length_bytes=12, overflow="drop-head"),
            arguments(paused=False, **LOOSE_LIMITS),
            arguments(fair=True, **{f"{name}_per_key": value for name, value in LOOSE_LIMITS.items()}),
        ],
        [
            *(abandon_an_expiring_queue, change_an_argument, publish_with_priorities, reach_the_delivery_limit),
            *(overflow, overflow, *EVERYDAY),
        ],
    ),
    "Values of arguments": Row(
        [
            arguments(queue_type="quorum", **DEAD_LETTERS),
            arguments(queue_type="classic", max_length=1, overflow="drop-head", **DEAD_LETTERS),
            arguments(max_length=2, overflow="reject-publish", **DEAD_LETTERS),
            arguments(max_length=2, overflow="reject-publish-dlx", **DEAD_LETTERS),
        ],
        [overflow] * 4,
    ),
    "Bindings": Row([{}, {"auto_delete": True}], [*ROUTING, use_a_missing_queue, Comparison.delete]),
    "Publishing": Row(PLAIN, [publish_with_priorities, let_a_message_expire, publish_with_options, publish_mandatory]),
    "Consuming": Row(
        [arguments(**DEAD_LETTERS)],
        [consume_without_acks, delete_a_consumed_queue, Comparison.crash, *[Comparison.recover] * 2, *EVERYDAY],
    ),
    "Deleting": Row(
        [{}, arguments(**DEAD_LETTERS)],
        [delete_an_exchange, delete_on_conditions, *[Comparison.purge, Comparison.delete] * 2],
    ),
    "Transport options, Connection, TLS options": Row(PLAIN, [Comparison.close] * 3, secured_site),
}
"""By the first column of the table. Rows that share a run are joined by commas."""


def mixture(seed):
    """A few queues and many steps from all rows, so that features meet each other and crashes."""
    choices = random.Random(seed)
    kinds = [kind for row in ROWS.values() for kind in row.kinds if kind]
    steps = [step for row in ROWS.values() for step in row.steps if step is not Comparison.crash]
    return Row(
        [{}, *choices.sample(kinds, 4)],
        [*choices.sample(steps, 40), *EVERYDAY * 3, *[Comparison.consume] * 6, *[Comparison.crash] * 2],
    )


def _declaring(**named):
    return lambda client, _: client.declare("other", **arguments(**named))


def _calling(method, *given, **options):
    return lambda client, _: getattr(client, method)(*given, **options)


def _connecting(**options):
    return lambda _, url: Client(url, **options).close()


def _declaring_exchange(kind="direct", auto_delete=False, **options):
    return _calling("call", "exchange_declare", "other", kind, auto_delete=auto_delete, **options)


UNLISTED = {
    "x-single-active-consumer": _declaring(single_active_consumer=True),
    "x-consumer-timeout": _declaring(consumer_timeout=60_000),
    "x-dead-letter-strategy": _declaring(queue_type="quorum", dead_letter_strategy="at-least-once"),
    "stream": _declaring(queue_type="stream"),
    "headers": _declaring_exchange("headers"),
    "x-delayed-message": _declaring_exchange("x-delayed-message"),
    "auto_delete": _declaring_exchange(auto_delete=True),
    "x-unknown": _declaring_exchange(arguments={"x-unknown": 1}),
    "exchange_bind": _calling("call", "exchange_bind", "x", "amq.direct", "a"),
    "x-match": _calling("call", "queue_bind", "q", "x", "a", arguments={"x-match": "all"}),
    "x-priority": _calling("consume", "q", arguments={"x-priority": 1}),
    "exclusive": _calling("consume", "q", exclusive=True),
    "amq.rabbitmq.reply-to": _calling("consume", "amq.rabbitmq.reply-to", no_ack=True),
    "prefetch_size": _calling("call", "basic_qos", 1000, 1, False),
    "global": _calling("call", "basic_qos", 0, 1, True),
    "BCC": _calling("publish", "m", exchange="x", headers={"BCC": ["a"]}),
    "immediate": _calling("publish", "m", routing_key="q", immediate=True),
    "on_return": _calling("create_producer", on_return=ignore),
    "virtual_host": _connecting(virtual_host="staging"),
    "polling_interval": _connecting(transport_options={"polling_interval": 1}),
}
"""Uses of kombu that mean something to RabbitMQ or to another transport, by the name that their refusal must give."""
