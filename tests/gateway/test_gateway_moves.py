"""The gateway, a worker and the kombu transport keep working while their queue changes groups."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from queue import SimpleQueue

import pytest
from gateway_support import Site, attributes_of, bodies, create, delete, receive, send, until
from kombu import Connection

import raftq
from raftq.contrib.kombu.transport import Transport

WAIT_SECONDS = 60
"""Only a failing test waits this long."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        yield site


@pytest.fixture(scope="module")
def native(site):
    with raftq.Client(site.url) as client:
        yield client


def move(native, name):
    """Move every partition to the other of the two groups."""
    for each in native.describe_queue(name).partitions:
        assert native.cluster.move_partition(name, each.partition, 3 - each.group)


@pytest.mark.parametrize("name", ["plain", "ordered.fifo"])
def test_an_sqs_receipt_handle_outlives_a_move(site, native, name):
    sqs = site.sqs(site.gateway())
    options = {"ContentBasedDeduplication": "true"} if name.endswith(".fifo") else {}
    fields = {"MessageGroupId": "g"} if options else {}
    url = create(sqs, name, VisibilityTimeout=600, **options)
    for text in "abc":
        send(sqs, url, text, **fields)
        move(native, name)
        found = receive(sqs, url, WaitTimeSeconds=20)
        assert bodies(found) == [text]
        move(native, name)
        assert attributes_of(sqs, url)["ApproximateNumberOfMessagesNotVisible"] == "1"
        handle = found[0]["ReceiptHandle"]
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=handle, VisibilityTimeout=900)
        assert not delete(sqs, url, found).get("Failed")
    assert native.describe_queue(name).depth == 0


def test_a_worker_finishes_a_job_that_began_before_a_move(site, native):
    begun, may_end = SimpleQueue(), threading.Semaphore(0)

    def handler(message):
        begun.put((message.body, message.delivery_count))
        assert may_end.acquire(timeout=WAIT_SECONDS)

    native.create_queue("jobs", visibility_timeout=600)
    worker = raftq.Worker(handler, "jobs", url=site.url)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(worker.run)
        try:
            for body in b"a", b"b", b"c":
                native.send("jobs", body)
                assert begun.get(timeout=WAIT_SECONDS) == (body, 1)
                move(native, "jobs")
                may_end.release()
            until(lambda: native.describe_queue("jobs").settled == 3, seconds=WAIT_SECONDS)
        finally:
            may_end.release(3)
            worker.stop()
        running.result()


def test_a_kombu_consumer_acknowledges_after_a_move(site, native):
    with Connection(site.url, transport=Transport) as connection, connection.SimpleQueue("tasks") as tasks:
        for number in range(3):
            tasks.put(number)
            message = tasks.get(timeout=WAIT_SECONDS)
            assert (message.payload, message.delivery_info["redelivered"]) == (number, False)
            move(native, "tasks")
            message.ack()
        until(lambda: native.describe_queue("tasks").settled == 3, seconds=WAIT_SECONDS)
