"""Goal: an error says what to do in the words of the command line, not in those of the library."""

import asyncio

import pytest

from raftq.base.env.entropy import RealEntropy
from raftq.cli.framework import connect
from raftq.client.encryption import Keyring
from raftq.errors import AccessDenied, ConnectionFailed, QueueNotEmpty


class Failing:
    """A client that finds out after a moment that it can do nothing."""

    def __init__(self, error):
        self.error = error

    async def __aenter__(self):
        await asyncio.sleep(0.01)
        raise self.error

    async def __aexit__(self, *_):
        raise AssertionError("it was never entered")


def test_an_unreachable_cluster_is_named_with_advice(monkeypatch, run):
    error = ConnectionFailed("cannot connect to h:1")
    monkeypatch.setattr(connect, "open_client", lambda servers: Failing(error))
    monkeypatch.setattr(connect, "SILENT_SECONDS", 0)
    arguments = ("queue", "list", "--url", "raftq://user:secret@h:1")
    assert run(*arguments).stderr == (
        "ConnectionFailed: cannot connect to h:1; start a cluster with `raftq dev`, or point to a running "
        "one with --url or RAFTQ_URL\n"
    )
    at_a_terminal = run(*arguments, env={"FORCE_COLOR": "1"}).stderr
    assert "still trying to reach h:1, for up to 10 s" in at_a_terminal
    without_url = run("queue", "list", env={"FORCE_COLOR": "1", "RAFTQ_URL": None}).stderr
    assert "127.0.0.1:7402, for up to 10 s; is `raftq dev` running?" in without_url


def test_raftq_dev_is_suggested_for_any_local_address_and_once_in_an_error(monkeypatch, run):
    error = ConnectionFailed("no node could be reached; is `raftq dev` running?")
    monkeypatch.setattr(connect, "open_client", lambda servers: Failing(error))
    monkeypatch.setattr(connect, "SILENT_SECONDS", 0)
    arguments = ("queue", "list", "--url", "raftq://localhost:1")
    assert run(*arguments).stderr.count("raftq dev") == 1
    assert "10 s; is `raftq dev` running?" in run(*arguments, env={"FORCE_COLOR": "1"}).stderr


@pytest.mark.parametrize(
    ("found", "used"),
    [
        ({7400: 1, 7401: 2, 7402: 1}, [7400, 7402]),
        ({7401: 1, 7402: 2}, [7400, 7401]),
        ({7400: AccessDenied("log in"), 7401: 2, 7402: 2}, [7400]),
    ],
)
def test_the_cluster_on_the_lowest_default_port_wins(client, default_ports, run, found, used):
    default_ports.update(found)
    assert run("queue", "list").exit_code == 0
    assert [each.port for each in connect.parse_url(client.servers.url).addresses] == used
    run("queue", "list", env={"RAFTQ_URL": connect.DEFAULT_URL})
    assert client.servers.url == connect.DEFAULT_URL


def test_a_missing_key_is_asked_for_where_the_command_line_reads_it(monkeypatch, run):
    with pytest.raises(AccessDenied) as denied:
        Keyring(None, RealEntropy()).sealer("orders", is_encrypted=True)
    monkeypatch.setattr(connect, "open_client", lambda servers: Failing(denied.value))
    said = run("send", "orders", "x").stderr
    assert "RAFTQ_ENCRYPTION_KEYS='QUEUE=64 hex digits'\n" in said
    assert "encryption_keys" not in said


def test_a_queue_that_holds_messages_says_for_whom_and_how_to_delete_it(client, run, monkeypatch):
    async def refuse(name, *, force):
        raise QueueNotEmpty("drain it, or delete it with force=True")

    monkeypatch.setattr(client, "delete_queue", refuse)
    assert run("queue", "delete", "orders").stderr == (
        "QueueNotEmpty: queue 'orders' still holds messages: 3 unacknowledged and 0 dead for 'default'; receive or "
        "purge them, or delete it anyway: raftq queue delete orders --force\n"
    )


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("queue", "create", "orders", "--partitions", "9" * 20), ("--partitions", "too large")),
        (("queue", "list", "--url", "http://h:1"), ("--url", "raftq://127.0.0.1:7400")),
        # The second mistake keeps a cluster from starting, should the first one not be seen.
        (("dev", "--data", "", "--nodes", 99), ("--data", "is empty")),
        (("log", "verify", ""), ("PATH", "is empty")),
    ],
)
def test_a_wrong_value_is_named_with_its_option(client, run, arguments, said):
    result = run(*arguments, env={"COLUMNS": "200"})
    assert (result.exit_code, client.calls) == (2, [])
    assert all(words in result.stderr for words in said), result.stderr
