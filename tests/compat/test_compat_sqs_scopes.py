"""A change of DeduplicationScope during a rolling upgrade from release 0.3.0."""

import json
from contextlib import contextmanager
from subprocess import PIPE

import pytest
from compat_load import check_healthy, restart, wait_for_level
from compat_processes import CURRENT, THIRD, Nodes, spawn, wait_for
from compat_site import gateway, sqs

from raftq.base.limits import AUTOMATIC_LEVEL
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


@contextmanager
def released_gateway(tree, url):
    arguments = ["--url", url, "--listen", "127.0.0.1:0", "--timeout", "60", "--json"]
    with spawn(tree, "-m", "raftq", "gateway", *arguments, stdout=PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())["endpoint"]
        finally:
            process.terminate()


def send(endpoint, group, dedup_id):
    fields = {"MessageGroupId": group, "MessageDeduplicationId": dedup_id}
    return sqs(endpoint, "SendMessage", QueueUrl="q.fifo", MessageBody=group + dedup_id, **fields)


def set_scope(endpoint, scope):
    sqs(endpoint, "SetQueueAttributes", QueueUrl="q.fifo", Attributes={"DeduplicationScope": scope})


def test_retries_are_found_once_the_level_has_risen(tmp_path):
    with Node(data=tmp_path, max_feature_level=3) as node, gateway(node.url) as endpoint:
        sqs(endpoint, "CreateQueue", QueueName="q.fifo", Attributes={"FifoQueue": "true"})
        backlog = {name: send(endpoint, "a", name) for name in "01"}
        set_scope(endpoint, "messageGroup")
        assert send(endpoint, "a", "0") != backlog["0"]
    with Node(data=tmp_path) as node, node.client() as client, gateway(node.url) as endpoint:
        wait_for("the new level", lambda: client.status()["feature_level"] == AUTOMATIC_LEVEL)
        assert send(endpoint, "a", "1") == backlog["1"]


@pytest.mark.soak
def test_retries_are_found_once_every_node_is_upgraded(tree_of, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(THIRD))
        wait_for_level(nodes, 3)
        with released_gateway(tree_of(THIRD), nodes.url) as old, gateway(nodes.url) as new:
            sqs(old, "CreateQueue", QueueName="q.fifo", Attributes={"FifoQueue": "true"})
            backlog = {name: send(old, "a", name) for name in "0123"}
            set_scope(new, "messageGroup")
            for number, name in enumerate(nodes.names):
                again = send(new, "a", str(number))
                assert backlog[str(number)] != again == send(old, "a", str(number))
                restart(nodes, name, CURRENT)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            assert send(new, "a", "3") == backlog["3"]
            other = send(old, "b", "3")
            assert send(new, "b", "3") == other
            set_scope(new, "queue")
            for name in nodes.names:
                nodes.stop(name)
                assert send(new, "b", "3") == other
                nodes.start(name, CURRENT)
                wait_for_level(nodes, AUTOMATIC_LEVEL)
            assert sqs(old, "ListQueueTags", QueueUrl="q.fifo") == {}
            found = sqs(old, "ReceiveMessage", QueueUrl="q.fifo", MaxNumberOfMessages=10)
        bodies = sorted(each["Body"] for each in found["Messages"])
        assert bodies == ["a0", "a0", "a1", "a1", "a2", "a2", "a3", "b3"]
        check_healthy(nodes)
