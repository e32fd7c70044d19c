"""Groups that raise themselves to feature level 8, with the nodes, clients and tools of release 0.7.0."""

import asyncio
from contextlib import contextmanager
from subprocess import PIPE, STDOUT

import pytest
from compat_key_order import ORDINARY, REMINDERS, fill_mixed, fill_stalled
from compat_load import check_healthy, wait_for_level
from compat_processes import CURRENT, SEVENTH, WAIT_SECONDS, Nodes, run_script, spawn, wait_for
from compat_site import command, drain, settle, take

import raftq
from raftq.archive.archiver import LEASE_SECONDS
from raftq.base.limits import AUTOMATIC_LEVEL, LOG_LEVEL, SECOND
from raftq.broker.queue.machine import QueueMachine
from raftq.embedded import Node
from raftq.past.cluster import Cluster
from raftq.past.inventory import scan
from raftq.past.record import replay_to
from raftq.spark.connection import Connection
from raftq.spark.logs.remote import remote_nodes

pytestmark = pytest.mark.cluster

GROUPS = 3


@pytest.fixture(scope="module")
def seventh(tree_of):
    return tree_of(SEVENTH)


def run_check(tree, *arguments):
    assert str(tree) in run_script(tree, "compat_key_order.py", *arguments, seconds=500)


@contextmanager
def released_command(tree, *arguments):
    with spawn(tree, "-m", "raftq", *arguments, stdout=PIPE, stderr=STDOUT) as process:
        try:
            yield process
        finally:
            process.kill()


def check_asks_for_upgrade(process):
    output = " ".join(process.communicate(timeout=WAIT_SECONDS)[0].split())
    assert process.returncode == 1, output
    assert "level 8" in output
    assert "upgrade raftq" in output


@contextmanager
def released_cluster(tree, root):
    with Nodes(root, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree, "--groups", GROUPS)
        wait_for_level(nodes, 7)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            yield nodes, client


def restart(nodes, name, tree, *options):
    def is_serving():
        groups = nodes.status(name).get("groups", ())
        return sum(bool(group["leader"]) for group in groups) == 1 + GROUPS

    nodes.stop(name)
    nodes.start(name, tree, "--groups", GROUPS, *options)
    wait_for(f"{name} to rejoin", is_serving)


def log_levels(url, groups):
    """The level of each group's log, by a replay. The status shows only the agreed one."""

    async def replay_all():
        async with Cluster(url, timeout=WAIT_SECONDS) as source:
            return [await replay_to(source.record(group), QueueMachine()) for group in groups]

    return [replay.machine.level for replay in asyncio.run(replay_all())]


@pytest.mark.soak
def test_a_rolling_upgrade_frees_queues_and_a_held_level_keeps_the_way_back(seventh, tmp_path):
    archive = tmp_path / "archive"
    with released_cluster(seventh, tmp_path) as (nodes, client):
        fill_stalled(client)
        fill_mixed(client, "mixed")
        client.create_queue("shallow", ordering="key", priorities=2, partitions=1)
        client.send("shallow", b"alone", key=b"free")
        queues = ("stalled", "mixed", "shallow")
        groups = [client.describe_queue(queue).partitions[0].group for queue in queues]
        assert len(set(groups)) == GROUPS
        assert not client.receive("stalled")
        assert settle(client, "mixed", 1) == [ORDINARY[1]]

        # The tools that replay logs are upgraded first.
        for node in remote_nodes(Connection(nodes.url)):
            assert not scan(node, groups[1]).replica.problems
        assert len(command(nodes.url, "queue", "history", "mixed", "--offset", 1)) == 3
        command(nodes.url, "archive", archive)

        restart(nodes, "n1", CURRENT)
        restart(nodes, "n2", CURRENT)
        restart(nodes, "n3", CURRENT, "--max-feature-level", 7)
        assert not client.receive("stalled", wait=1)
        assert settle(client, "mixed", 1) == [ORDINARY[2]]
        restart(nodes, "n3", seventh)
        assert log_levels(nodes.url, groups) == [LOG_LEVEL] * GROUPS

        following = ("archive", archive, "--follow", "--url", nodes.url)
        with released_command(seventh, *following) as archiver:
            wait_for("the archiver", lambda: len(archivers_leases(client)) == len(nodes.names))
            restart(nodes, "n3", CURRENT)
            # No request names a queue until the groups have raised their levels.
            check_asks_for_upgrade(archiver)
        wait_for("the activations", lambda: log_levels(nodes.url, groups[:2]) == [8, 8])
        assert drain(client, "stalled", 1) == [b"ready"]
        assert client.describe_queue("stalled").delayed == REMINDERS
        assert settle(client, "mixed", 1) == [b"urgent"]
        assert drain(client, "mixed", len(ORDINARY) - 3) == ORDINARY[3:]
        assert drain(client, "shallow", 1) == [b"alone"]
        assert log_levels(nodes.url, groups[2:]) == [LOG_LEVEL]

        are_prolonged = [each["left_us"] > LEASE_SECONDS * SECOND for each in archivers_leases(client)]
        assert are_prolonged == [True] * len(nodes.names)
        [report] = command(nodes.url, "archive", archive)
        assert report["entries"] > report["gaps"] == 0
        assert not archivers_leases(client)
        history = ("queue", "history", "shallow", "--offset", 0)
        with released_command(seventh, *history, "--url", nodes.url) as process:
            assert "acknowledged" in process.communicate(timeout=WAIT_SECONDS)[0]
        with released_command(seventh, *history, "--data", archive) as process:
            check_asks_for_upgrade(process)
        check_healthy(nodes)


def archivers_leases(client):
    """The archiver's log lease on each node that has it."""
    leases = client.cluster.log_leases()["leases"]
    return [share for lease in leases if lease["all_groups"] for share in lease["nodes"]]


@contextmanager
def current_node(data):
    with Node(data=data, groups=1, max_feature_level=AUTOMATIC_LEVEL) as node:
        with node.client(timeout=WAIT_SECONDS) as client:
            wait_for("the level", lambda: client.status()["feature_level"] == AUTOMATIC_LEVEL)
        yield node


@pytest.fixture(scope="module")
def raised(tmp_path_factory):
    """A node whose only group is at level 8, and has scanned more than the window of level 7."""
    with current_node(tmp_path_factory.mktemp("raised")) as node:
        with node.client(timeout=WAIT_SECONDS) as client:
            fill_stalled(client)
            client.nack(take(client, "stalled", 1), delay=0)
            fill_mixed(client, "mixed", retain="log")
        assert node.server.host.groups[1].machine.level == 8
        yield node


def test_released_clients_workers_and_gateways_work(seventh, raised):
    run_check(seventh, "applications", raised.url)


@pytest.mark.soak
def test_released_backups_and_standbys_copy_to_nodes_of_both_releases(seventh, raised, tmp_path):
    with current_node(tmp_path / "restored") as restored, current_node(tmp_path / "west") as west:
        run_check(seventh, "copies", raised.url, tmp_path, restored.url, west.url)


def test_released_replays_ask_for_an_upgrade(seventh, tmp_path):
    with current_node(tmp_path / "node") as node:
        run_check(seventh, "replays", node.url, tmp_path)


@pytest.mark.soak
@pytest.mark.spark
def test_released_spark_jobs_read_queues_but_no_log_files(seventh, raised, tmp_path):
    run_check(seventh, "spark_sources", raised.url, tmp_path)
