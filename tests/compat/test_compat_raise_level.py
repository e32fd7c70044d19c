"""A cluster with TLS, users and a backlog leaves 0.8.0, returns, leaves again, and is told to rise to level 9."""

import json
from contextlib import ExitStack, contextmanager
from datetime import datetime
from subprocess import PIPE

import pytest
from compat_load import check_healthy, restart, under_load, wait_for_level, with_backlog
from compat_processes import CURRENT, EIGHTH, WAIT_SECONDS, Nodes, spawn, wait_for
from compat_site import PASSWORD, drain, numbered, take

import raftq

pytestmark = pytest.mark.cluster


def command(tree, url, *words):
    """Returns the exit status, and the output with single spaces."""
    with spawn(tree, "-m", "raftq", *words, "--url", url, stdout=PIPE, stderr=PIPE) as process:
        output, errors = process.communicate(timeout=WAIT_SECONDS)
    return process.returncode, " ".join((output + errors).split())


@pytest.fixture
def certificates(tree_of, tmp_path, monkeypatch):
    directory = tmp_path / "certs"
    with spawn(tree_of(EIGHTH), "-m", "raftq", "tls", "init", directory, "--hosts", "127.0.0.1") as process:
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
    """Current nodes pass the request to the metadata leader, and released ones serve it themselves."""
    for address in nodes.listen.values():
        with raftq.Client(f"raftqs://sender:{PASSWORD}@{address}", timeout=WAIT_SECONDS) as sender:
            token = sender.create_token(expires_in="1h")
        with raftq.Client(nodes.url, token=token.secret, timeout=WAIT_SECONDS) as holder:
            assert holder.whoami().name == "sender"


def check_backup_leads_back(client, released, url, root, certificates):
    """A redriven message has state that only level 9 knows."""
    client.create_queue("redriven", retain="log", delivery_limit=1)
    client.send("redriven", b"again")
    client.nack(take(client, "redriven", 1))
    assert client.redrive("redriven").count == 1
    root.mkdir()
    status, output = command(released, url, "backup", "create", root / "backup", "--no-users")
    assert status == 0, output
    with Nodes(root, 1, certificates=certificates) as old:
        old.start("n1", released)
        wait_for_level(old, 8)
        status, output = command(released, old.url, "backup", "restore", root / "backup", "--queue", "redriven")
        assert status == 0, output
        with raftq.Client(old.url, timeout=WAIT_SECONDS) as restored:
            assert drain(restored, "redriven", 1) == [b"again"]


def test_the_way_back_stays_open_until_the_level_is_raised(tree_of, tmp_path, certificates):
    released = tree_of(EIGHTH)
    with Nodes(tmp_path, 3, certificates=certificates) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 8)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_user("admin", PASSWORD)
        nodes.login = f"admin:{PASSWORD}@"
        url = nodes.url.replace("//", f"//{nodes.login}")
        sender_url = url.replace("admin", "sender")
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, ExitStack() as stack:
            client.create_queue("orders")
            client.create_user("sender", PASSWORD)
            client.grant("sender", ["send"], "orders")
            client.send("orders", b"first")
            stack.enter_context(with_backlog(url))
            stack.enter_context(with_subscriptions(client))
            stack.enter_context(with_schedule(client, released, sender_url))
            progress = stack.enter_context(under_load(url))
            for tree in (CURRENT, released, CURRENT):
                for name in nodes.names:
                    if name == "n3":  # The releases are mixed.
                        status, refusal = command(CURRENT, url, "cluster", "raise-level", 9)
                        assert (status, "upgrade" in refusal) == (1, True), refusal
                        check_tokens(nodes)
                    restart(nodes, name, tree)
                    progress()
                wait_for_level(nodes, 8)
            history = ("queue", "history", "orders", "--offset", 0)
            assert command(released, url, *history)[0] == 0
            assert "raftq cluster raise-level 9" in command(CURRENT, url, "cluster", "status")[1]
            assert "admin" in command(CURRENT, sender_url, "cluster", "raise-level", 9)[1]
            wait_for_level(nodes, 8)

            _, output = command(CURRENT, url, "cluster", "raise-level", 9, "--json")
            assert json.loads(output) == {"feature_level": 9}
            wait_for_level(nodes, 9)
            progress()
            status, refusal = command(released, url, *history)
            assert (status, "upgrade raftq" in refusal) == (1, True), refusal
            assert command(released, sender_url, "send", "orders", "second")[0] == 0
            assert drain(client, "orders", 2) == [b"first", b"second"]
            check_backup_leads_back(client, released, url, tmp_path / "back", certificates)
        check_healthy(nodes)

        nodes.stop("n3")
        files = nodes.files("n3")
        assert nodes.start("n3", released).wait(WAIT_SECONDS) == 1
        assert "needs feature level 9" in nodes.log("n3")
        assert nodes.files("n3") == files
