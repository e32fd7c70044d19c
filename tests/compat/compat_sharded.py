"""Run with release 0.3.0: a federated client that acts on each line of standard input, and prints a count."""

import sys

import raftq


def main(url):
    with raftq.FederatedClient(url, timeout=90) as client:
        for line in map(str.strip, sys.stdin):
            names = [each.name for each in client.list_queues()]
            if line == "create":
                for number in range(len(names), len(names) + 6):
                    client.create_queue(f"q{number}", clusters=["a"])
                    client.send(f"q{number}", b"backlog")
                print(len(client.list_queues()), flush=True)
            else:
                print(sum(len(client.receive(name, wait=30)) for name in names), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
