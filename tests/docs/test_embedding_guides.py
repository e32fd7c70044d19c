"""The guides' code for leader-only work and for replicated state, under the faults that they name."""

import asyncio
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.waiting import until, until_async

import raftq

pytestmark = pytest.mark.cluster
PAGE = Path(__file__).parents[2] / "docs/guide/embedding-replicas.md"

REPLICA = """
import os, sys

async def work(token):
    def write(event):
        with open(sys.argv[2], "a") as ledger:
            print(event, os.getpid(), token, file=ledger)

    write("began")
    try:
        await asyncio.Event().wait()
    finally:
        write("ended")

async def main():
    async with raftq.AsyncClient(sys.argv[1]) as client:
        await lead(client, "role", work)

asyncio.run(main())
"""


def code_before_main(name):
    """The example that defines this function, without its own `main`."""
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    [code] = [block for block in blocks if f"def {name}(" in block]
    return code.partition("\nasync def main")[0]


def defined(name):
    names = {}
    exec(code_before_main(name), names)
    return names[name]


def test_the_role_passes_on_from_a_killed_and_from_a_frozen_leader(raftq_cluster, tmp_path):
    ledger = tmp_path / "ledger"
    ledger.touch()
    program = code_before_main("lead") + REPLICA

    def events(kind):
        rows = [line.split() for line in ledger.read_text().splitlines()]
        return [(int(pid), int(token)) for event, pid, token in rows if event == kind]

    def next_leader(stop):
        known = len(events("began"))
        stop(replicas[events("began")[-1][0]])
        return until(lambda: events("began")[known:])[-1][0]

    with raftq_cluster.client() as client, ExitStack() as stack:
        client.create_queue("role", visibility_timeout=4, delivery_limit=None)
        replicas = {}
        for _ in range(3):
            command = [sys.executable, "-c", program, raftq_cluster.url, ledger]
            replica = stack.enter_context(subprocess.Popen(command))
            stack.callback(replica.kill)
            replicas[replica.pid] = replica
        first, _ = until(lambda: events("began"))[-1]
        second = next_leader(subprocess.Popen.kill)
        third = next_leader(lambda replica: replica.send_signal(signal.SIGSTOP))
        assert len({first, second, third}) == 3

        replicas[second].send_signal(signal.SIGCONT)
        until(lambda: second in dict(events("ended")))
        assert next_leader(subprocess.Popen.kill) == second  # It had gone back to waiting.
        tokens = [token for _, token in events("began")]
        assert tokens == sorted(set(tokens))
        assert len(list(client.reader("role", follow=False))) == 1


def test_the_role_outlasts_an_election_and_any_number_of_failed_leaders(raftq_cluster):
    lead = defined("lead")
    tokens = []

    async def fail(token):
        tokens.append(token)
        raise ZeroDivisionError

    async def outlast_an_election(token):
        tokens.append(token)
        await asyncio.to_thread(raftq_cluster.kill_leader, "role")
        await asyncio.sleep(4)  # Until the next extension.

    async def main():
        async with raftq.AsyncClient(raftq_cluster.url) as client, asyncio.timeout(90):
            for _ in range(7):  # More than the default delivery limit.
                with pytest.raises(ZeroDivisionError):
                    await lead(client, "role", fail)
            await lead(client, "role", outlast_an_election)
            with pytest.raises(ZeroDivisionError):
                await lead(client, "role", fail)

    asyncio.run(main())
    assert len(tokens) == 9
    assert tokens == sorted(set(tokens))


def test_a_cancelled_leader_gives_the_role_up_while_its_client_stays_open(raftq_cluster):
    lead = defined("lead")
    tokens = []

    async def work(token):
        tokens.append(token)
        await asyncio.Event().wait()

    async def main():
        async with raftq.AsyncClient(raftq_cluster.url) as client:
            await client.create_queue("role", visibility_timeout=3600, delivery_limit=None)
            for count in (1, 2):
                leader = asyncio.create_task(lead(client, "role", work))
                await until_async(lambda: len(tokens), holds=count.__eq__)
                leader.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await leader

    asyncio.run(main())


def test_a_view_refuses_an_empty_key_and_does_not_wait_for_a_stopped_reader(raftq_cluster):
    open_view = defined("open_view")

    async def main():
        async with raftq.AsyncClient(raftq_cluster.url) as client:
            async with open_view(client, "state") as view:
                with pytest.raises(ValueError, match="empty"):
                    await view.set("", 1)
            client.timeout = 1
            with pytest.raises(TimeoutError):
                await view.set("late", 1)

    asyncio.run(main())


def test_views_agree_after_an_election_and_a_late_one_catches_up(raftq_cluster):
    open_view = defined("open_view")

    async def write(view, name, rounds):
        for number in rounds:
            await view.set(name, number)
            assert view.items[name] == number
            await view.set("shared", [name, number])

    async def main():
        async with (
            raftq.AsyncClient(raftq_cluster.url) as one,
            raftq.AsyncClient(raftq_cluster.url) as other,
            open_view(one, "state") as first,
            open_view(other, "state") as second,
        ):
            await first.set("gone", 1)
            await until_async(lambda: second.items == {"gone": 1})
            await asyncio.gather(
                write(first, "a", range(30)),
                write(second, "b", range(30)),
                asyncio.to_thread(raftq_cluster.kill_leader, "state"),
            )
            await second.set("gone", None)
            await first.set("shared", "last")
            expected = {"a": 29, "b": 29, "shared": "last"}
            await until_async(lambda: first.items == second.items == expected)

            async def stored():
                return len([message async for message in one.reader("state", follow=False)])

            await until_async(stored, holds=lambda count: count == 4)
            async with open_view(one, "state") as late:
                assert late.items == expected
                await late.set("c", 0)

    asyncio.run(main())
