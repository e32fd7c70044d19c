"""A filter's patterns select the same keys as the bindings of a real topic exchange."""

import asyncio
import random
from itertools import product
from pathlib import Path

import pytest
from support.server_world import ServerCluster

from raftq.base.filters import Matcher, encode_filter
from raftq.bench.brokers.rabbitmq import NewRabbitMQ

pika = pytest.importorskip("pika", reason="pika is not installed")
pytestmark = pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")

WORDS = ["a", "a", "b", "", "", "A", "\u00e9", "e\u0301", "注文", "🐇", " ", "a\n", "a*", "##"]
"""Among them are two spellings of one letter, and words that only look like wildcards."""
END = b"end"


class OneNode(NewRabbitMQ):
    nodes = ("rabbit1",)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    if missing := OneNode.missing():
        pytest.skip(f"needs {missing[0]}; .ci/run shows how to install it")
    rabbitmq = OneNode()
    try:
        asyncio.run(rabbitmq.start(tmp_path_factory.mktemp("rabbitmq")))
        yield rabbitmq.url.removesuffix("/")
    finally:
        asyncio.run(rabbitmq.stop())


def routed(url, bindings, keys):
    """For each list of patterns, the keys that reach a queue with those bindings."""
    with pika.BlockingConnection(pika.URLParameters(f"{url}?heartbeat=0")) as connection:
        channel = connection.channel()
        queues = [channel.queue_declare("", exclusive=True).method.queue for _ in bindings]
        for queue, patterns in zip(queues, bindings, strict=True):
            for pattern in patterns:
                channel.queue_bind(queue, "amq.topic", pattern)
        for key in keys:
            channel.basic_publish("amq.topic", key, b"")
        return [list(keys_in(channel, queue)) for queue in queues]


def keys_in(channel, queue):
    """A channel's messages arrive in order, so a last one shows that no other is on its way."""
    channel.basic_publish("", queue, END)
    for method, _properties, body in channel.consume(queue, auto_ack=True):
        if body == END:
            break
        yield method.routing_key
    channel.cancel()


def matched(bindings, keys):
    matcher = Matcher([encode_filter({"type": patterns}) for patterns in bindings])
    masks = {key: matcher.match({"type": key}) for key in keys}
    return [[key for key in keys if masks[key] >> bit & 1] for bit in range(len(bindings))]


def delivered(bindings, keys):
    found = []

    async def send_and_receive(client):
        await client.create_queue("orders", partitions=1)
        names = [f"s{number}" for number in range(len(bindings))]
        for name, patterns in zip(names, bindings, strict=True):
            await client.subscribe("orders", name, filter={"type": patterns})
        await client.send_many("orders", [b""] * len(keys), headers=[{"type": key} for key in keys])
        for name in names:
            found.append([key async for key in received(client, name)])

    async def received(client, name):
        while messages := await client.receive("orders", subscription=name, max_messages=len(keys), wait=0):
            for message in messages:
                yield message.headers["type"]

    with ServerCluster("n1") as world:
        world.carry_out(send_and_receive)
    return found


def assert_same(bindings, ours, theirs):
    for patterns, own, expected in zip(bindings, ours, theirs, strict=True):
        assert own == expected, patterns


def every_text(words, longest):
    lengths = range(1, longest + 1)
    return [".".join(chosen) for length in lengths for chosen in product(words, repeat=length)]


def random_pattern(rng):
    words = [*WORDS, *["*"] * 4, *["#"] * rng.choice([0, 4, 20])]
    return ".".join(rng.choices(words, k=rng.randint(0, 7)))


def key_near(rng, pattern):
    """A key that matches or just fails to. Wholly random ones would rarely match a long pattern."""
    words = []
    for word in pattern.split("."):
        if word == "#" or rng.random() < 0.1:
            words += rng.choices([*WORDS, "*", "#"], k=rng.randint(0, 2))
        else:
            words.append(rng.choice(WORDS) if word == "*" else word)
    return ".".join(words)


@pytest.mark.rabbitmq
def test_every_short_pattern_matches_the_same_short_keys(url):
    bindings = [[pattern] for pattern in every_text(["a", "", "*", "#"], 3)]
    keys = every_text(["a", "b", ""], 4)
    assert_same(bindings, matched(bindings, keys), routed(url, bindings, keys))


@pytest.mark.rabbitmq
@pytest.mark.parametrize("seed", range(3))
def test_subscriptions_receive_what_bound_queues_do(url, seed):
    rng = random.Random(seed)
    bindings = [[random_pattern(rng) for _ in range(rng.randint(1, 3))] for _ in range(40)]
    keys = ["", *(key_near(rng, rng.choice(patterns)) for patterns in bindings * 5)]
    theirs = routed(url, bindings, keys)
    assert len(keys) < sum(map(len, theirs)) < 0.8 * len(keys) * len(bindings)
    assert_same(bindings, delivered(bindings, keys), theirs)


def test_ci_installs_the_version_that_the_driver_looks_for():
    """Otherwise the tests above would skip there."""
    version = NewRabbitMQ.install_command()[-1].partition("=")[2]
    assert f"rabbitmq_version={version}\n" in (Path(__file__).parents[3] / ".ci/run").read_text()
