"""A timeline of one send: what each node does between the call and its return.

    python -m bench.path [--messages N]

A client sends one message at a time to three local nodes whose steps are timed. All processes read the same
monotonic clock. The output gives medians over the messages that had a typical latency and the most common
sequence of steps.
"""

import argparse
import atexit
import functools
import json
import os
import statistics
import sys
import tempfile
import time
from bisect import bisect_left
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

from raftq.base.env.loop import run
from raftq.broker.server.listener import ClientConnection
from raftq.cli import main as command_line
from raftq.embedded.launcher.processes import Processes
from raftq.log.host.group import Group
from raftq.log.host.transport.link import Link
from raftq.log.host.transport.peer_connection import PeerConnection
from raftq.log.storage.group_log import GroupLog

STEPS: Final = (
    (ClientConnection, "buffer_updated", "reads the request"),
    (Group, "iterate", "runs a Ready loop iteration"),
    (GroupLog, "write", "  writes to its log, and requests a sync"),
    (Group, "_apply", "  applies what is committed"),
    (Link, "flush", "writes to a node"),
    (PeerConnection, "buffer_updated", "reads from a node"),
    (Group, "_on_persisted", "handles the completed sync"),
    (ClientConnection, "answer", "responds"),
)
STEPS_VARIABLE: Final = "BENCH_PATH_STEPS"
"""Names the directory where each node writes its steps at exit: (begin ns, end ns, index in `STEPS`)."""

WARM: Final = 1_000
NEAR: Final = 0.1
"""The largest relative distance of a typical latency from the median."""

WIDTH: Final = 60

TimedStep = tuple[int, int, int]
StepOrder = tuple[tuple[str, int], ...]


def time_steps() -> None:
    """In a node: record each step, and write the records at exit."""
    steps: list[TimedStep] = []

    def timed(number: int, function: Any) -> Any:
        @functools.wraps(function)
        def step(*arguments: Any, **named: Any) -> Any:
            begin = time.monotonic_ns()
            try:
                return function(*arguments, **named)
            finally:
                steps.append((begin, time.monotonic_ns(), number))

        return step

    for number, (owner, name, _) in enumerate(STEPS):
        setattr(owner, name, timed(number, getattr(owner, name)))
    file = Path(os.environ[STEPS_VARIABLE], f"{os.getpid()}.json")
    atexit.register(lambda: file.write_text(json.dumps(steps)))


class TimedProcesses(Processes):
    """Starts the nodes through this module, which times their steps."""

    def command(self, name: str) -> list[str]:
        python, _, _, *arguments = super().command(name)
        return [python, "-m", "bench.path", *arguments]


async def send(directory: Path, messages: int) -> tuple[list[tuple[int, int]], dict[str, str]]:
    """When each `send` was called and returned; and the roles of the processes."""
    async with TimedProcesses(data=directory) as nodes, nodes.client() as client:
        await client.create_queue("path", partitions=1)
        sent = []
        for _ in range(WARM + messages):
            begin = time.monotonic_ns()
            await client.send("path", bytes(100))
            sent.append((begin, time.monotonic_ns()))
        leader = (await client.describe_queue("path")).partitions[0].leader
        others = sorted({*nodes.names} - {leader})
        roles = {str(nodes.process_id(str(leader))): "leader"}
        roles |= {str(nodes.process_id(name)): f"follower {name}" for name in others}
    return sent[WARM:], roles


def typical(
    sent: list[tuple[int, int]], steps: list[tuple[int, int, str, int]]
) -> tuple[int, list[tuple[float, float, str, int]]]:
    """The number of typical messages, and their median (begin, end, role, step), in us from the call."""
    middle = statistics.median(end - begin for begin, end in sent)
    orders: defaultdict[StepOrder, list[list[tuple[float, float]]]] = defaultdict(list)
    steps.sort()
    begins = [begin for begin, *_ in steps]
    for called, returned in sent:
        found = steps[bisect_left(begins, called) : bisect_left(begins, returned)]
        if abs(returned - called - middle) < NEAR * middle:
            found.sort(key=lambda step: (step[2], step[0]))
            orders[tuple((role, step) for _, _, role, step in found)].append(
                [((begin - called) / 1e3, (end - called) / 1e3) for begin, end, _, _ in found]
            )
    order, messages = max(orders.items(), key=lambda item: len(item[1]))
    rows = [
        (
            statistics.median(message[place][0] for message in messages),
            statistics.median(message[place][1] for message in messages),
            role,
            step,
        )
        for place, (role, step) in enumerate(order)
    ]
    return len(messages), sorted(rows)


def main() -> None:
    if sys.argv[1:2] == ["node"]:
        time_steps()
        command_line()
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=3_000)
    options = parser.parse_args()
    if options.messages < 1:
        parser.error("--messages is at least 1")
    with tempfile.TemporaryDirectory(prefix="raftq-path-") as directory:
        os.environ[STEPS_VARIABLE] = directory
        sent, roles = run(send(Path(directory), options.messages))
        steps = [
            (begin, end, roles[file.stem], step)
            for file in Path(directory).glob("*.json")
            if file.stem in roles
            for begin, end, step in json.loads(file.read_text())
        ]
    count, rows = typical(sent, steps)
    middle = statistics.median(end - begin for begin, end in sent) / 1e3
    print(f"{middle:.0f} us from call to return. The timeline of {count} of {len(sent)} messages:\n")
    for begin, end, role, step in rows:
        scale = WIDTH / middle
        bar = " " * round(begin * scale) + "#" * max(1, round((end - begin) * scale))
        print(f"{begin:5.0f} {end:5.0f}  {role:11} {STEPS[step][2]:42} |{bar:{WIDTH}}|")


if __name__ == "__main__":
    main()
