"""Run with release 0.2.0: a federated and a direct client that act on each line of standard input."""

import sys

import raftq


def main(url):
    with (
        raftq.FederatedClient(url, timeout=90) as client,
        raftq.Client(url, timeout=90) as direct,
        client.consumer("jobs") as consumer,
    ):
        direct.send("jobs", b"direct")
        next(consumer).ack()
        for line in map(str.strip, sys.stdin):
            if line == "send":
                receipt = client.send("jobs", b"federated")
                (message := next(consumer)).ack()
                consumer.flush()
                print(receipt.cluster, message.cluster, message.offset, flush=True)
            elif line == "hold":
                client.send("held", b"held")
                (held,) = client.receive("held", wait=60)
                print(held.cluster, flush=True)
            elif line == "ack":
                held.ack()
                print("acknowledged", flush=True)
            elif line == "status":
                (move,) = (each["move"] for each in client.status()["queues"] if each["move"])
                print(move["phase"], flush=True)
            else:
                try:
                    print(direct.send("jobs", b"direct"), flush=True)
                except raftq.QueueNotFound as error:
                    print(error, flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
