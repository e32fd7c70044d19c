"""The commands of docs/operating/recover.md, taken from its text and run on real nodes."""

import asyncio
import json
import re
import shlex
import shutil
from functools import partial
from pathlib import Path

import pytest
from support import waiting
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster
PAGE = Path(__file__).parents[2] / "docs" / "operating" / "recover.md"
BODIES = [b"%d" % number for number in range(60)]

until = partial(waiting.until, seconds=90, every=0.2)


def runbook(heading, block=0):
    """The words of each command in a section's code block."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2]
    text = re.findall(r"```text\n(.*?)```", section, re.DOTALL)[block]
    return [shlex.split(line, comments=True) for line in text.splitlines()]


class Site(Processes):
    """Node processes with the queue "q", and an operator who types commands."""

    def __init__(self, nodes, data, replicas=3):
        super().__init__(nodes, data=data)
        self.replicas = replicas
        self.output = {}

    def command(self, name):
        return [*super().command(name), "--replication-factor", str(self.replicas)]

    def __enter__(self):
        asyncio.run(self.start())
        try:
            with raftq.Client(self.url, timeout=60) as client:
                client.create_queue("q", partitions=len(self.names))
                self.partition = {body: client.send("q", body, key=body).partition for body in BODIES}
                self.groups = [each.group for each in client.describe_queue("q").partitions]
                self.hosts = {row["group"]: row["nodes"] for row in client.status()["placement"]}
            until(self.is_replicated)
        except BaseException:
            self.kill_all()
            raise
        return self

    def __exit__(self, *_):
        self.kill_all()

    def is_replicated(self):
        ends = set()
        for name in self.names:
            with raftq.Client(self.url_of(name), timeout=60) as client:
                ends |= {(row["group"], row["commit_index"]) for row in client.status()["groups"]}
        return len(ends) == len(self.hosts)

    def lose(self, *names):
        for name in names:
            self.kill(name)
            shutil.rmtree(self.directory(name))

    def follow(self, commands, renamed=None):
        """Type the commands, leaving out those about nodes that this cluster does not have."""
        for words in commands:
            line = re.sub(r"\b(n\d|\d)\b", lambda m: (renamed or {}).get(m[0], m[0]), " ".join(words))
            if set(re.findall(r"\bn\d\b", line)) <= set(self.names):
                line = line.replace("survivors.json", str(self.data / "survivors.json"))
                self.type(line.replace("/var/lib/raftq", str(self.data)).split()[1:])

    def type(self, words):
        if words[0] == "node":
            self.start_node(words[2])
        elif words[1] == "recover":
            if self.is_running(name := Path(words[3]).name):
                self.kill(name)
            arguments, file = (words[:-2], words[-1]) if ">>" in words else (words, None)
            done = CliRunner().invoke(app, arguments)
            assert done.exit_code == 0, done.output
            if file:
                with Path(file).open("a") as reports:
                    reports.write(done.stdout)
        elif words[1] == "status":
            until(lambda: self.succeeds([*words, "--json"]) and self.is_settled())
        elif words[1] == "replace":
            until(lambda: self.succeeds(words))  # Refused until the new node has been heard.
        else:
            assert self.succeeds(words), self.output[words[1]]

    def succeeds(self, words):
        done = CliRunner().invoke(app, [*words, "--url", self.url, "--timeout", "30"])
        self.output[words[1]] = done.output
        return done.exit_code == 0

    def is_settled(self):
        return not json.loads(self.output["status"])["changing"]

    def check_works(self, survivors):
        """Every node is ready, and every message that the survivors had is delivered."""
        lost = {partition for partition, group in enumerate(self.groups) if not set(self.hosts[group]) & set(survivors)}
        asyncio.run(self.ready(seconds=90))
        with raftq.Client(self.url, timeout=60) as client:
            expected = [body for body in BODIES if self.partition[body] not in lost]
            client.send_many("q", [b"new"] * len(BODIES), keys=BODIES)
            expected += [b"new"] * len(BODIES)
            found = []
            while len(found) < len(expected):
                messages = client.receive("q", max_messages=1_000, wait=20)
                assert messages, f"{len(found)} of {len(expected)} messages"
                found += [message.body for message in messages]
                client.ack(messages)
            assert sorted(found) == sorted(expected)
            client.delete_queue("q")
        return lost


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), pytest.param(5, 3, marks=pytest.mark.soak)])
def test_the_whole_cluster(tmp_path, nodes, replicas):
    with Site(nodes, tmp_path, replicas) as site:
        site.kill_all()
        site.lose(*site.names[2:])
        commands = runbook("The whole cluster")
        site.follow(commands[:4])
        # The page has n1 for the node with the best group 0.
        is_swapped = (site.directory("n1") / "node.former").exists()
        site.follow(commands[4:], {"n1": "n2", "n2": "n1"} if is_swapped else None)
        for partition in site.check_works(["n1", "n2"]):
            assert re.search(rf"{site.groups[partition]}\s+q\s+{partition}\s", site.output["abandon"])


@pytest.mark.soak
def test_a_single_survivor_and_one_that_turns_up_later(tmp_path):
    with Site(3, tmp_path, replicas=1) as site:
        site.kill_all()
        site.lose("n3")
        site.follow(runbook("The whole cluster", 1))
        site.start_node("n1")
        site.start_node("n3")
        site.type(["cluster", "replace", "n3"])
        site.follow(runbook("A survivor turns up later"))
        site.follow(runbook("The whole cluster")[-2:])
        assert len(site.check_works(["n1", "n2"])) == 1


@pytest.mark.soak
def test_one_group_only(tmp_path):
    with Site(5, tmp_path) as site:
        lost = site.hosts[1][1:]
        site.lose(*lost)
        commands = runbook("One group only")
        renamed = {"n2": lost[0], "n3": lost[1]}
        site.follow(commands[:4], renamed)
        for group, hosts in site.hosts.items():
            if group and set(lost) <= set(hosts):
                (survivor,) = set(hosts) - set(lost)
                site.follow(commands[4:6], {"n1": survivor, "7": str(group)})
        site.follow(commands[6:])
        assert not site.check_works(set(site.names) - set(lost))


@pytest.mark.soak
def test_abandon_a_group(tmp_path):
    with Site(5, tmp_path, replicas=1) as site:
        (group,) = [group for group, hosts in site.hosts.items() if hosts == ["n3"]]
        site.lose("n3")
        listing, abandoning = runbook("Abandon a group")
        until(lambda: not site.succeeds(listing[1:]))
        assert "n3 may only be down" in site.output["abandon"]
        site.follow([abandoning], {"4": str(group)})
        site.follow([listing])
        assert len(site.check_works(set(site.names) - {"n3"})) == 1
