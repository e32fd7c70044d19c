"""Moves partitions between the two groups of a cluster while released clients work on them."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import repeat

from compat_processes import HERE, WAIT_SECONDS, spawn
from compat_site import DAY

import raftq


def check_progress(clients):
    for each in clients:
        print("round", file=each.stdin, flush=True)
    assert [each.stdout.readline() for each in clients] == ["round\n"] * len(clients)


@contextmanager
def with_pipelines(url, releases):
    """Creates the queues of `compat_running.py` for each release.

    Yields a function that runs the releases through moves, and also moves the named queues once.
    """
    prefixes = [f"release{number}" for number in range(len(releases))]
    options = {"partitions": 2, "ordering": "key", "visibility_timeout": DAY}

    def move_one(name, partition):
        group = client.describe_queue(name).partitions[partition].group
        client.cluster.move_partition(name, partition, 3 - group, force=True)

    def move(names, partition):
        with ThreadPoolExecutor() as pool:
            list(pool.map(move_one, names, repeat(partition)))

    def run(*others):
        with ExitStack() as stack:
            clients = []
            for tree, prefix in zip(releases, prefixes, strict=True):
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
                script = spawn(tree, HERE / "compat_running.py", url, prefix, **pipes)
                clients.append(stack.enter_context(script))
                stack.callback(script.kill)
            check_progress(clients)
            # One home is left empty, then both have the other's partition.
            for partition in 0, 1:
                move([f"{prefix}-{name}" for prefix in prefixes for name in "ad"], partition)
                check_progress(clients)
            for each in clients:
                each.stdin.close()
                assert each.wait(WAIT_SECONDS) == 0
        move(others, 0)

    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        for prefix in prefixes:
            client.create_queue(f"{prefix}-a", **options)
            client.create_queue(f"{prefix}-d", **options)
            for name in "bc":
                client.create_queue(f"{prefix}-{name}", colocate_with=f"{prefix}-a", **options)
        yield run
