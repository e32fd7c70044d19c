"""Every path that copies a message and then removes it keeps the original until a quorum has the copy.

The targets have `acks="leader"`, so a path fails if it leaves the mode to the queue. Each function in
`PATHS` stores an original in the queue `source`, and returns the means to move it. The outboxes, whose
originals are rows of a database, get the same check in `test_django_outbox.py` and `test_outbox.py`.
"""

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import kombu
import pytest
from support.waiting import until
from support.withheld_quorum import CONTENT, check_waits_for_quorum
from typer.testing import CliRunner

import raftq
import raftq.contrib.kombu
from raftq.cli.main import app
from raftq.client.partitions import PartitionClient
from raftq.client.thread_bridge import Bridge
from raftq.embedded import Node
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings
from raftq.jobs import Jobs

BODY = CONTENT.encode()
WEAK = {"acks": "leader", "dedicated": True}


class Move(NamedTuple):
    run: Callable[[], object]
    has_original: Callable[[], object]
    source: str = "source"


class Site(ExitStack):
    """A node with a client, and whatever else a path needs."""

    def __init__(self, root):
        super().__init__()
        self._root = root
        self.node, self.client = self.start_cluster("east")

    def start_cluster(self, name):
        node = self.enter_context(Node(data=self._root / name, groups=2))
        node.ready()
        return node, self.enter_context(node.client(timeout=60))

    def jobs(self, **options):
        return self.enter_context(closing(Jobs(self.node.url, timeout=60, **options)))

    def command(self, *arguments):
        line = [*arguments, "--url", self.node.url, "--timeout", "60", "--json"]
        result = CliRunner().invoke(app, line, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    def gateway(self):
        """Returns a function that makes a request, with the cookies of the earlier ones."""
        thread = Bridge()
        self.callback(thread.stop)
        server = serving(Settings(url=self.node.url, port=0, client_options={"timeout": 60}))
        endpoint = thread.run(server.__aenter__())
        self.callback(lambda: thread.run(server.__aexit__(None, None, None)))
        opener = build_opener(ProxyHandler({}), HTTPCookieProcessor())

        def request(path, body=None, headers=None):
            with opener.open(Request(endpoint + path, body, headers or {})) as response:
                return response.read().decode()

        return request

    def replica_of(self, queue):
        [partition] = self.client.describe_queue(queue).partitions
        return self.node.server.host.groups[partition.group]

    def depth(self, queue="source"):
        return self.client.describe_queue(queue).depth

    def reject(self, queue):
        [message] = self.client.receive(queue, wait=60)
        message.nack(reject=True)


def store_dead_letter(site, body=BODY):
    site.client.create_queue("source")
    site.client.create_queue("target", dead_letter_queue="source", **WEAK)
    site.client.send("target", body)
    site.reject("target")
    until(site.depth)


def store_in_partition(site):
    """Returns a function that says whether the message's first group still has the partition."""
    site.client.send("source", BODY, acks="quorum")
    replica = site.replica_of("source")
    queue_id = site.client.get_queue("source").id
    return lambda: list(replica.machine.partitions_of(queue_id))


def dead_letter_forwarding(site):
    def has_original():
        source = site.client.describe_queue("source")
        return source.depth + source.dead

    site.client.create_queue("target", **WEAK)
    site.client.create_queue("source", dead_letter_queue="target")
    site.client.send("source", BODY)
    return Move(partial(site.reject, "source"), has_original)


def sqs_move_task(site):
    store_dead_letter(site)
    body = json.dumps({"SourceArn": "arn:aws:sqs:us-east-1:000000000000:source"}).encode()
    headers = {"X-Amz-Target": "AmazonSQS.StartMessageMoveTask", "Content-Type": "application/x-amz-json-1.0"}
    return Move(partial(site.gateway(), "/", body, headers), site.depth)


def dashboard_redrive(site):
    store_dead_letter(site)
    request = site.gateway()
    token = re.search(r'name="csrf" value="(\w+)"', request("/ui/queues/source/send"))[1]
    form = urlencode({"csrf": token, "confirmed": "yes", "queue_id": "", "partition": 0, "offset": 0}).encode()
    return Move(partial(request, "/ui/queues/source/move/one", form), site.depth)


def job_retry(site):
    store_dead_letter(site, json.dumps({"task": "charge", "args": [CONTENT]}).encode())
    return Move(partial(site.command, "job", "retry", "--queue", "target"), site.depth)


def dead_return(site):
    store_dead_letter(site)
    return Move(partial(site.command, "dead", "return", "target"), site.depth)


def on_failure(site, **options):
    jobs = site.jobs(queues={"target": WEAK})

    @jobs.task(name="note", queue="target", **options)
    def note(order): ...

    @jobs.task(name="charge", queue="source", reject_on=ValueError, on_failure=note)
    def charge(order):
        raise ValueError

    site.jobs().remote("charge", queue="source").enqueue(order=CONTENT)
    return Move(jobs.worker("source", burst=True).run, site.depth)


def on_failure_that_does_not_fit(site):
    return on_failure(site, key=lambda order: order.customer)


def unique_on_failure(site):
    return on_failure(site, unique="any order")


def job_result(site):
    jobs = site.jobs(results_options=WEAK)
    jobs.task(name="report", queue="source", keep_result=True)(lambda: CONTENT).enqueue()
    return Move(jobs.worker(burst=True).run, site.depth)


def dead_letter_exchange(site):
    outbox = "kombu.dead-letters"
    site.client.create_queue("target", **WEAK)
    connection = site.enter_context(kombu.Connection(site.node.url))
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "target"}
    orders = kombu.Queue("orders", queue_arguments=arguments, channel=connection.default_channel)
    orders.declare()
    connection.Producer().publish("", routing_key="orders", headers={"content": CONTENT})
    site.reject("orders")
    until(lambda: site.depth(outbox))
    # A connection routes dead letters once it consumes.
    return Move(orders.get, partial(site.depth, outbox), source=outbox)


def mirror(site):
    async def held_messages():
        async with PartitionClient(site.node.url, timeout=60) as client:
            [hold] = await list_holds(client, "source")
        return hold.messages

    west, west_client = site.start_cluster("west")
    west_client.create_queue("source", **WEAK)
    site.client.create_queue("source", acks="leader")  # The target gets its source's mode.
    copy = partial(site.command, "mirror", "source", "--to", west.url, "--once")
    copy()
    assert west_client.get_queue("source").config["acks"] == "leader"
    site.client.send("source", BODY, acks="quorum")
    return Move(copy, lambda: asyncio.run(held_messages()))


def partition_move(site):
    site.client.create_queue("source", acks="leader")
    other_group = 3 - site.replica_of("source").group
    move = partial(site.client.cluster.move_partition, "source", 0, other_group)
    return Move(move, store_in_partition(site))


def federation_move(site, clusters):
    """Returns a function that moves the part of the queue that is on the site's cluster."""
    west, _ = site.start_cluster("west")
    federation = site.enter_context(raftq.FederatedClient(site.node.url, timeout=60))
    federation.add_cluster("east", site.node.url)
    federation.add_cluster("west", west.url)
    federation.create_queue("source", clusters=clusters, acks="leader")
    return partial(federation.move_queue, "source", "west", source="east")


def exact_federation_move(site):
    move = federation_move(site, ["east"])
    return Move(move, store_in_partition(site))


PATHS = [
    dead_letter_forwarding,
    sqs_move_task,
    dashboard_redrive,
    job_retry,
    dead_return,
    on_failure,
    on_failure_that_does_not_fit,
    unique_on_failure,
    job_result,
    dead_letter_exchange,
    mirror,
    partition_move,
    exact_federation_move,
]


@pytest.mark.parametrize("path", PATHS)
def test_the_original_stays_until_a_quorum_has_the_copy(path, tmp_path):
    with Site(tmp_path) as site:
        move = path(site)
        source = site.replica_of(move.source)
        stalled = check_waits_for_quorum(move.run, has_original=move.has_original)
        assert source not in stalled, "the source could not have removed anything"
