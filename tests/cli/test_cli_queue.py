"""Goal: `raftq queue`, `dead` and `cluster` ask what they were told to, and show what they got."""

import copy
import dataclasses
import json
from dataclasses import replace

import cli_fakes
import pytest
from cli_fakes import STATUS

from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.cli.framework import connect
from raftq.errors import Timeout


def test_create_passes_only_what_was_given(client, objects):
    (made,) = objects("queue", "create", "orders", "-p", 2, "--label", "a=b", "--label", "c=")
    assert client.calls == [("create_queue", ("orders",), {"partitions": 2, "labels": {"a": "b", "c": ""}})]
    assert made == {"name": "orders", "id": 3, "partitions": 2, "state": "active", "config": {"partitions": 2}}


def test_create_knows_every_option(client, run):
    result = run(
        *("queue", "create", "orders", "--visibility-timeout", "1.5", "--delivery-limit", "0"),
        *("--ordering", "key", "--priorities", 3, "--reorder-window", 2, "--max-handling-time", 9),
        *("--dead-letter-queue", "graveyard"),
        *("--backoff", 1, "--delay", "3s", "--message-ttl", "4s", "--on-expiry", "discard"),
        *("--dedup-window", "5s", "--overflow", "drop_oldest"),
        *("--max-messages", 10, "--max-bytes", 20, "--max-message-bytes", 5),
        *("--retain", "log", "--retain-seconds", 5, "--retain-bytes", 7),
        *("--audit-retention", "1m", "--protected", "--partitions", 4, "--label", "a=b"),
        *("--acks", "leader", "--colocate-with", "jobs"),
    )
    assert result.exit_code == 0, result.stderr
    assert client.calls[0][2] == {
        "partitions": 4,
        "ordering": "key",
        "priorities": 3,
        "reorder_window": 2.0,
        "visibility_timeout": 1.5,
        "max_handling_time": 9.0,
        "delivery_limit": 0,
        "dead_letter_queue": "graveyard",
        "backoff": 1.0,
        "delay": 3.0,
        "message_ttl": 4.0,
        "on_expiry": "discard",
        "dedup_window": 5.0,
        "overflow": "drop_oldest",
        "max_messages": 10,
        "max_bytes": 20,
        "max_message_bytes": 5,
        "retain": "log",
        "retain_seconds": 5.0,
        "retain_bytes": 7,
        "audit_retention": 60.0,
        "acks": "leader",
        "colocate_with": "jobs",
        "protected": True,
        "labels": {"a": "b"},
    }
    assert result.stdout == "created orders: 2 partitions, active\n"
    assert run("queue", "update", "orders", "--ordering", "key").exit_code == 2


def test_update_wants_something_to_change(client, run):
    assert run("queue", "update", "orders").exit_code == 2
    assert client.calls == []
    assert run("queue", "update", "orders", "--unprotected").exit_code == 0
    assert client.calls == [("update_queue", ("orders",), {"protected": False})]


def test_list_is_sorted_and_one_a_line(client, objects, run):
    assert [queue["name"] for queue in objects("queue", "list")] == ["a", "orders"]
    row = run("queue", "list").stdout.splitlines()[1].split()
    assert row == ["a", "1", "creating", "4", "unknown"]


def test_describe(client, objects, run):
    (found,) = objects("queue", "describe", "orders", "-s", "billing")
    assert client.calls == [("describe_queue", ("orders",), {"subscription": "billing"})]
    assert (found["depth"], found["ready"], found["settled"]) == (3, 3, 1)
    assert found["partitions"][0]["leader"] == "n2"
    assert (found["waiting_consumers"], found["oldest_ready_age"]) == (2, 35.2)
    assert found["partitions"][0]["not_forwarded"] == {"default": "not forwarded to graveyard: no room"}
    shown = run("queue", "describe", "orders").stdout.splitlines()
    assert "3 unacknowledged for 'default'" in shown[0]
    assert shown[1] == ("2 consumers wait; lag: 37 s, 3 messages; the next deadline is 2023-11-14T22:13:20.000Z")
    waits = "dead letters of default, partition 0: not forwarded to graveyard: no room"
    assert waits in " ".join(shown)


@pytest.mark.usefixtures("client")
def test_describe_shows_how_far_erasure_has_come(objects, run, monkeypatch):
    def describe(*changes):
        partitions = tuple(
            dataclasses.replace(plain, partition=number, group=number + 1, **fields)
            for number, fields in enumerate(changes)
        )
        queue = dataclasses.replace(cli_fakes.DESCRIPTION, partitions=partitions)
        monkeypatch.setattr(cli_fakes, "DESCRIPTION", queue)
        return objects("queue", "describe", "orders")[0], run("queue", "describe", "orders").stdout

    (plain,) = cli_fakes.DESCRIPTION.partitions
    found, shown = describe({})
    assert found["erased_before"] is None
    assert "eras" not in shown

    ahead = {"erase_within": 3_600.0, "erased_before": 1_700_000_900.0}
    behind = ahead | {"erased_before": 1_700_000_000.0, "erasure_blocker": "the disk is full"}
    found, shown = describe(ahead, behind)
    assert found["erased_before"] == 1_700_000_000.0
    assert found["partitions"][1].items() >= behind.items()
    assert "erased before: 2023-11-14T22:13:20.000Z (erasure within 1 hour)" in shown
    assert "erasure in group 2 waits: the disk is full" in shown

    found, shown = describe(ahead, {})
    assert found["erased_before"] is None
    assert "erased before: unknown" in shown
    assert "group 2 erases nothing" in shown


@pytest.mark.usefixtures("client")
def test_describe_names_an_unfinished_restore(objects, run, monkeypatch):
    restoring = dataclasses.replace(cli_fakes.DESCRIPTION, restoring_from="B1")
    monkeypatch.setattr(cli_fakes, "DESCRIPTION", restoring)
    assert objects("queue", "describe", "orders")[0]["restoring_from"] == "B1"
    assert "is being restored from backup B1" in run("queue", "describe", "orders").stdout


def test_why(client, objects, run):
    (found,) = objects("queue", "why", "orders", "-s", "billing")
    assert client.calls == [("why", ("orders",), {"subscription": "billing"})]
    assert (found["name"], found["subscription"]) == ("orders", "billing")
    assert [each["code"] for each in found["reasons"]] == ["no_credit", "replica_damaged"]
    assert found["reasons"][0]["facts"] == {"ready": 3}
    shown = run("queue", "why", "orders")
    assert shown.exit_code == 0
    assert shown.stdout.splitlines()[0].startswith("no_credit: 3 messages are ready")
    assert len(shown.stdout.splitlines()) == 2


def test_delete_and_purge(client, objects):
    assert objects("queue", "delete", "orders", "--force") == [{"name": "orders", "deleted": True}]
    purged = {"name": "orders", "subscription": "billing", "purged": 12}
    assert objects("queue", "purge", "orders", "-s", "billing") == [purged]
    assert client.calls[0] == ("delete_queue", ("orders",), {"force": True})


def test_trim(client, objects):
    printed = objects("queue", "trim", "orders", "--before", "7", "--partition", "1", "--force")
    assert printed == [{"name": "orders", "partition": 1, "before": 7}]
    assert client.calls == [("trim", ("orders", 7), {"partition": 1, "force": True})]


def test_describe_shows_the_number_of_keys(client, objects, run, monkeypatch):
    assert "keys" not in objects("queue", "describe", "orders")[0]
    partition = replace(cli_fakes.DESCRIPTION.partitions[0], keys=3, removed=1)
    indexed = replace(cli_fakes.DESCRIPTION, partitions=(partition, replace(partition, keys=4)))
    monkeypatch.setattr(cli_fakes, "DESCRIPTION", indexed)
    [described] = objects("queue", "describe", "orders")
    assert (described["keys"], described["partitions"][0]["removed"]) == (7, 1)
    assert "7 keys; the fullest partition has 4" in run("queue", "describe", "orders").stdout


def test_delete_key(client, objects, run):
    printed = objects("queue", "delete-key", "orders", "zoë", "--before", "7", "--dead-letters")
    assert printed == [{"name": "orders", "removed": 4}]
    assert client.calls[0] == ("delete_key", ("orders", "zoë".encode(), 7), {})
    assert run("queue", "delete-key", "orders", "ada").stderr == ""
    warned = run("queue", "delete-key", "orders", "ada", "--no-dead-letters", "--json")
    assert warned.stderr == '{"warning": "it has left 2 dead letters"}\n'


def test_dead_letters(client, objects, run):
    (listed,) = objects("dead", "list", "orders")
    assert (listed["reason"], listed["key"]) == ("delivery_limit", "key")
    assert "body_base64" not in listed
    (peeked,) = objects("dead", "peek", "orders")
    assert (peeked["body_base64"], peeked["headers"], peeked["history"]) == (
        "/w==",
        {"a": 1},
        [
            {
                "delivery": 40,
                "session": 9,
                "handed_out_at": 1_700_000_000.0,
                "ended_at": 1_700_000_030.5,
                "outcome": "expired",
                "error": "",
            },
            {
                "delivery": 41,
                "session": 9,
                "handed_out_at": 1_700_000_031.0,
                "ended_at": 1_700_000_032.0,
                "outcome": "nacked",
                "error": "boom",
            },
        ],
    )
    shown = run("dead", "peek", "orders").stdout.splitlines()
    assert "died_at: 2023-11-14T22:13:52.000Z" in shown
    at = shown.index("history:")
    handed = "2023-11-14T22:13:20.000Z delivered, 2023-11-14T22:13:50.500Z expired"
    assert shown[at + 1] == f"  {handed} (session 9)"
    handed = "2023-11-14T22:13:51.000Z delivered, 2023-11-14T22:13:52.000Z nacked: boom"
    assert shown[at + 2] == f"  {handed} (session 9)"
    assert "delivery_limit: 1" in run("dead", "list", "orders").stdout


@pytest.mark.parametrize(
    ("body", "task"),
    [
        (b'{"task":"shop.mail","args":[NaN]}', "shop.mail"),
        (b' { "task": "caf\\u00e9.mail"}', "caf\xe9.mail"),
        (b'{"task":"\\u001b[2J"}', None),
        (b'{"task":"\xff"}', None),
        (b'{"task":7}', None),
    ],
)
def test_dead_tasks_are_named(client, objects, run, monkeypatch, body, task):
    async def each_dead_letter(*_args, **_options):
        yield dataclasses.replace(cli_fakes.LETTER, body=body)
        yield cli_fakes.LETTER

    monkeypatch.setattr(client, "_each_dead_letter", each_dead_letter)
    assert [each.get("task") for each in objects("dead", "list", "orders")] == [task, None]
    shown = run("dead", "list", "orders").stdout
    assert task in shown if task else "task" not in shown


def test_what_others_wrote_does_not_command_the_terminal(client, objects, run, monkeypatch):
    reason = "a\nb\x1b[31mred\u202e"
    letter = dataclasses.replace(cli_fakes.LETTER, error=reason)
    monkeypatch.setattr(cli_fakes, "LETTER", letter)
    for command in ("list", "peek"):
        shown = run("dead", command, "orders").stdout
        assert r"a\nb\x1b[31mred\u202e" in shown
        assert "\x1b" not in shown
        assert objects("dead", command, "orders")[0]["error"] == reason


def test_dead_letters_are_chosen_by_the_cluster(client, run):
    shown = run("dead", "list", "--help", env={"COLUMNS": "200"}).stdout
    assert f"{', '.join(DEAD_LETTER_REASONS[:-1])} or {DEAD_LETTER_REASONS[-1]}" in shown
    run("dead", "list", "orders", "-s", "default", "--reason", "rejected", "-p", "2", "-n", "7")
    run("dead", "peek", "orders", "--partition", "1", "--offset", "17")
    chosen = {"subscription": "default", "reason": "rejected", "limit": 7, "partition": 2}
    assert client.calls[0][2] == chosen
    assert client.calls[1][2]["after_offset"] == 16
    assert run("dead", "peek", "orders", "--offset", "17").exit_code == 2
    run("dead", "redrive", "orders", "0/17", "1/3")
    assert client.calls[2][2]["offsets"] == [(0, 17), (1, 3)]
    assert run("dead", "redrive", "orders", "17").exit_code == 2


def test_redrive_and_purge_of_dead_letters(client, objects):
    assert objects("dead", "redrive", "orders", "--reason", "x", "--dry-run") == [
        {
            "name": "orders",
            "subscription": "default",
            "redriven": 2,
            "by_reason": {"delivery_limit": 2},
            "dry_run": True,
        }
    ]
    assert objects("dead", "purge", "orders")[0]["purged"] == 4
    assert client.calls[0][2] == {
        "subscription": "default",
        "reason": "x",
        "partition": None,
        "offsets": None,
        "dry_run": True,
    }


def test_subscriptions_and_cursors(client, objects, run):
    run("queue", "subscribe", "orders", "billing", "--start", "17", "--expires-after", "1m")
    assert client.calls[-1] == (
        "subscribe",
        ("orders", "billing"),
        {"start": 17, "expires_after": 60.0, "filter": None},
    )
    assert objects("queue", "unsubscribe", "orders", "billing") == [
        {"name": "orders", "subscription": "billing", "subscribed": False}
    ]
    assert objects("queue", "cursors", "orders") == [
        {"cursor": "audit", "partition": 0, "offset": 5},
        {"cursor": "audit", "partition": 1, "offset": 7},
    ]
    assert "audit" in run("queue", "cursors", "orders").stdout
    run("queue", "cursors", "orders", "--drop", "audit")
    assert client.calls[-1][:2] == ("drop_cursor", ("orders", "audit"))


def test_what_was_scheduled_is_cancelled_by_its_place(client, run):
    shown = run("queue", "cancel", "orders", "0/17", "2/5").stdout
    assert shown == "cancelled 1 of 2 messages of orders\n"
    assert client.calls == [("cancel", ("orders", [(0, 17), (2, 5)]), {"ready": False})]
    run("queue", "cancel", "orders", "0/17", "--ready")
    assert client.calls[-1] == ("cancel", ("orders", [(0, 17)]), {"ready": True})
    assert run("queue", "cancel", "orders", "17").exit_code == 2


def test_status(client, objects, run):
    result = run("cluster", "status", "--json")
    assert result.exit_code == 1, "two of three nodes are down"
    assert json.loads(result.stdout)["groups"][0]["leader"] == "n1"
    assert "n2:2" in run("cluster", "status").stdout


def test_an_option_that_no_cluster_takes_is_not_offered(run):
    assert run("queue", "create", "orders", "--colour", "red").exit_code == 2
    assert run("dead", "purge", "orders", "--reason", "x").exit_code == 2


class Failing:
    """A client that can do nothing."""

    def __init__(self, error):
        self.error = error

    async def __aenter__(self):
        raise self.error

    async def __aexit__(self, *_):
        raise AssertionError("it was never entered")


@pytest.mark.parametrize(
    ("error", "said"),
    [(Timeout("no answer within 10 s"), True), (Timeout("no answer within 10 s", outcome="not_applied"), False)],
)
def test_an_error_says_whether_it_may_have_been_done(monkeypatch, run, error, said):
    monkeypatch.setattr(connect, "open_client", lambda servers: Failing(error))
    shown = run("queue", "purge", "orders")
    assert shown.exit_code == 1
    assert shown.stderr.startswith("Timeout: no answer within 10 s")
    assert ("the request may have been applied" in shown.stderr) is said
    told = run("queue", "purge", "orders", "--json")
    assert (told.exit_code, told.stdout) == (1, "")
    assert json.loads(told.stderr) == {
        "error": "Timeout",
        "message": "no answer within 10 s",
        "outcome": error.outcome,
        "retriable": True,
    }


def test_status_shows_the_load_of_every_node(client, run):
    lines = [line.split() for line in run("cluster", "status").stdout.splitlines()]
    assert ["n1", "2", "s", "ago", "5", "2", "3", "1200/s", "0.4/s", "0/s", "3", "GiB", "12", "ms"] in lines
    assert ["n2", "9", "s", "ago", *"-" * 8] in lines, "it is down: what it said is not so any more"
    assert ["n3", "never", *"-" * 8] in lines
    assert ["orders", "1", "1100/s", "0.4/s", "0/s"] in lines


def test_status_shows_pending_replacements_and_replica_changes(client, run, monkeypatch):
    found = copy.deepcopy(STATUS)
    found["nodes"][0]["replacement"] = True
    found["changing"] = [
        {"group": 4, "node": "n1", "joining": 9, "created": False, "leaving": [2]},
        {"group": 5, "node": "n1", "joining": 10, "created": True, "leaving": [3]},
    ]
    monkeypatch.setattr(cli_fakes, "STATUS", found)
    lines = run("cluster", "status").stdout.splitlines()
    assert any("raftq cluster replace n1" in line for line in lines)
    assert "group 4: a new replica on n1 is being created" in lines
    assert "group 5: a new replica on n1 is catching up before it votes" in lines


def test_replace(client, objects, run):
    assert objects("cluster", "replace", "n3") == [{"node": "n3", "groups": [0, 4]}]
    assert "being replaced, in 2 groups" in run("cluster", "replace", "n3").stdout
    assert client.calls[0][:2] == ("replace_node", ("n3",))


@pytest.mark.parametrize(
    "arguments",
    [
        ("queue", "describe", "missing"),
        ("queue", "delete", "missing"),
        ("send", "missing", "body"),
        ("receive", "missing"),
        ("dead", "peek", "missing"),
    ],
)
def test_an_error_is_one_line_on_stderr(client, run, arguments):
    result = run(*arguments)
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == "QueueNotFound: no queue is called 'missing'; create it first\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ("nothing",),
        ("queue", "create"),
        ("queue", "create", "orders", "--partitions", "0"),
        ("queue", "create", "orders", "--unknown"),
        ("cluster", "nothing"),
    ],
)
def test_what_is_not_understood_ends_with_2(client, run, arguments):
    result = run(*arguments)
    assert result.exit_code == 2
    assert result.stdout == ""
    assert client.calls == []


def test_a_label_needs_a_name(client, run):
    result = run("queue", "create", "orders", "--label", "=x")
    assert result.exit_code == 1
    assert result.stderr.startswith("InvalidArgument: --label")


def test_the_url_comes_from_option_or_environment(client, run):
    run("queue", "list")
    assert client.servers.url == "raftq://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
    run("queue", "list", env={"RAFTQ_URL": "raftq://other:1"})
    assert client.servers.url == "raftq://other:1"
    run("queue", "list", "--url", "raftq://third:1", "--timeout", "2")
    assert client.servers == ("raftq://third:1", 2.0)
