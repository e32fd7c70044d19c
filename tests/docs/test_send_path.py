"""Goal: the functions that docs/ARCHITECTURE.md names for a send are those that run, in its order.

Method: three real nodes share one event loop with the client, so a profiler sees every call of one send.
An election or a slow sync can take a send off the usual path, so the test traces several, and one must match.
"""

import asyncio
import re
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import raftq
from raftq.embedded import Cluster

ROOT = Path(__file__).resolve().parents[2]
SOURCE = f"{Path(raftq.__file__).parents[1]}/"
ATTEMPTS = 300
"""More than the longest run of sends that a blocking client needs before it borrows a connection."""


class Function(NamedTuple):
    path: str
    name: str


def named_functions(heading, row=""):
    """The functions in the second column of a section's table, each with the path that follows it."""
    page = (ROOT / "docs" / "ARCHITECTURE.md").read_text("utf-8")
    section = page.partition(f"# {heading}\n")[2].partition("\n#")[0]
    cells = re.findall(rf"^\| {row}[^|]*\| (`[^|]+)\|", section, re.MULTILINE)
    functions = [
        Function(path, name)
        for names, path in re.findall(r"([^()]+)\(`(.+?)`\)", "".join(cells))
        for name in re.findall(r"`(.+?)`", names)
    ]
    assert len(functions) >= 3
    return functions


@contextmanager
def traced():
    """Lists the functions that this thread calls."""
    calls = []

    def record(frame, event, _argument):
        if event == "call":
            code = frame.f_code
            calls.append(Function(code.co_filename.removeprefix(SOURCE), code.co_qualname))

    earlier = sys.getprofile()
    sys.setprofile(record)
    try:
        yield calls
    finally:
        sys.setprofile(earlier)


def unmatched(functions, calls):
    """The functions from the first that was not called in its turn."""
    later_calls = iter(calls)
    for position, function in enumerate(functions):
        if function not in later_calls:
            return functions[position:]
    return []


async def assert_path(action, functions, without=()):
    """Repeats the action until it calls the functions in their order, and none of those `without`."""
    for _ in range(ATTEMPTS):
        with traced() as calls:
            await action()
        missing, unexpected = unmatched(functions, calls), set(without) & set(calls)
        if not missing and not unexpected:
            return
    raise AssertionError(f"ARCHITECTURE.md is out of date: {missing[:1]=}, {unexpected=}")


def test_the_named_functions_run_in_their_order(tmp_path):
    async def follow_the_page():
        async with Cluster(3, data=tmp_path) as cluster, cluster.client() as client:
            await client.create_queue("orders")
            await client.create_queue("jobs")

            async def deliver():
                receive = asyncio.create_task(client.receive("jobs", wait=60))
                await asyncio.sleep(0.05)
                await client.send("jobs", b"job")
                [message] = await receive
                await message.ack()

            usual = named_functions("The path of a send")
            ordinary = named_functions("Other sends", "As an ordinary request")
            await assert_path(lambda: client.send("orders", b"two coffees"), usual, ordinary)
            await assert_path(lambda: client.send("orders", bytes(4097)), ordinary)
            await assert_path(deliver, named_functions("Delivery"))

    asyncio.run(follow_the_page())


def test_a_run_of_blocking_sends_takes_the_named_functions(raftq_client):
    functions = named_functions("Other sends", "In a run on a blocking client")
    raftq_client.create_queue("orders")
    for _ in range(ATTEMPTS):
        with traced() as calls:
            raftq_client.send("orders", b"two coffees")
        if not unmatched(functions, calls):
            break
    assert unmatched(functions, calls) == []


def test_a_missing_or_misplaced_function_is_noticed():
    assert unmatched(["a", "c"], ["a", "b", "c"]) == []
    assert unmatched(["a", "x", "c"], ["a", "b", "c"]) == ["x", "c"]
    assert unmatched(["c", "a"], ["a", "b", "c"]) == ["a"]
