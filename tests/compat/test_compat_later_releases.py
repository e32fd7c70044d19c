"""The releases from 0.2.0 on, as real processes, together with the current code."""

import asyncio
import json
from contextlib import contextmanager
from functools import partial
from itertools import count
from subprocess import PIPE
from types import SimpleNamespace

import compat_aged
import compat_limited
import compat_services
import pytest
from compat_archive import clusters
from compat_eighth_services import EIGHTH_SERVICES
from compat_fifth_services import FIFTH_SERVICES
from compat_load import (
    check_healthy,
    is_serving,
    levels,
    released_clusters,
    restart,
    under_load,
    wait_for_level,
    with_backlog,
)
from compat_moves import with_pipelines
from compat_processes import (
    CURRENT,
    EIGHTH,
    FIFTH,
    FOURTH,
    HERE,
    LAST_TWO,
    LEVELS,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    WAIT_SECONDS,
    Nodes,
    run_django,
    run_script,
    since,
    spawn,
    wait_for,
)
from compat_seventh_services import SEVENTH_SERVICES
from compat_site import DAY, PASSWORD, Site, drain, gateway, numbered, settle, sqs
from compat_sixth_services import SIXTH_SERVICES
from compat_third_services import THIRD_SERVICES

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL, FEATURE_LEVEL
from raftq.embedded import Node
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.jobs import Jobs

pytestmark = pytest.mark.cluster

OLDER = [commit for commit in since(SECOND) if commit not in LAST_TWO]
"""`test_compat_tools.py` does this and more for the last two releases."""


@pytest.mark.soak
@pytest.mark.parametrize("commit", OLDER)
def test_the_released_client_works_against_current_nodes(tree_of, commit, tmp_path):
    with clusters(tmp_path) as (east, west), east.client() as client:
        wait_for("the current level", lambda: client.status()["feature_level"] == FEATURE_LEVEL)
        output = run_script(tree_of(commit), "compat_services.py", east.url, west.url, tmp_path)
        assert str(tree_of(commit)) in output


def run_python(tree, *arguments):
    with spawn(tree, *arguments, stdout=PIPE) as process:
        output = process.stdout.read()
    assert process.returncode == 0, output
    return output


@contextmanager
def with_a_fair_queue(root):
    """Its entries replay only at level 3. Yields the URL of a node whose logs rise on demand."""
    with Node(data=root / "node", max_feature_level=AUTOMATIC_LEVEL) as node:
        node.ready()
        with node.client() as client:
            client.create_queue("fair", fair=True)
            client.send("fair", b"x", key=b"k")
            drain(client, "fair", 1)
            status = client.status()
        assert {each["feature_level"] for each in (status, *status["groups"])} == {AUTOMATIC_LEVEL}
        yield node.url


@pytest.mark.soak
def test_the_released_history_replays_the_logs_of_current_nodes(tree_of, tmp_path):
    with with_a_fair_queue(tmp_path) as url:
        history = ("queue", "history", "fair", "--offset", 0, "--url", url)
        assert "acknowledged" in run_python(tree_of(THIRD), "-m", "raftq", *history)


IDENTIFY_NODES = """
import sys
from raftq import UnsupportedVersion
from raftq.spark.pipeline.connection import Connection
from raftq.spark.remote import remote_nodes
try:
    print([(node.problem, node.identity.level) for node in remote_nodes(Connection(sys.argv[1]))])
except UnsupportedVersion as error:
    print(error)
"""


def test_the_released_audit_accepts_current_nodes(tree_of, tmp_path):
    with with_a_fair_queue(tmp_path) as url:
        assert run_python(tree_of(THIRD), "-c", IDENTIFY_NODES, url) == "[('', 3)]\n"


def test_the_tools_of_level_5_replay_the_logs_until_a_ready_message_is_cancelled(tree_of, tmp_path):
    script = IDENTIFY_NODES.replace("raftq.spark.remote", "raftq.spark.files.remote")
    with with_a_fair_queue(tmp_path) as url, raftq.Client(url) as client:
        receipt = client.send("fair", b"unwanted")
        assert run_python(tree_of(FIFTH), "-c", script, url) == "[('', 3)]\n"
        assert client.cancel("fair", receipt, ready=True) == 1
        assert "needs feature level 6" in run_python(tree_of(FIFTH), "-c", script, url)
        history = ("queue", "history", "fair", "--offset", receipt.offset, "--url", url)
        assert "cancelled" in run_python(CURRENT, "-m", "raftq", *history)


def test_the_tools_of_level_4_accept_a_current_shard(tree_of, tmp_path):
    with with_a_fair_queue(tmp_path) as url, raftq.FederatedClient(url) as client:
        client.add_cluster("home", url)
        client.add_shard("home")
        script = IDENTIFY_NODES.replace("raftq.spark.remote", "raftq.spark.files.remote")
        assert run_python(tree_of(FOURTH), "-c", script, url) == "[('', 4)]\n"
        history = ("queue", "history", "fair", "--offset", 0, "--url", url)
        assert "acknowledged" in run_python(tree_of(FOURTH), "-m", "raftq", *history)


def test_the_released_audit_refuses_nodes_with_more_queues(tree_of, tmp_path, monkeypatch):
    """The history of a message needs only the log of its group, which stays at level 3."""
    monkeypatch.setattr("raftq.broker.metadata.queues.FORMER_MAX_QUEUES", 1)
    with with_a_fair_queue(tmp_path) as url, raftq.Client(url) as client:
        client.create_queue("second")
        output = run_python(tree_of(THIRD), "-c", IDENTIFY_NODES, url)
        assert "needs feature level 4" in output, output
        history = ("queue", "history", "fair", "--offset", 0, "--url", url)
        assert "acknowledged" in run_python(tree_of(THIRD), "-m", "raftq", *history)


@pytest.mark.soak
@pytest.mark.parametrize("commit", OLDER)
def test_the_current_client_works_against_released_nodes(tree_of, commit, tmp_path):
    with released_clusters(tree_of(commit), tmp_path) as (east, west):
        compat_services.use(east.url, west.url, tmp_path, LEVELS[commit])
        assert levels(east, "n1") == {LEVELS[commit]}


def test_a_current_gateway_limits_its_keys_against_released_nodes(second_release, tmp_path):
    async def read(url):
        clients = GatewayClients(Settings(url=url, encryption_keys={"source": [bytes(32)]}))
        try:
            [letter] = await clients.own.receive("failed", wait=WAIT_SECONDS)
            assert letter.body == b"secret"
            with pytest.raises(raftq.AccessDenied, match="belongs neither to 'copy'"):
                await clients.own.receive("copy", wait=WAIT_SECONDS)
        finally:
            await clients.close()

    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", second_release)
        keys = {"*": bytes(32)}
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS, encryption_keys=keys) as client:
            for name in ("failed", "copy"):
                client.create_queue(name, encrypted=True)
            options = {"dead_letter_queue": "failed", "message_ttl": 0.01}
            client.create_queue("source", encrypted=True, **options)
            for name in ("source", "copy"):
                client.send(name, b"secret")
        asyncio.run(read(nodes.url))


@contextmanager
def with_sqs_backlog(url):
    """Queues of a current gateway are native until level 3, and are switched after the block.

    Yields a function that checks the first part.
    """
    with gateway(url) as endpoint, raftq.Client(url, timeout=WAIT_SECONDS) as client:

        def create(name, **attributes):
            sqs(endpoint, "CreateQueue", QueueName=name, Attributes=attributes)
            return client.get_queue(name).options.get("semantics")

        def receive(name, most, seconds):
            fields = {"MaxNumberOfMessages": most, "VisibilityTimeout": seconds}
            return sqs(endpoint, "ReceiveMessage", QueueUrl=name, **fields)["Messages"]

        def is_still_native():
            assert create(f"sqs-{next(numbers)}") is None
            with pytest.raises(raftq.UnsupportedVersion):
                client.update_queue("standard", semantics="sqs")

        numbers = count()
        assert create("standard") is create("groups.fifo", FifoQueue="true") is None
        create("dead")
        policy = {"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead"}
        create("failing", RedrivePolicy=json.dumps(policy | {"maxReceiveCount": 2}))
        client.send("failing", b"poison")
        [poison] = receive("failing", 1, 0)
        client.send_many("standard", [b"slow", b"waiting"])
        client.send_many("groups.fifo", numbered(range(6)), keys=[b"a", b"b", b"c"] * 2)
        [slow], [_] = receive("standard", 1, 0), receive("standard", 1, 3600)
        [head] = receive("groups.fifo", 1, 3600)
        yield is_still_native
        assert create("new") == "sqs"
        client.update_queue("failing", semantics="sqs")
        assert len(receive("failing", 1, 0)) == client.describe_queue("failing").ready == 1
        assert client.lease("failing") == []
        wait_for("the dead letter", lambda: client.describe_queue("dead").ready)
        assert receive("dead", 1, 60)[0]["MessageId"] == poison["MessageId"]
        for name, message in (("standard", slow), ("groups.fifo", head)):
            client.update_queue(name, semantics="sqs")
            sqs(endpoint, "DeleteMessage", QueueUrl=name, ReceiptHandle=message["ReceiptHandle"])
        assert [each["Body"] for each in receive("groups.fifo", 10, 60)] == list("14253")
        assert client.describe_queue("standard").counts == raftq.SubscriptionCounts(ready=1, settled=1)
        client.update_queue("standard", message_ttl=1)
        wait_for("the backlog to expire", lambda: client.describe_queue("standard").discarded)


@contextmanager
def with_released_consumer(url, release):
    """Yields a function that sends the consumer ten of the sixty messages that it waits for."""
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        client.create_queue("jobs", partitions=2)

        def feed():
            client.send_many("jobs", numbered(range(10)), keys=numbered(range(10)))

        with spawn(release, HERE / "compat_consumer.py", url) as consumer:
            try:
                yield feed
                assert consumer.wait(WAIT_SECONDS) == 0
            finally:
                consumer.kill()
        # A redelivery counts among its sixty, and leaves one message behind.
        drain(client, "jobs", 60 - client.describe_queue("jobs").settled)


@contextmanager
def with_limits(url, releases):
    """A released consumer holds messages of a backlog, which is made fair and limited after the block.

    Yields a function that checks that the options are still refused.
    """
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:

        def is_refused():
            for option, value in compat_limited.OPTIONS.items():
                with pytest.raises(raftq.UnsupportedVersion):
                    client.update_queue("limited", **{option: value})
            with pytest.raises(raftq.UnsupportedVersion):
                client.pause_queue("limited")

        client.create_queue("limited", visibility_timeout=DAY, delivery_limit=None)
        client.send_many("limited", numbered(range(1000)), keys=b"busy")
        script = HERE / "compat_limited.py"
        with spawn(releases[-1], script, "consume", url, stdin=PIPE, stdout=PIPE) as consumer:
            try:
                wait_for("the consumer", lambda: client.describe_queue("limited").in_flight)
                yield is_refused
                client.update_queue("limited", **compat_limited.OPTIONS)
                client.send("limited", b"x", key=b"quiet")
                assert consumer.communicate("go\n", WAIT_SECONDS)[0] == "fair and limited\n"
            finally:
                consumer.kill()
        client.pause_queue("limited")
        for tree in releases:
            run_script(tree, script.name, "describe", url)


def check_refuses_the_data(nodes, name, release):
    nodes.stop(name)
    before = nodes.files(name)
    assert nodes.start(name, release).wait(WAIT_SECONDS) == 1
    assert f"needs feature level {AUTOMATIC_LEVEL}" in nodes.log(name)
    assert nodes.files(name) == before


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_2_loses_nothing(release, second_release, tmp_path):
    def step(name, tree, *options):
        restart(nodes, name, tree, *options)
        progress()
        feed()
        check_sqs()
        check_limits()
        assert all(levels(nodes, each) <= {2} for each in nodes.names)

    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, second_release)
        wait_for_level(nodes, 2)
        with (
            with_backlog(nodes.url),
            with_pipelines(nodes.url, [release, second_release]) as move_partitions,
            with_sqs_backlog(nodes.url) as check_sqs,
            with_limits(nodes.url, [release, second_release]) as check_limits,
            under_load(nodes.url) as progress,
            with_released_consumer(nodes.url, second_release) as feed,
        ):
            step("n1", CURRENT)
            step("n2", CURRENT)
            step("n3", CURRENT, "--max-feature-level", 2)
            step("n1", second_release)
            step("n1", CURRENT)
            restart(nodes, "n3", CURRENT)
            progress()
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
                client.update_queue("jobs", semantics="sqs")  # The released consumer goes on.
            move_partitions("backlog", "held", "jobs", "load")
            feed()
            progress()
        check_healthy(nodes)
        check_refuses_the_data(nodes, "n3", second_release)


@contextmanager
def with_third_services(url, root):
    """Fills what release 0.3.0 added twice. Yields a check of one half, and then checks the other."""

    def check(half):
        for name, (_, check_one) in THIRD_SERVICES.items():
            check_one(site, f"{name}-{half}", kept[name, half])

    with Node(data=root / "west", admin_password=PASSWORD) as west:
        west.ready()
        with Site(url, west.url, root) as site:
            kept = {
                (name, half): fill(site, f"{name}-{half}")
                for half in ("during", "after")
                for name, (fill, _) in THIRD_SERVICES.items()
            }
            yield partial(check, "during")
            check("after")


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_3_loses_nothing(tree_of, tmp_path):
    def step(name, tree):
        restart(nodes, name, tree)
        progress()

    released = tree_of(THIRD)
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 3)
        with (
            with_third_services(nodes.url, tmp_path) as check_services,
            with_backlog(nodes.url),
            with_pipelines(nodes.url, [released]) as move_partitions,
            under_load(nodes.url) as progress,
        ):
            step("n1", CURRENT)
            step("n2", CURRENT)
            check_services()
            move_partitions("backlog", "held", "load")
            step("n1", released)
            step("n1", CURRENT)
            assert all(levels(nodes, name) == {3} for name in nodes.names)
            step("n3", CURRENT)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            progress()
        check_healthy(nodes)
        check_refuses_the_data(nodes, "n3", released)


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_4_loses_nothing(tree_of, tmp_path):
    """The cluster is a federation's home and a shard. Each version runs the other's Django tasks."""
    released = tree_of(FOURTH)
    with Nodes(tmp_path, 3) as nodes, Node(data=tmp_path / "other") as other:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 4)
        run_django(released, "enqueue", nodes.url, "old-")
        run_django(CURRENT, "enqueue", nodes.url, "new-")
        with (
            raftq.FederatedClient(nodes.url, timeout=WAIT_SECONDS) as federation,
            with_backlog(nodes.url),
            under_load(nodes.url) as progress,
        ):
            for name, url in ("home", nodes.url), ("other", other.url):
                federation.add_cluster(name, url)
                federation.add_shard(name)
            steps = [("n1", CURRENT), ("n2", CURRENT), ("n1", released), ("n1", CURRENT)]
            for number, (name, tree) in enumerate([*steps, ("n3", CURRENT)]):
                assert all(levels(nodes, each) <= {3, 4} for each in nodes.names)
                federation.create_queue(f"q{number}", clusters=["home"])
                federation.send(f"q{number}", b"x")
                restart(nodes, name, tree)
                progress()
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            assert [each["records"] for each in federation.remove_shard("home")] == [5]
            assert [drain(federation, f"q{number}", 1) for number in range(5)] == [[b"x"]] * 5
            progress()
        run_django(CURRENT, "work", nodes.url, "old-")
        run_django(released, "work", nodes.url, "new-")
        check_healthy(nodes)
        check_refuses_the_data(nodes, "n3", released)


def test_jobs_outlast_an_upgrade_and_results_wait_for_it(tree_of, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", tree_of(FIFTH))
        wait_for_level(nodes, 5)
        jobs, seen = Jobs(nodes.url, timeout=WAIT_SECONDS), []
        note = jobs.task(name="note")(lambda number: seen.append(number))  # noqa: PLW0108
        double = jobs.task(name="double", queue="kept", keep_result=True)(lambda number: 2 * number)
        note.enqueue(0)
        jobs.worker("default", burst=True).run()
        backlog = [note.enqueue(number) for number in (1, 2)]
        for refused in (backlog[0].status, backlog[0].cancel, jobs.worker().run):
            with pytest.raises(raftq.UnsupportedVersion):
                refused()
        with pytest.raises(raftq.UnsupportedVersion, match="level 6"):
            double.enqueue(1)
        restart(nodes, "n1", CURRENT)
        wait_for_level(nodes, AUTOMATIC_LEVEL)
        assert jobs.get(backlog[0].id).cancel()
        job = double.enqueue(21)
        jobs.worker(burst=True).run()
        assert (seen, backlog[1].result(), job.result()) == ([0, 2], None, 42)
        jobs.close()


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_5_loses_nothing(tree_of, tmp_path):
    """The release has folded queues and written kept files. One node returns to it on the way."""
    released = tree_of(FIFTH)
    with Nodes(tmp_path, 3, ("-c", compat_aged.SMALL_FILES)) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 5)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            site = SimpleNamespace(east=client)
            kept = {name: fill(site, name) for name, (fill, _) in FIFTH_SERVICES.items()}
            settled = compat_aged.fill(client, nodes.url, "aged")
            for name in nodes.names:
                wait_for("kept files", lambda name=name: any(tmp_path.glob(f"{name}/*/*.kept")))
            with with_backlog(nodes.url), under_load(nodes.url) as progress:
                steps = [("n1", CURRENT), ("n2", CURRENT), ("n1", released), ("n1", CURRENT)]
                client.create_queue("exports")
                unwanted, _ = client.send_many("exports", [b"unwanted", b"wanted"])
                for name, tree in [*steps, ("n3", CURRENT)]:
                    with pytest.raises(raftq.UnsupportedVersion, match="level 6"):
                        client.cancel("exports", unwanted, ready=True)
                    restart(nodes, name, tree)
                    progress()
                wait_for_level(nodes, AUTOMATIC_LEVEL)
                assert client.cancel("exports", unwanted, ready=True) == 1
                assert drain(client, "exports", 1) == [b"wanted"]
                progress()
            compat_aged.check(client, "aged", settled)
            for name, (_, check) in FIFTH_SERVICES.items():
                check(site, name, kept[name])
        check_healthy(nodes)
        check_refuses_the_data(nodes, "n3", released)


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_6_loses_nothing(tree_of, tmp_path):
    """The release has a backlog, removed keys, and jobs with their results."""
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(SIXTH))
        wait_for_level(nodes, 6)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            site = SimpleNamespace(east=client, east_url=nodes.url)
            kept = {name: fill(site, name) for name, (fill, _) in SIXTH_SERVICES.items()}
            with with_backlog(nodes.url), under_load(nodes.url) as progress:
                for name in nodes.names:
                    restart(nodes, name, CURRENT)
                    progress()
                wait_for_level(nodes, AUTOMATIC_LEVEL)
            for name, (_, check) in SIXTH_SERVICES.items():
                check(site, name, kept[name])
        check_healthy(nodes)


@pytest.mark.soak
def test_a_rolling_upgrade_from_level_7_loses_nothing(tree_of, tmp_path):
    """The release has a backlog, removed keys, filters, returned letters and jobs. One node returns to it midway."""
    released = tree_of(SEVENTH)
    services = SIXTH_SERVICES | SEVENTH_SERVICES
    del services["grants"]  # This cluster has no users.
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 7)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client, gateway(nodes.url) as endpoint:
            site = SimpleNamespace(east=client, east_url=nodes.url, gateway=endpoint)
            kept = {name: fill(site, name) for name, (fill, _) in services.items()}
            with with_backlog(nodes.url), under_load(nodes.url) as progress:
                steps = [("n1", CURRENT), ("n2", CURRENT), ("n1", released), ("n1", CURRENT)]
                for name, tree in [*steps, ("n3", CURRENT)]:
                    restart(nodes, name, tree)
                    progress()
                wait_for_level(nodes, AUTOMATIC_LEVEL)
            for name, (_, check) in services.items():
                check(site, name, kept[name])
        check_healthy(nodes)
        check_refuses_the_data(nodes, "n3", released)


@contextmanager
def with_eighth_services(site, suffix):
    """Fills what release 0.8.0 added before the block, and checks it afterwards."""
    kept = {name: fill(site, f"{name}-{suffix}") for name, (fill, _) in EIGHTH_SERVICES.items()}
    yield
    for name, (_, check) in EIGHTH_SERVICES.items():
        check(site, f"{name}-{suffix}", kept[name])


def test_a_rolling_upgrade_from_level_8_loses_nothing(tree_of, tmp_path):
    """Both versions have level 8, so all nodes return to the release. A backlog waits through both ways."""
    released = tree_of(EIGHTH)
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 8)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client, with_backlog(nodes.url):
            site = SimpleNamespace(east=client, east_url=nodes.url)
            for tree, version in ((CURRENT, raftq.__version__), (released, "0.8.0")):
                suffix = version.replace(".", "-")
                with with_eighth_services(site, suffix), under_load(nodes.url) as progress:
                    for name in nodes.names:
                        restart(nodes, name, tree)
                        progress()
                    wait_for_level(nodes, 8)
                assert {nodes.status(name)["version"] for name in nodes.names} == {version}
                client.delete_queue("load", force=True)
        check_healthy(nodes)


def is_only_in_kept_files(data, body):
    try:
        holders = {each.suffix for each in data.glob("group-*/*.*") if body in each.read_bytes()}
    except FileNotFoundError:  # Compaction is at work.
        return False
    return holders == {".kept"}


def test_the_release_serves_a_backlog_from_a_replica_that_has_installed_a_snapshot(tree_of, tmp_path):
    """A node misses half of a backlog while the others compact. It catches up, and all are rolled back."""

    def have_others_compacted():
        for _ in range(10):
            client.send_many("churn", compat_aged.JOBS)
            settle(client, "churn", len(compat_aged.JOBS))
        return all(is_only_in_kept_files(tmp_path / name, bodies[-1]) for name in ("n1", "n2"))

    def applied_index(name):
        """Zero while the node's replica lacks messages."""
        for each in nodes.status(name).get("groups", ()):
            if each["group"] == group and not each["holes"] and not each.get("is_incomplete"):
                return each["applied_index"]
        return 0

    def wait_for_n3():
        wait_for("n1", lambda: applied_index("n1"))
        goal = applied_index("n1")
        wait_for("n3 to catch up", lambda: applied_index("n3") >= goal)

    bodies = [b"backlog %03d" % number for number in range(200)]
    options = {"audit_retention": 0, "compression": "none"}
    with Nodes(tmp_path, 3, ("-c", compat_aged.SMALL_FILES)) as nodes:
        for name in nodes.names:
            nodes.start(name, CURRENT, "--max-feature-level", 8)
        wait_for_level(nodes, 8)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_queue("backlog", **options)
            client.create_queue("churn", colocate_with="backlog", **options)
            group = client.describe_queue("backlog").partitions[0].group
            client.send_many("backlog", bodies[:100])
            wait_for_n3()
            nodes.stop("n3")
            client.send_many("backlog", bodies[100:])
            wait_for("the compaction", have_others_compacted)
            nodes.start("n3", CURRENT, "--max-feature-level", 8)
            wait_for_n3()
            for name in reversed(nodes.names):
                restart(nodes, name, tree_of(EIGHTH))
            wait_for_n3()
            client.cluster.transfer(group, "n3")
            assert drain(client, "backlog", len(bodies)) == bodies
        check_healthy(nodes)


WITH_THREE_QUEUES = """
import runpy
from raftq.metadata import queues
setattr(queues, "FORMER_MAX_QUEUES" if hasattr(queues, "FORMER_MAX_QUEUES") else "MAX_QUEUES", 3)
runpy.run_module("raftq", run_name="__main__")
"""
"""Runs either version with a limit of 3 queues, instead of 10,000, at level 3."""


@pytest.mark.soak
def test_an_upgraded_cluster_passes_the_former_limit_on_queues(tree_of, tmp_path):
    with Nodes(tmp_path, 3, ("-c", WITH_THREE_QUEUES)) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(THIRD))
        wait_for_level(nodes, 3)
        with (
            with_backlog(nodes.url),
            under_load(nodes.url) as progress,
            raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client,
        ):
            restart(nodes, "n1", CURRENT)
            restart(nodes, "n2", CURRENT)
            nodes.stop("n3")  # As the leader, it would refuse in the words of its release.
            with pytest.raises(raftq.Busy, match=r"at most 3 queues;.* level 4 allows 100000$"):
                client.create_queue("fourth")
            nodes.start("n3", tree_of(THIRD))
            wait_for("n3 to rejoin", lambda: is_serving(nodes, "n3"))
            restart(nodes, "n3", CURRENT)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            client.create_queue("fourth")
            client.send("fourth", b"x")
            for name in nodes.names:
                restart(nodes, name, CURRENT)
            progress()
            assert drain(client, "fourth", 1) == [b"x"]
        check_healthy(nodes)
