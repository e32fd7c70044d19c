"""Load for a rolling upgrade, and the state of its nodes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from compat_processes import WAIT_SECONDS, Nodes, wait_for
from compat_site import DAY, PASSWORD, drain, numbered, take

import raftq


@contextmanager
def under_load(url):
    """Publishes and consumes meanwhile; yields a function that waits for more progress."""
    sent, received, stop = [], set(), threading.Event()

    def produce(client):
        while not stop.wait(0.05):
            bodies = [b"%d" % (len(sent) + number) for number in range(8)]
            client.send_many("load", bodies, keys=bodies)
            sent.extend(bodies)

    def consume(client):
        with client.consumer("load") as consumer:
            for message in consumer:
                message.ack()
                if message.body == b"end":
                    return
                received.add(message.body)

    def progress():
        goal = len(received) + 40
        wait_for("messages", lambda: len(received) >= goal or any(w.done() for w in workers))
        assert not [worker.result() for worker in workers if worker.done()]

    with ThreadPoolExecutor() as pool, raftq.Client(url, timeout=WAIT_SECONDS) as client:
        client.create_queue("load", partitions=4, retain="log", visibility_timeout=5)
        workers = [pool.submit(work, client) for work in (produce, consume)]
        try:
            yield progress
        finally:
            stop.set()
        workers[0].result()
        wait_for("every message to be delivered", lambda: received == set(sent))
        client.send("load", b"end")
        workers[1].result()
        stored = []
        for partition in range(4):
            reader = client.reader("load", partition=partition, follow=False)
            stored += [message.body for message in reader]
        assert sorted(stored) == sorted([*sent, b"end"])


@contextmanager
def with_backlog(url):
    """Messages in every state wait through the block, and are then all delivered once."""
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        client.create_queue("backlog", partitions=2, delivery_limit=1, visibility_timeout=DAY)
        client.send_many("backlog", numbered(range(200)), keys=numbered(range(200)))
        later = client.send_many("backlog", numbered(range(200, 210)), delay=DAY)
        dead = take(client, "backlog", 10)
        client.nack(dead, reason="broken")
        leases = client.lease("backlog", max_messages=10, wait=30)
        client.create_queue("held", visibility_timeout=DAY)
        client.send("held", b"in a session")
        held = take(client, "held", 1)
        yield
        found = client.describe_queue("backlog")
        counts = (found.ready, found.in_flight, found.delayed, found.dead)
        assert counts == (190 - len(leases), len(leases), 10, 10)
        assert set(client.ack_leases("backlog", [each.handle for each in leases])) == {"ok"}
        assert {letter.error for letter in client.dead_letters("backlog")} == {"broken"}
        client.redrive("backlog")
        bodies = drain(client, "backlog", 200 - len(leases))
        assert sorted(bodies + [each.message.body for each in leases]) == sorted(numbered(range(200)))
        assert client.cancel("backlog", list(later)) == 10
        with suppress(raftq.StaleReceipt):  # A lost connection may have requeued it.
            client.ack(held)
        client.ack(client.receive("held"))
        assert client.describe_queue("held").settled == 1


def is_serving(nodes, name):
    groups = nodes.status(name).get("groups", ())
    return len(groups) == 3 and all(group["leader"] for group in groups)


def levels(nodes, name):
    return {group["feature_level"] for group in nodes.status(name).get("groups", ())}


def wait_for_level(nodes, level):
    wait_for(f"level {level}", lambda: all(levels(nodes, name) == {level} for name in nodes.names))


def restart(nodes, name, tree, *options):
    if nodes.processes[name].poll() is None:
        nodes.stop(name)
    nodes.start(name, tree, *options)
    wait_for(f"{name} to rejoin", lambda: is_serving(nodes, name))


@contextmanager
def released_clusters(tree, root, program=("-m", "raftq")):
    """Yields `east` and `west` of `compat_site.Site`, each a node process of that release."""
    password = root / "password"
    password.write_text(PASSWORD)
    for name in ("east", "west"):
        (root / name).mkdir()
    with Nodes(root / "east", 1, program) as east:
        east.start("n1", tree)
        wait_for("the first node", lambda: is_serving(east, "n1"))
        with Nodes(root / "west", 1, program) as west:
            west.start("n1", tree, "--admin-password-file", password)
            yield east, west


def check_healthy(nodes):
    for name in nodes.names:
        assert not any(group["quarantined"] for group in nodes.status(name)["groups"])
        assert "quarantine" not in nodes.log(name)
        assert "Traceback" not in nodes.log(name)
