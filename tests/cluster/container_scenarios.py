"""`container_scenarios.py NAME DIRECTORY`: runs one scenario of test_cluster_containers.py.

DIRECTORY/specs.json has the containers by name.
"""

import itertools
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from container_engine import WAIT_SECONDS, Engine

from raftq import Client


def nodes_of(engine):
    return [name for name, spec in engine.specs.items() if spec["args"][0] == "node"]


def connect(engine):
    """A client with the settings that the containers have for theirs."""
    env = next(spec["env"] for spec in list(engine.specs.values()) if "RAFTQ_URL" in spec["env"])
    login = f"{env['RAFTQ_USER']}:{env['RAFTQ_PASSWORD']}@" if "RAFTQ_USER" in env else ""
    url = env["RAFTQ_URL"].replace("://", f"://{login}")
    return Client(url, tls_ca=env.get("RAFTQ_TLS_CA"), timeout=WAIT_SECONDS)


def fill(engine):
    with connect(engine) as client:
        client.create_queue("q", partitions=3)
        for number in range(10):
            client.send("q", b"%d" % number, key=b"%d" % number)
    return {b"%d" % number for number in range(10)}


def receive(engine, expected):
    with connect(engine) as client:
        while expected:
            messages = client.receive("q", max_messages=1_000, wait=WAIT_SECONDS)
            assert messages, f"lost: {expected}"
            expected -= {bytes(message.body) for message in messages}


@contextmanager
def sending(engine, sent):
    """One client sends throughout, and none of its sends may fail."""

    def send():
        with connect(engine) as client:
            for number in itertools.count(len(sent)):
                client.send("q", b"%d" % number)
                sent.add(b"%d" % number)
                if done.wait(0.05):
                    return

    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        sender = pool.submit(send)
        try:
            yield
        finally:
            done.set()
        sender.result()


def roll(engine, names):
    for name in reversed(names):
        engine.stop(name)
        engine.start(name)
        engine.wait(name)


def new_addresses_and_a_lost_volume(engine):
    nodes = nodes_of(engine)
    engine.start(*nodes, publish=False)
    engine.wait(*nodes, kind="live")
    assert not any(engine.probe(name)[0] for name in nodes)
    engine.publish(*nodes)
    engine.wait(*nodes)
    sent = fill(engine)
    engine.stop(nodes[0])
    engine.kill(*nodes[1:])
    engine.lose_volume(nodes[0])
    engine.start(*nodes)
    engine.wait(*nodes[1:])
    # A gateway exits if it cannot log in within its timeout, and this engine restarts nothing.
    engine.specs["gateway"]["env"]["RAFTQ_TIMEOUT"] = str(WAIT_SECONDS)
    engine.start("gateway")
    receive(engine, sent)
    engine.wait(*nodes, "gateway")


def every_volume_in_turn(engine):
    nodes = nodes_of(engine)
    engine.start(*nodes)
    engine.wait(*nodes)
    with sending(engine, sent := fill(engine)):
        for name in nodes:
            engine.kill(name)
            engine.lose_volume(name)
            engine.start(name, publish=False)
            engine.wait(name, kind="live")
            engine.publish(name)
            engine.wait(*nodes)
    receive(engine, sent)


def two_lost_volumes(engine):
    first, second, survivor = nodes = nodes_of(engine)
    engine.start(*nodes)
    engine.wait(*nodes)
    sent = fill(engine)
    engine.stop(*nodes)
    engine.lose_volume(first)
    kept = engine.lose_volume(second)
    engine.start(first, second)
    engine.wait(first, second, saying=f"(not connected: {survivor})")
    engine.start(survivor)
    engine.wait(first, second, saying="metadata group has no leader")
    engine.stop(second)
    engine.lose_volume(second)
    kept.rename(kept.with_name(second))
    engine.start(second)
    engine.wait(*nodes)
    receive(engine, sent)


def recovery_from_one_volume(engine):
    *lost, survivor = nodes = nodes_of(engine)
    engine.start(*nodes)
    engine.wait(*nodes)
    sent = fill(engine)
    roll(engine, [survivor])  # Ready again, so it has every message.
    engine.stop(*nodes)
    for name in lost:
        engine.lose_volume(name)
    data = engine.directory / "volumes" / survivor / "data"
    recover = ["raftq", "cluster", "recover", "--data", data, "--all", "--yes"]
    subprocess.run([sys.executable, "-m", *recover], check=True)
    engine.start(*nodes)
    engine.wait(*nodes)
    receive(engine, sent)


def a_wrong_password(engine):
    nodes = nodes_of(engine)
    engine.start(*nodes)
    engine.wait(*nodes)
    engine.stop(nodes[1])
    engine.lose_volume(nodes[1])
    engine.specs[nodes[1]]["env"]["RAFTQ_ADMIN_PASSWORD"] = "not the cluster's password"
    engine.start(nodes[1])
    engine.wait(nodes[1], saying="check RAFTQ_ADMIN_PASSWORD")


if __name__ == "__main__":
    engine = Engine(Path(sys.argv[2]))
    engine.specs = json.loads((engine.directory / "specs.json").read_text())
    globals()[sys.argv[1]](engine)
