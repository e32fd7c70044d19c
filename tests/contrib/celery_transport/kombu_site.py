"""A node for each module of tests, and kombu connections that share nothing but that node."""

import uuid

import pytest
from kombu import Connection, Queue

from raftq.embedded import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("kombu")) as node:
        yield node


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex[:8]}."


@pytest.fixture
def connect(node, prefix):
    opened = []

    def connect(**options):
        options["queue_name_prefix"] = prefix
        opened.append(Connection(node.url, transport_options=options))
        return opened[-1]

    yield connect
    for connection in opened:
        connection.release()


def declare(connection, *arguments, **options):
    queue = Queue(*arguments, **options)(connection.default_channel)
    queue.declare()
    return queue


def drain(queue):
    return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


def exists(node, name):
    with node.client() as client:
        return name in [each.name for each in client.list_queues()]


def expiry(node, name):
    with node.client() as client:
        return client.describe_queue(name).options.get("expires_after")
