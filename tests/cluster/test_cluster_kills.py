"""Real processes, real kills, and an application that notices nothing but a pause."""

import asyncio
import os
import random
import signal
import statistics
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
from cluster_load import Load, assert_replicas_equal

from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster

GAP_SECONDS_MAX = 5.0


def children():
    """Processes of nodes that this process has started and that still exist."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                status = (entry / "stat").read_text().rpartition(")")[2].split()
                command = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if int(status[1]) == os.getpid() and b"\0raftq\0node\0" in command and status[0] != "Z":
                found.append(int(entry.name))
    return found


def report(name, gaps, load):
    print(
        f"\n{name}: {len(gaps)} events, gaps between acks: median {statistics.median(gaps):.3f} s, "
        f"longest {max(gaps):.3f} s; {len(load.acked)} acked, {load.repeated()} delivered again"
    )


async def run_kills(directory, *, seed, kills):
    choose = random.Random(seed)
    gaps = []
    async with Processes(3, data=directory) as processes:
        load = Load(processes.url, seed=seed)
        await load.start()
        await asyncio.sleep(0.5)
        for _ in range(kills):
            await asyncio.sleep(choose.random() * 0.3)
            victim = choose.choice(processes.names)
            killed_at = time.monotonic()
            processes.kill(victim)
            await asyncio.sleep(0.2 + choose.random() * 0.4)
            processes.start_node(victim)
            await processes.ready(seconds=100)
            gaps.append(load.longest_gap(killed_at, time.monotonic()))
            assert load.problems == []
        await load.finish()
        await assert_replicas_equal(processes)
        await load.judge()
    report("kill -9", gaps, load)
    assert children() == []
    return gaps


@pytest.mark.campaign("kills")
@pytest.mark.parametrize("kills", [3, 8])
@pytest.mark.end_to_end
def test_killed_nodes_lose_and_double_nothing(tmp_path, kills):
    gaps = asyncio.run(run_kills(tmp_path, seed=1, kills=kills))
    assert len(gaps) == kills
    assert max(gaps) < GAP_SECONDS_MAX


async def run_restarts(directory):
    gaps = []
    async with Processes(3, data=directory) as processes:
        load = Load(processes.url, seed=2)
        await load.start()
        await asyncio.sleep(0.5)
        for victim in (*processes.names, *processes.names):
            begun = time.monotonic()
            await processes.terminate(victim)
            processes.start_node(victim)
            await processes.ready(seconds=100)
            gaps.append(load.longest_gap(begun, time.monotonic()))
            assert load.problems == []
        await load.finish()
        await assert_replicas_equal(processes)
        await load.judge()
    report("SIGTERM", gaps, load)
    return gaps


@pytest.mark.soak
def test_a_rolling_restart_is_a_short_pause(tmp_path):
    assert max(asyncio.run(run_restarts(tmp_path))) < GAP_SECONDS_MAX
    assert children() == []


async def run_two_on_one_directory(directory):
    async with Processes(1, data=directory) as processes:
        addresses = processes.addresses["n1"]
        second = await asyncio.to_thread(
            subprocess.run,
            [
                sys.executable, "-m", "raftq", "node", "--name", "n1",
                "--data", str(processes.directory("n1")), "--listen", "127.0.0.1:0",
                "--cluster", f"n1={addresses.peers}",
            ],
            capture_output=True, text=True, timeout=100, check=False, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        async with processes.client() as client:
            await client.create_queue("still-there")
        return second, processes.process_id("n1")


def test_a_second_process_on_a_directory_is_refused(tmp_path):
    second, first = asyncio.run(run_two_on_one_directory(tmp_path))
    assert second.returncode != 0
    assert f"in use by process {first}" in second.stderr + second.stdout
    assert "Traceback" not in second.stderr


PARENT = """
    import asyncio, sys
    from raftq.embedded.launcher.processes import Processes

    async def main():
        async with Processes(3, data=sys.argv[1]) as processes:
            print(*(processes.process_id(name) for name in processes.names), flush=True)
            await asyncio.sleep(100)

    asyncio.run(main())
"""


def test_no_node_outlives_its_killed_parent(tmp_path):
    command = [sys.executable, "-c", textwrap.dedent(PARENT), str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        nodes = [int(each) for each in parent.stdout.readline().split()]
        assert len(nodes) == 3
        parent.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline and any(Path(f"/proc/{each}").exists() for each in nodes):
        time.sleep(0.02)
    assert [each for each in nodes if Path(f"/proc/{each}").exists()] == []
