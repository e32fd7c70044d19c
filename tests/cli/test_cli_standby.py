"""The runbook of docs/operating/standby.md, with its own commands, on two real nodes."""

import asyncio
import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from raftq import Client
from raftq.launcher.processes import Processes

PAGE = Path(__file__).parents[2] / "docs/operating/standby.md"


def commands_of(heading, **variables):
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    lines = re.findall(r"^ *raftq (.*)$", section, re.MULTILINE)
    return [shlex.split(re.sub(r"\$(\w+)", lambda m: variables[m[1]], each)) for each in lines]


def take(url, queue, count):
    """Receives and acknowledges that many messages."""
    with Client(url) as client:
        messages = []
        while len(messages) < count:
            messages += client.receive(queue, max_messages=count - len(messages), wait=30)
        client.ack(messages)
        return [(each.offset, each.body) for each in messages]


def follow_the_runbook(run, objects, **urls):
    east, west = urls["EAST"], urls["WEST"]

    def succeeds(command):
        """A continuous mirror makes one copy."""
        once = ["--once"] * (command[0] == "mirror" and "--once" not in command)
        result = run(*command, *once)
        assert result.exit_code == 0, result.stderr
        return result.stdout

    (row,) = [each for each in objects("queue", "list", "--url", west) if each["name"] == "orders"]
    assert (row["state"], row["standby_lag"] >= 0) == ("standby", True)
    assert re.search(r"standby \(lag \d", succeeds(["queue", "list", "--url", west]))
    assert "raftq queue promote" in succeeds(["queue", "describe", "orders", "--url", west])
    assert succeeds(["queue", "why", "orders", "--url", west]).startswith("standby:")
    refused = run("send", "orders", "m", "--url", west)
    assert (refused.exit_code, "raftq queue promote" in refused.stderr) == (1, True)

    (promote,) = commands_of("Fail over", **urls)
    promoted = {each["name"]: each for each in map(json.loads, succeeds(promote).splitlines())}
    assert promoted["orders"]["next_offsets"] == [3]
    assert take(west, "orders", 1) == [(1, b"1")]

    *saving, follow = commands_of("Go back", **urls)
    refused = run(*follow, "--once")
    assert (refused.exit_code, "overwrites nothing" in refused.stderr) == (1, True)
    for command in (*saving, ["queue", "delete", "mails", "--url", east], follow):
        succeeds(command)
    assert take(west, "saved-orders", 3)[-1] == (3, b"stranded")

    succeeds(["send", "orders", "west", "--url", west])
    *switching, follow = commands_of("Switch over without loss", **urls)
    for command in (*switching, ["queue", "delete", "mails", "--url", west], follow):
        succeeds(command)
    assert take(east, "orders", 2) == [(2, b"2"), (3, b"west")]
    assert objects("queue", "describe", "orders", "--url", east)[0]["depth"] == 0
    assert objects("queue", "describe", "orders", "--url", west)[0]["state"] == "standby"


@pytest.mark.cluster
def test_the_runbook(tmp_path, run, objects):
    async def mirror_until_killed(urls):
        (command,) = commands_of("Start the mirror", **urls)
        command[-1] = "127.0.0.1:0"
        mirror = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftq", *command, "--json", stdout=asyncio.subprocess.PIPE
        )
        try:
            while True:
                report = json.loads(await mirror.stdout.readline())
                if report["queues"] and report["lag_seconds"] is not None:
                    return report
        finally:
            mirror.kill()
            await mirror.communicate()

    async def main():
        async with (
            Processes(1, data=tmp_path / "east") as east,
            Processes(1, data=tmp_path / "west") as west,
            east.client() as client,
        ):
            urls = {"EAST": east.url, "WEST": west.url, "BACKUP": str(tmp_path / "backup")}
            for name in "orders", "mails", "other":
                await client.create_queue(name)
            await client.send_many("orders", [b"0", b"1", b"2"])
            await asyncio.to_thread(take, east.url, "orders", 1)
            report = await mirror_until_killed(urls)
            assert [each["name"] for each in report["queues"]] == ["mails", "orders"]
            await client.send("orders", b"stranded")
            _, page = await west.ask("n1", "/metrics")
            assert re.search(rb'\nraftq_standby_lag_seconds\{queue="orders"\} \d', page)
            await asyncio.to_thread(follow_the_runbook, run, objects, **urls)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("source", "cut_at", "warns"), [("east", 1, True), ("east", 2, False), ("north", 1, False)]
)
def test_promote_warns_of_copies_of_different_moments(run, monkeypatch, source, cut_at, warns):
    rows = [
        {"name": "a", "source": "east", "generation": 9, "cut_at": 2, "ends": [0]},
        {"name": "b", "source": source, "generation": 5, "cut_at": cut_at, "ends": [0]},
        {"name": "empty", "source": "east", "generation": 0, "cut_at": 0, "ends": []},
    ]
    monkeypatch.setattr("raftq.cli.standby.with_client", lambda *_: rows)
    result = run("queue", "promote", "--all", "--url", "raftq://127.0.0.1:1")
    assert result.exit_code == 0
    assert ("the copies of b are older" in result.stderr, bool(result.stderr)) == (warns, warns)


@pytest.mark.parametrize(
    "arguments",
    [
        ("queue", "promote"),
        ("queue", "promote", "q", "--all"),
        ("mirror", "q", "--standby"),
        ("mirror", "q", "--standby", "--remove"),
    ],
)
def test_contradictory_options_are_refused(run, arguments):
    assert run(*arguments, "--url", "raftq://127.0.0.1:1").exit_code == 2
