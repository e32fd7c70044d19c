"""Fixtures that run a test on raftq and on RabbitMQ 4, the reference for the kombu transport.

They start the release that `.ci/run` or `raftq bench compare --peers rabbitmq-new --install` installs,
or use RAFTQ_TEST_RABBITMQ_URL.
"""

import asyncio
import os
import uuid
from typing import NamedTuple

import pytest
from kombu import Connection

import raftq.contrib.kombu  # noqa: F401
from raftq.bench.brokers.rabbitmq import NewRabbitMQ
from raftq.embedded import Node


class OneRabbitMQ(NewRabbitMQ):
    nodes = ("rabbit1",)


class Broker(NamedTuple):
    """A broker, and the prefix that keeps one test's names apart from the others'."""

    url: str
    prefix: str

    @property
    def is_raftq(self):
        return self.url.startswith("raftq")

    @property
    def options(self):
        return {"queue_name_prefix": self.prefix} if self.is_raftq else {"confirm_publish": True}

    def connect(self):
        return Connection(self.url, transport_options=self.options)


def new_prefix():
    return f"{uuid.uuid4().hex[:8]}."


@pytest.fixture(scope="module")
def raftq_url(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("raftq")) as node:
        yield node.url


@pytest.fixture(scope="module")
def rabbitmq_url(tmp_path_factory):
    if url := os.environ.get("RAFTQ_TEST_RABBITMQ_URL"):
        yield url
        return
    if missing := NewRabbitMQ.missing():
        pytest.skip(f"needs {missing[0]}; .ci/run shows how to install it")
    rabbitmq = OneRabbitMQ()
    try:
        asyncio.run(rabbitmq.start(tmp_path_factory.mktemp("rabbitmq")))
        yield rabbitmq.url
    finally:
        asyncio.run(rabbitmq.stop())


@pytest.fixture(params=["raftq", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def broker(request):
    return Broker(request.getfixturevalue(f"{request.param}_url"), new_prefix())
