"""Goal: a cluster of the last release is upgraded and rolled back under load, one node at a time, and loses nothing."""

import json
from contextlib import ExitStack, contextmanager
from datetime import datetime
from subprocess import PIPE
from types import SimpleNamespace

import compat_aged
import pytest
from compat_eighth_services import EIGHTH_SERVICES
from compat_load import check_healthy, restart, under_load, wait_for_level, with_backlog
from compat_ninth_services import NINTH_SERVICES
from compat_pipeline import with_pipeline
from compat_processes import CURRENT, LAST_LEVEL, WAIT_SECONDS, Nodes, spawn, wait_for
from compat_site import PASSWORD, drain, numbered, settle, sqs, take

import raftq
from raftq.base import last_release
from raftq.base.limits import FEATURE_LEVEL

pytestmark = pytest.mark.cluster


def command(tree, url, *words):
    """Returns the exit status, and the output with single spaces."""
    with spawn(tree, "-m", "raftq", *words, "--url", url, stdout=PIPE, stderr=PIPE) as process:
        output, errors = process.communicate(timeout=WAIT_SECONDS)
    return process.returncode, " ".join((output + errors).split())


def succeed(tree, url, *words):
    """Returns the standard output."""
    with spawn(tree, "-m", "raftq", *words, "--url", url, "--timeout", WAIT_SECONDS, stdout=PIPE) as process:
        output, _ = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 0, words
    return output


@pytest.fixture
def certificates(release, tmp_path, monkeypatch):
    directory = tmp_path / "certs"
    with spawn(release, "-m", "raftq", "tls", "init", directory, "--hosts", "127.0.0.1") as process:
        assert process.wait(WAIT_SECONDS) == 0
    monkeypatch.setenv("RAFTQ_TLS_CA", str(directory / "ca.pem"))
    return directory


@contextmanager
def with_subscriptions(client):
    """Subscriptions with different backlogs wait through the block, and a filter then still applies."""
    client.create_queue("topic", partitions=2)
    client.subscribe("topic", "all")
    client.subscribe("topic", "paid", filter={"type": "paid"})
    client.send_many("topic", numbered(range(10)))
    client.send("topic", b"before", headers={"type": "paid"})
    drain(client, "topic", 11)
    yield
    client.send("topic", b"other")
    client.send("topic", b"after", headers={"type": "paid"})
    expected = {"all": [*numbered(range(10)), b"before", b"other", b"after"], "paid": [b"before", b"after"]}
    for name, bodies in expected.items():
        messages = take(client, "topic", len(bodies), subscription=name)
        assert sorted(message.body for message in messages) == sorted(bodies)
        assert not client.receive("topic", subscription=name)


@contextmanager
def with_schedule(client, tree, url):
    """A worker of `tree` sends and handles a tick each second, and none is missing or repeated."""
    client.create_queue("ticks", retain="log", dedup_window="1d", visibility_timeout=5)
    client.grant("sender", ["send", "receive"], "ticks")
    schedule = "name=tick queue=ticks every=1s"
    words = ("worker", "builtins:id", "--queue", "ticks", "--schedule", schedule, "--url", url)

    def wait_for_handling():
        found = client.describe_queue("ticks")
        goal = found.settled + found.ready + found.in_flight + 1
        wait_for("a tick", lambda: worker.poll() is not None or client.describe_queue("ticks").settled >= goal)
        assert worker.poll() is None

    with spawn(tree, "-m", "raftq", *words) as worker:
        try:
            wait_for_handling()
            yield
            wait_for_handling()
        finally:
            worker.kill()
    times = [message.headers["raftq-scheduled-at"] for message in client.reader("ticks", follow=False)]
    seconds = [int(datetime.fromisoformat(each).timestamp()) for each in times]
    assert sorted(seconds) == list(range(min(seconds), max(seconds) + 1))


def check_tokens(nodes):
    for address in nodes.listen.values():
        with raftq.Client(f"raftqs://sender:{PASSWORD}@{address}", timeout=WAIT_SECONDS) as sender:
            token = sender.create_token(expires_in="1h")
        with raftq.Client(nodes.url, token=token.secret, timeout=WAIT_SECONDS) as holder:
            assert holder.whoami().name == "sender"


@contextmanager
def running(tree, url, *words):
    """A command of `tree` that must run through the block."""
    with spawn(tree, "-m", "raftq", *words, "--url", url, stdout=PIPE) as process:
        try:
            yield process
            assert process.poll() is None, words
        finally:
            process.terminate()
            process.communicate(timeout=WAIT_SECONDS)


@contextmanager
def with_tools(client, release, url, root, certificates):
    """The release's mirrors and archiver run through the block, and its backup in each step.

    Yields a function that takes a message through all of them.
    """

    def step():
        sent.append(b"order %d" % len(sent))
        client.send("copied", sent[-1])
        wait_for("the mirror", lambda: west.describe_queue("mirrored").ready == len(sent))
        succeed(release, url, "backup", "create", root / "backup", "--no-users")

    sent = []
    root.mkdir()
    client.create_queue("copied", retain="log")
    with Nodes(root, 1, certificates=certificates) as other, ExitStack() as stack:
        other.start("n1", release)
        west = stack.enter_context(raftq.Client(other.url, timeout=WAIT_SECONDS))
        west.create_queue("mirrored")
        with ExitStack() as tools:
            tools.enter_context(running(release, url, "archive", root / "archive", "--follow"))
            for kind in ("--target-queue", "mirrored"), ("--standby",):
                tools.enter_context(running(release, url, "mirror", "copied", "--to", other.url, *kind))
            yield step
            wait_for("the standby", lambda: west.describe_queue("copied").partitions[0].next_offset == len(sent))
        succeed(release, url, "mirror", "copied", "--to", other.url, "--standby", "--once")
        west.cluster.promote("copied")
        succeed(release, other.url, "backup", "restore", root / "backup", "--queue", "copied", "--as", "restored")
        for queue in "mirrored", "copied", "restored":
            assert drain(west, queue, len(sent)) == sent, queue
    for tree in CURRENT, release:  # Each continues the other's archive.
        client.send("copied", b"archived")
        report = json.loads(succeed(tree, url, "archive", root / "archive", "--json"))
        assert report["entries"] > report["gaps"] == 0


@contextmanager
def with_gateway(release, url):
    """Yields a function that sends a message through the release's gateway, and deletes the one before."""

    def step():
        sent.append(sqs(endpoint, "SendMessage", MessageBody="order", **queue)["MessageId"])
        [message] = sqs(endpoint, "ReceiveMessage", WaitTimeSeconds=20, VisibilityTimeout=3_600, **queue)["Messages"]
        assert message["MessageId"] == sent[-1]
        if handles:
            sqs(endpoint, "DeleteMessage", ReceiptHandle=handles.pop(), **queue)
        handles.append(message["ReceiptHandle"])

    sent, handles = [], []
    with running(release, url, "gateway", "--listen", "127.0.0.1:0", "--timeout", WAIT_SECONDS, "--json") as gateway:
        endpoint = json.loads(gateway.stdout.readline())["endpoint"]
        queue = sqs(endpoint, "CreateQueue", QueueName="served")
        yield step
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        assert client.describe_queue("served").counts == raftq.SubscriptionCounts(in_flight=1, settled=len(sent) - 1)


@contextmanager
def with_jobs(client, url, suffix):
    """Jobs, flows and queues with the newest rules wait through the block."""
    services = EIGHTH_SERVICES | NINTH_SERVICES
    del services["resent"]  # It needs a second cluster.
    del services["schedules"]  # Below feature level 10, a schedule is unknown until its first tick.
    site = SimpleNamespace(east=client, east_url=url)
    kept = {name: fill(site, f"{name}-{suffix}") for name, (fill, _) in services.items()}
    yield
    for name, (_, check) in services.items():
        check(site, f"{name}-{suffix}", kept[name])


def versions(nodes):
    return {nodes.status(name)["version"] for name in nodes.names}


def start_all(nodes, tree, *options):
    for name in nodes.names:
        nodes.start(name, tree, *options)
    wait_for_level(nodes, LAST_LEVEL)


@pytest.mark.end_to_end
def test_clients_of_both_releases_work_through_an_upgrade_until_the_level_is_raised(release, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        start_all(nodes, release)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client, with_backlog(nodes.url):
            with (
                with_pipeline(nodes.url, release) as (released_progress, move),
                with_gateway(release, nodes.url) as use_gateway,
                under_load(nodes.url) as progress,
            ):
                for name in nodes.names:
                    restart(nodes, name, CURRENT)
                    if name == "n2":  # The releases are mixed.
                        move(partition=0)
                    released_progress()
                    use_gateway()
                    progress()
                assert versions(nodes) == {raftq.__version__}
                wait_for_level(nodes, LAST_LEVEL)
            client.cluster.raise_level(FEATURE_LEVEL)
            wait_for_level(nodes, FEATURE_LEVEL)
        check_healthy(nodes)

        nodes.stop("n3")
        files = nodes.files("n3")
        assert nodes.start("n3", release).wait(WAIT_SECONDS) == 1
        assert f"needs feature level {FEATURE_LEVEL}" in nodes.log("n3")
        assert nodes.files("n3") == files


def test_a_secured_cluster_with_the_released_tools_is_upgraded_and_rolled_back(release, tmp_path, certificates):
    with Nodes(tmp_path, 3, certificates=certificates) as nodes:
        start_all(nodes, release)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_user("admin", PASSWORD)
        nodes.login = f"admin:{PASSWORD}@"
        url = nodes.url.replace("//", f"//{nodes.login}")
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, ExitStack() as stack:
            client.create_user("sender", PASSWORD)
            stack.enter_context(with_backlog(url))
            stack.enter_context(with_subscriptions(client))
            stack.enter_context(with_schedule(client, release, url.replace("admin", "sender")))
            use_tools = stack.enter_context(with_tools(client, release, url, tmp_path / "tools", certificates))
            progress = stack.enter_context(under_load(url))
            for tree, version in (CURRENT, raftq.__version__), (release, last_release.VERSION):
                with with_jobs(client, url, version.replace(".", "-")):
                    for name in nodes.names:
                        if name == "n3":  # The releases are mixed.
                            status, refusal = command(CURRENT, url, "cluster", "raise-level", FEATURE_LEVEL)
                            assert (status, "upgrade" in refusal) == (1, True), refusal
                            check_tokens(nodes)
                        restart(nodes, name, tree)
                        progress()
                        use_tools()
                    wait_for_level(nodes, LAST_LEVEL)
                assert versions(nodes) == {version}
        check_healthy(nodes)


def is_only_in_kept_files(data, body):
    try:
        holders = {each.suffix for each in data.glob("group-*/*.*") if body in each.read_bytes()}
    except FileNotFoundError:  # Compaction is at work.
        return False
    return holders == {".kept"}


def test_the_release_serves_a_backlog_from_a_replica_that_has_installed_a_snapshot(release, tmp_path):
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
        start_all(nodes, CURRENT, "--max-feature-level", LAST_LEVEL)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_queue("backlog", **options)
            client.create_queue("churn", colocate_with="backlog", **options)
            group = client.describe_queue("backlog").partitions[0].group
            client.send_many("backlog", bodies[:100])
            wait_for_n3()
            nodes.stop("n3")
            client.send_many("backlog", bodies[100:])
            wait_for("the compaction", have_others_compacted)
            nodes.start("n3", CURRENT, "--max-feature-level", LAST_LEVEL)
            wait_for_n3()
            for name in reversed(nodes.names):
                restart(nodes, name, release)
            wait_for_n3()
            client.cluster.transfer(group, "n3")
            assert drain(client, "backlog", len(bodies)) == bodies
        check_healthy(nodes)
