"""A cluster of release 0.5.0 splits the batches of its dead letters after a rolling upgrade, and not before.

The release's commands then work on it as real processes.
"""

import json
from subprocess import PIPE

import compat_split as split
import pytest
from compat_aged import SMALL_FILES
from compat_load import check_healthy, is_serving, restart, under_load, wait_for_level, with_backlog
from compat_processes import CURRENT, FIFTH, Nodes, spawn, wait_for
from compat_singles import run

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL

pytestmark = [pytest.mark.cluster, pytest.mark.soak]

PROGRAM = ("-c", SMALL_FILES)
SETTLED_JOB = split.JOBS[split.DEAD[2] + 1]
"""It shares a batch with a dead letter."""


async def fill(client):
    await split.send_jobs(client, "jobs")
    await split.fail_some(client, "jobs")
    await split.fill_log(client, "events", colocate_with="jobs")
    await client.create_queue("filler", colocate_with="jobs", audit_retention=0, compression="none")


async def check_options_are_refused(client):
    with pytest.raises(raftq.UnsupportedVersion):
        await client.delete_key("events", split.KEYS[0])
    for option in {"keep_last": 1}, {"forget_keys": True}:
        with pytest.raises(raftq.UnsupportedVersion):
            await client.update_queue("events", **option)


async def check_copy(client):
    await split.check_log(client, "events")
    await split.consume_letters(client, "jobs")


def keeps(nodes, name, body):
    """Whether a kept file of the node has this body."""
    try:
        return any(body in path.read_bytes() for path in nodes.root.glob(f"{name}/*/*.kept"))
    except FileNotFoundError:  # A merge has replaced the file.
        return keeps(nodes, name, body)


def churn_until(nodes, what, condition):
    def has_happened():
        run(nodes.url, split.churn, "filler", 20)
        return all(map(condition, nodes.names))

    wait_for(what, has_happened)


def test_kept_batches_shrink_at_level_6_and_the_released_commands_go_on(tree_of, tmp_path):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    tree, ledger = tree_of(FIFTH), tmp_path / "ledger"

    def released(*arguments):
        with spawn(tree, "-m", "raftq", *arguments, "--json", stdout=PIPE) as process:
            output = process.stdout.read()
        assert process.returncode == 0, output
        return [json.loads(line) for line in output.splitlines()]

    def copy_with_released_tools():
        released("backup", "create", tmp_path / "backup", "--strict", "--url", nodes.url)
        released("mirror", "jobs,events", "--standby", "--once", "--to", old.url, "--url", nodes.url)

    for name in "upgraded", "old":
        (tmp_path / name).mkdir()
    with Nodes(tmp_path / "upgraded", 3, PROGRAM) as nodes, Nodes(tmp_path / "old", 1) as old:
        for name in nodes.names:
            nodes.start(name, tree)
        old.start("n1", tree)
        wait_for_level(nodes, 5)
        wait_for("the standby's node", lambda: is_serving(old, "n1"))
        run(nodes.url, fill, ledger=ledger)
        churn_until(nodes, "whole kept batches", lambda name: keeps(nodes, name, SETTLED_JOB))
        copy_with_released_tools()
        with with_backlog(nodes.url), under_load(nodes.url) as progress:
            for name in nodes.names:
                run(nodes.url, check_options_are_refused)
                run(nodes.url, split.churn, "filler", 20)
                assert all(keeps(nodes, each, SETTLED_JOB) for each in nodes.names)
                restart(nodes, name, CURRENT)
                progress()
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            churn_until(nodes, "singles", lambda name: not keeps(nodes, name, SETTLED_JOB))
            progress()

        copy_with_released_tools()
        run(old.url, lambda client: client.cluster.promote("*"))
        run(old.url, check_copy)
        for queue in "events", "jobs":
            released("queue", "delete", queue, "--force", "--url", old.url)
        released("backup", "verify", tmp_path / "backup", "--strict")
        released("backup", "restore", tmp_path / "backup", "--url", old.url)
        run(old.url, check_copy)

        history = ("queue", "history", "jobs", "--offset", split.DEAD[2], "--url", nodes.url)
        assert released(*history)[0]["what"] == "published"
        released("archive", tmp_path / "archive", "--url", nodes.url)
        for source in ["--url", nodes.url], [tmp_path / "archive"]:
            [report] = released("audit", *source, "--ledger", ledger, "--master", "local[1]")
            assert report["verdict"] == "passed", report
        run(nodes.url, check_copy)
        check_healthy(nodes)
