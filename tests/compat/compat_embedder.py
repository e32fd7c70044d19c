"""An application with an embedded node and no option for upgrades.

Its arguments are JSON for `Node`. It answers each JSON command on its input with a line of JSON.
"""

import json
import sys

from raftq.embedded import Node

QUEUES = {
    "plain": {"partitions": 3},
    "keyed": {"ordering": "key"},
    "delayed": {"delay": "1d"},
    "log": {"index_keys": True, "retain": "log"},
}


def store(client, bodies):
    """Adds the bodies to every queue."""
    encoded = [body.encode() for body in bodies]
    for name, options in QUEUES.items():
        client.create_queue(name, **options)
        client.send_many(name, encoded, keys=[body[-2:] for body in encoded])


def churn(client, count):
    """Writes one entry for each message, so that the group takes a snapshot."""
    client.create_queue("churn", colocate_with="keyed")
    for _ in range(count):
        client.send("churn", b"x")


def consume(client, queue, count):
    """Acknowledges and returns the next bodies."""
    bodies = []
    while len(bodies) < count:
        messages = client.receive(queue, max_messages=min(count - len(bodies), 1000), wait=30)
        assert messages
        client.ack(messages)
        bodies += [message.body.decode() for message in messages]
    return bodies


def read(client, queue):
    return [each.body.decode() for each in client.reader(queue, partition="all", follow=False)]


def waiting(client, queue):
    [stats] = client.queue_stats(queue)
    default = stats.subscriptions["default"]
    return default.ready + default.delayed + default.in_flight


def level(client):
    return client.status()["feature_level"]


if __name__ == "__main__":
    with Node(**json.loads(sys.argv[1])) as node, node.client(timeout=90) as client:
        node.ready(seconds=120)
        print("null", flush=True)
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            print(json.dumps(globals()[name](client, *arguments)), flush=True)
