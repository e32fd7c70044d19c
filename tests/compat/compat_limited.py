"""Run with a released client, on the queue `limited`: `consume URL` or `describe URL`."""

import sys
from contextlib import suppress
from itertools import islice

import raftq

OPTIONS = {"fair": True, "max_in_flight": 3, "delivery_rate_per_key": "59999/m"}


def consume(client):
    """Holds ten messages until a line arrives. By then `OPTIONS` are set, and another key has a message."""
    consumer = client.consumer("limited", prefetch=10, reconnect=True)
    # A restart may have requeued the messages that it held.
    with suppress(raftq.StaleReceipt), consumer:
        first = next(consumer)
        sys.stdin.readline()
        first.ack()
        for message in islice(consumer, 200):
            message.ack()
            if message.key == b"quiet":
                break
        else:
            sys.exit("the quiet key did not pass the backlog")
        for message in islice(consumer, 20):
            if client.describe_queue("limited").in_flight > OPTIONS["max_in_flight"]:
                sys.exit("too many messages are in flight")
            message.ack()
        print("fair and limited")


def describe(client):
    [listed] = [each for each in client.list_queues() if each.name == "limited"]
    for found in (listed, client.describe_queue("limited")):
        assert (OPTIONS | {"paused": True}).items() <= dict(found.config).items()
    assert client.why("limited")[0].code == "paused"
    assert client.receive("limited") == []


if __name__ == "__main__":
    with raftq.Client(sys.argv[2]) as client:
        {"consume": consume, "describe": describe}[sys.argv[1]](client)
