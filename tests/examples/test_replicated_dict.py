"""The replicated dictionary, as three processes that are killed."""

import asyncio
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest
from support.waiting import until

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses

pytestmark = pytest.mark.cluster
EXAMPLE = Path(__file__).parents[2] / "examples" / "replicated_dict.py"
HOSTS = {"a": "127.0.0.1", "b": "127.0.0.2", "c": "127.0.0.3"}


def tell(replica, *commands):
    print(*commands, sep="\n", file=replica.stdin, flush=True)


def replies(replica, count):
    return [replica.stdout.readline().strip() for _ in range(count)]


def ask(replica, *commands):
    tell(replica, *commands)
    return replies(replica, len(commands))


def kill(*replicas):
    for replica in replicas:
        replica.kill()
        replica.wait()


@pytest.fixture
def start(tmp_path):
    client, peer = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))
    seeds = ",".join(f"{name}={host}:{peer.port}" for name, host in HOSTS.items())

    def start(names):
        replicas = {}
        for name in names:
            command = [sys.executable, EXAMPLE, name, f"{HOSTS[name]}:{client.port}", seeds]
            process = Popen(command, stdin=PIPE, stdout=PIPE, text=True, cwd=tmp_path)
            replicas[name] = stack.enter_context(process)
            stack.callback(kill, process)
        for replica in replicas.values():
            replica.url = replica.stdout.readline().split()[-1]
        return replicas

    with ExitStack() as stack:
        yield start


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
def test_it_survives_the_kill_of_its_leader_and_then_of_all(start):
    replicas = start("abc")
    assert ask(replicas["a"], "set tea green", "set milk oat", "get tea") == ["ok", "ok", "green"]
    with raftq.Client(replicas["a"].url) as client:
        leader = client.describe_queue("dict").partitions[0].leader
    victim = replicas.pop(leader)
    first, second = replicas.values()

    for each in first, second:
        tell(each, *["increment cups"] * 20)
    counts = replies(first, 2)
    kill(victim)
    counts += replies(first, 18) + replies(second, 20)
    assert sorted(map(int, counts)) == list(range(1, 41))

    assert ask(first, "delete milk", "set tea black") == ["ok", "ok"]
    with raftq.Client(first.url) as client:

        def keys():
            return [message.key for message in client.reader("dict", follow=False)]

        until(lambda: keys() == [b"cups", b"milk", b"tea"])
    assert ask(second, "get milk", "get tea") == ["None", "black"]  # It had the removed values.

    kill(first, second)
    for each in start("abc").values():
        assert ask(each, "get tea", "get milk", "get cups") == ["black", "None", "40"]
