"""The runbooks for a standby site, with their own commands, on two real nodes."""

import asyncio
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from string import Template

import pytest

from raftq import Client
from raftq.base.jumps import FIRST_FLOOR
from raftq.client.administration.cluster_admin import Promotion
from raftq.copies.standby.resending import ResentQueue
from raftq.embedded.launcher.processes import Processes

RUNBOOKS = (Path(__file__).parents[2] / "docs/operating/standby.md").read_text()
QUEUES = {
    "failed": {},
    "mails": {"dead_letter_queue": "failed", "protected": True},
    "orders": {"dead_letter_queue": "failed"},
    "orders.eu".ljust(80, "x"): {"dead_letter_queue": "orders", "colocate_with": "orders"},
}
RAFTQ = """set -euo pipefail
raftq() { (IFS=$'\\t'; echo "$*") >&$TEST; read -r status <&$TEST; cat stdout; return $status; }
"""
"""Has the test's process run each command, which saves starting Python."""


def blocks_of(heading):
    section = RUNBOOKS.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def in_shell(block, run, directory, variables):
    """Returns its exit status and the errors of its commands. A continuous mirror makes one copy."""
    ours, theirs = socket.socketpair()
    with theirs:
        shell = subprocess.Popen(
            ["bash", "-c", RAFTQ + block],
            cwd=directory,
            env={"PATH": os.environ["PATH"], "TEST": str(theirs.fileno()), **variables},
            pass_fds=[theirs.fileno()],
        )
    errors = []
    with shell, ours, ours.makefile() as commands:
        for line in commands:
            words = line.removesuffix("\n").split("\t")
            result = run(*words, *["--once"] * ("--standby" in words and "--once" not in words))
            errors += [result.stderr] * bool(result.exit_code)
            (directory / "stdout").write_text(result.stdout)
            ours.sendall(b"%d\n" % result.exit_code)
    return shell.returncode, errors


def take(url, queue, count):
    """Receives and acknowledges that many messages."""
    with Client(url) as client:
        messages = []
        while len(messages) < count:
            messages += client.receive(queue, max_messages=count - len(messages), wait=30)
        client.ack(messages)
        return [(each.offset, each.body) for each in messages]


def follow_the_runbook(run, objects, directory, **urls):
    east, west = urls["EAST"], urls["WEST"]
    shell = partial(in_shell, run=run, directory=directory, variables=urls)

    def succeeds(command):
        result = run(*command)
        assert result.exit_code == 0, result.stderr
        return result.stdout

    def queues(url):
        return {each["name"]: each for each in objects("queue", "list", "--url", url)}

    def is_refused(mirror):
        status, errors = shell(mirror)
        return status == 1 and "overwrites nothing" in " ".join(errors[0].split())

    configs = {name: each["config"] for name, each in queues(east).items()}
    row = queues(west)["orders"]
    assert (row["state"], row["standby_lag"] >= 0) == ("standby", True)
    assert re.search(r"standby \(lag \d", succeeds(["queue", "list", "--url", west]))
    assert "raftq queue promote" in succeeds(["queue", "describe", "orders", "--url", west])
    assert succeeds(["queue", "why", "orders", "--url", west]).startswith("standby:")
    refused = run("send", "orders", "m", "--url", west)
    assert (refused.exit_code, "raftq queue promote" in refused.stderr) == (1, True)

    assert list(map(shell, blocks_of("Fail over"))) == [(0, [])]
    promoted = map(json.loads, (directory / "promoted.json").read_text().splitlines())
    assert [each["next_offsets"] for each in promoted] == [[1], [1], [3], [1]]
    assert take(west, "orders", 1) == [(1, b"1")]

    resend, delete, follow = blocks_of("Go back")
    assert is_refused(follow)
    assert list(map(shell, [resend, resend, delete, follow])) == [(0, [])] * 4
    saved = ["--queue", "orders", "--as", "saved-orders"]
    succeeds(["backup", "restore", urls["BACKUP"], "--to", west, *saved])
    assert take(west, "saved-orders", 3)[-1] == (3, b"stranded")

    succeeds(["send", "orders", "west", "--url", west])
    switch, check, reverse = blocks_of("Switch over without loss")
    assert [shell(switch), shell(check)] == [(0, [])] * 2
    succeeds(["send", "failed", "late", "--url", west])
    assert shell(check) == (1, [])
    swapped = {"EAST": west, "WEST": east, "BACKUP": urls["BACKUP"] + "-west"}
    assert shell(resend, variables=swapped) == (0, [])
    assert take(east, "failed", 1) == [(0, b"0")]  # That leaves the late message.
    assert is_refused(reverse.strip().splitlines()[-1])
    assert shell(reverse) == (0, [])

    orders = take(east, "orders", 3)
    first_new, _ = orders[1]
    assert first_new > FIRST_FLOOR
    assert orders == [(2, b"2"), (first_new, b"stranded"), (first_new + 1, b"west")]
    for name in QUEUES:
        assert objects("queue", "describe", name, "--url", east)[0]["depth"] == (name != "orders")
    for url, state in (east, "active"), (west, "standby"):
        found = queues(url)
        for name in QUEUES:
            assert (found[name]["state"], found[name]["config"]) == (state, configs[name])


@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("jq"), reason="the runbook needs jq on PATH")
def test_the_runbook(tmp_path, run, objects):
    async def mirror_until_killed(urls):
        (block,) = blocks_of("Start the mirror")
        command = shlex.split(Template(block).substitute(urls))[1:]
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
            for name, options in (QUEUES | {"other": {}}).items():
                await client.create_queue(name, **options)
                await client.send(name, b"0")
            await client.send_many("orders", [b"1", b"2"])
            await asyncio.to_thread(take, east.url, "orders", 1)
            report = await mirror_until_killed(urls)
            assert [each["name"] for each in report["queues"]] == list(QUEUES)
            await client.send("orders", b"stranded")
            await client.cancel("orders", await client.send("orders", b"cancelled", delay=60))
            _, page = await west.ask("n1", "/metrics")
            assert re.search(rb'\nraftq_standby_lag_seconds\{queue="orders"\} \d', page)
            await asyncio.to_thread(follow_the_runbook, run, objects, tmp_path, **urls)

    asyncio.run(main())


def pretend_promotion(monkeypatch, rows, *, missing=(), is_forced=False):
    promotion = Promotion(
        rows, list(missing), recreated=[], split=[], is_forced=is_forced, is_secured=False, reuses_offsets=False
    )
    monkeypatch.setattr("raftq.cli.queues.standby_commands.with_client", lambda *_: promotion)


@pytest.mark.parametrize("is_forced", [False, True])
def test_promote_names_the_queues_without_a_standby(run, monkeypatch, is_forced):
    row = {"name": "a", "state": "promoted", "source": "east", "generation": 9, "cut_at": 2}
    rows = [row | {"ends": [0], "queue": {"config": {}}}]
    pretend_promotion(monkeypatch, rows, missing=["mails"], is_forced=is_forced)
    result = run("queue", "promote", "--all", "--json", "--url", "raftq://127.0.0.1:1")
    assert (result.exit_code == 0, json.loads(result.stdout)["name"]) == (is_forced, "a")
    assert "there is no copy of mails" in result.stderr


@pytest.mark.parametrize(("source", "cut_at", "warns"), [("east", 1, True), ("east", 2, False), ("north", 1, False)])
def test_promote_warns_of_copies_of_different_moments(run, monkeypatch, source, cut_at, warns):
    rows = [
        {"name": "a", "source": "east", "generation": 9, "cut_at": 2, "ends": [0]},
        {"name": "b", "source": source, "generation": 5, "cut_at": cut_at, "ends": [0]},
        {"name": "empty", "source": "east", "generation": 0, "cut_at": 0, "ends": []},
    ]
    rows = [row | {"state": "promoted", "queue": {"config": {}}} for row in rows]
    pretend_promotion(monkeypatch, rows)
    result = run("queue", "promote", "--all", "--url", "raftq://127.0.0.1:1")
    assert result.exit_code == 0
    assert ("the copies of b are older" in result.stderr, "older" in result.stderr) == (warns, warns)


def test_promote_prints_the_others_if_a_queue_has_no_copy(run, monkeypatch):
    rows = [
        {"name": "new", "state": "copying", "generation": 0, "cut_at": 0, "ends": []},
        {"name": "old", "state": "promoted", "generation": 9, "cut_at": 2, "ends": [7]},
    ]
    rows = [row | {"source": "east", "queue": {"config": {}}} for row in rows]
    pretend_promotion(monkeypatch, rows)
    result = run("queue", "promote", "--all", "--json", "--url", "raftq://127.0.0.1:1")
    printed, error = json.loads(result.stdout), json.loads(result.stderr.splitlines()[-1])
    assert (result.exit_code, printed["name"], printed["next_offsets"]) == (1, "old", [7])
    assert (error["error"], error["outcome"]) == ("InvalidArgument", "partial")
    assert "no complete copy of new" in error["message"]


@pytest.mark.parametrize(
    "arguments",
    [
        ("queue", "promote"),
        ("queue", "promote", "q", "--all"),
        ("mirror", "q", "--standby"),
        ("mirror", "q", "--resend"),
        ("mirror", "q", "--accept-duplicates", "--to", "west"),
        ("mirror", "q", "--resend", "--standby", "--to", "west"),
        ("mirror", "q", "--standby", "--remove"),
    ],
)
def test_contradictory_options_are_refused(run, arguments):
    assert run(*arguments, "--url", "raftq://127.0.0.1:1").exit_code == 2


@pytest.mark.cluster
def test_a_resend_fails_while_only_the_source_has_dead_letters(tmp_path, run, monkeypatch):
    async def resend(*_, **__):
        return [ResentQueue("q", resent=1, dead=2)]

    async def main():
        async with Processes(1, data=tmp_path) as processes:
            sides = "--from", processes.url, "--to", processes.url
            return await asyncio.to_thread(run, "mirror", "q", "--resend", *sides)

    monkeypatch.setattr("raftq.copies.standby.resending.resend", resend)
    result = asyncio.run(main())
    assert result.exit_code == 1
    assert "q has 2 dead letters that only the source has" in " ".join(result.stderr.split())
