"""A secured cluster with a backlog leaves 0.8.0, returns, leaves again, and is then told to rise to level 9."""

import json
from subprocess import PIPE

import pytest
from compat_load import check_healthy, restart, under_load, wait_for_level, with_backlog
from compat_processes import CURRENT, EIGHTH, WAIT_SECONDS, Nodes, spawn
from compat_site import PASSWORD, drain, take

import raftq

pytestmark = pytest.mark.cluster


def command(tree, url, *words):
    """Returns the exit status, and the output with single spaces."""
    with spawn(tree, "-m", "raftq", *words, "--url", url, stdout=PIPE, stderr=PIPE) as process:
        output, errors = process.communicate(timeout=WAIT_SECONDS)
    return process.returncode, " ".join((output + errors).split())


def check_tokens(nodes):
    """Current nodes pass the request to the metadata leader, and released ones serve it themselves."""
    for address in nodes.listen.values():
        with raftq.Client(f"raftq://sender:{PASSWORD}@{address}", timeout=WAIT_SECONDS) as sender:
            token = sender.create_token(expires_in="1h")
        with raftq.Client(nodes.url, token=token.secret, timeout=WAIT_SECONDS) as holder:
            assert holder.whoami().name == "sender"


def check_backup_leads_back(client, released, url, root):
    """A redriven message has state that only level 9 knows."""
    client.create_queue("redriven", retain="log", delivery_limit=1)
    client.send("redriven", b"again")
    client.nack(take(client, "redriven", 1))
    assert client.redrive("redriven").count == 1
    root.mkdir()
    status, output = command(released, url, "backup", "create", root / "backup", "--no-users")
    assert status == 0, output
    with Nodes(root, 1) as old:
        old.start("n1", released)
        wait_for_level(old, 8)
        status, output = command(released, old.url, "backup", "restore", root / "backup", "--queue", "redriven")
        assert status == 0, output
        with raftq.Client(old.url, timeout=WAIT_SECONDS) as restored:
            assert drain(restored, "redriven", 1) == [b"again"]


def test_the_way_back_stays_open_until_the_level_is_raised(tree_of, tmp_path):
    released = tree_of(EIGHTH)
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 8)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_user("admin", PASSWORD)
        nodes.login = f"admin:{PASSWORD}@"
        url = nodes.url.replace("//", f"//{nodes.login}")
        sender_url = url.replace("admin", "sender")
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, with_backlog(url), under_load(url) as progress:
            client.create_queue("orders")
            client.create_user("sender", PASSWORD)
            client.grant("sender", ["send"], "orders")
            client.send("orders", b"first")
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
            check_backup_leads_back(client, released, url, tmp_path / "back")
        check_healthy(nodes)

        nodes.stop("n3")
        files = nodes.files("n3")
        assert nodes.start("n3", released).wait(WAIT_SECONDS) == 1
        assert "needs feature level 9" in nodes.log("n3")
        assert nodes.files("n3") == files
