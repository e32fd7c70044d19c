"""Goal: what goes in as arguments, files or lines comes out as messages, and the other way round."""

import json
from datetime import UTC, datetime

from cli_fakes import make_messages


def sent(client):
    return [
        body
        for name, _, options in client.calls
        if name in {"send_many", "submit"}
        for body in options.get("bodies") or [options["body"]]
    ]


def test_arguments_are_messages(client, objects):
    receipts = objects("send", "orders", "a", "ä", "-k", "key", "-H", "n=1=2")
    assert sent(client) == [b"a", "ä".encode()]
    options = client.calls[0][2]
    assert options["key"] == b"key"
    assert options["headers"] == {"n": "1=2"}
    assert [receipt["offset"] for receipt in receipts] == [0, 1]
    assert receipts[0]["chain"] == "01" * 16


def test_a_partial_send_to_a_full_queue_reports_the_sent_messages(client, run):
    """Whoever repeats the command would send it twice."""
    client.room = 3
    result = run("send", "orders", *"abcde", "--json")
    assert result.exit_code == 1
    assert [json.loads(line)["offset"] for line in result.stdout.splitlines()] == [0, 1, 2]
    assert json.loads(result.stderr) == {
        "error": "QueueFull",
        "message": "no room",
        "outcome": "partial",
        "retriable": True,
        "sent": 3,
    }
    result = run("send", "orders", *"abcde")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == "failed: sent 3 messages to orders\nQueueFull: no room\n"
    client.room = 0
    assert run("send", "orders", "a").stderr == "QueueFull: no room\n"


def test_a_file_is_one_message_or_its_lines(client, run, tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"one\ntwo\r\n\nlast")
    assert run("send", "orders", "--file", path).exit_code == 0
    assert sent(client) == [b"one\ntwo\r\n\nlast"]
    client.calls.clear()
    assert run("send", "orders", "--file", path, "--lines").stderr == "sent 4 messages to orders\n"
    assert sent(client) == [b"one", b"two", b"", b"last"]


def test_lines_of_standard_input_are_messages(client, run, monkeypatch):
    monkeypatch.setattr("raftq.cli.messages.send_input.READ_BYTES", 3)
    result = run("send", "orders", input=b"one\ntwo\n\xff\n")
    assert (result.exit_code, result.stdout) == (0, "")
    assert sent(client) == [b"one", b"two", b"\xff"]


def test_contradictions_are_usage_errors(client, run, tmp_path):
    assert run("send", "orders", "a", "--file", tmp_path).exit_code == 2
    assert run("send", "orders", "a", "--lines").exit_code == 2
    assert run("send", "orders", "--file", tmp_path / "nothing").exit_code == 1
    assert run("send", "orders", "a", "-H", "x").exit_code == 1
    assert client.calls == []


def test_a_file_that_cannot_be_read_is_named_with_what_to_do(client, run, tmp_path):
    path = tmp_path / "nothing"
    said = run("send", "orders", "--file", path).stderr
    assert said.startswith(f"InvalidArgument: cannot read {path} (No such file or directory); ")
    assert "give the message itself" in said


def test_what_cannot_be_printed_is_not_acknowledged(client, run, monkeypatch):
    def refuse(message, *, as_json):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("raftq.cli.messages.receive._print_message", refuse)
    client.messages = make_messages([b"one", b"two"])
    result = run("receive", "orders", "-n", "2")
    assert result.exit_code == 1
    assert "cannot print (No space left on device); the last 2 messages" in result.stderr
    assert client.acked == []


def test_received_messages_are_printed_and_acknowledged(client, run):
    client.messages = make_messages([b"one", b"\xff", b"three"])
    result = run("receive", "orders", "-n", "2", "--wait", "0.5")
    assert result.exit_code == 0
    assert result.stdout_bytes == b"one\n\xff\n"
    assert [message.offset for message in client.acked] == [10, 11]
    assert client.calls[0][0] == "receive"
    assert client.calls[0][2] == {"max_messages": 2, "wait": 0.5, "subscription": "default", "visibility_timeout": None}


def test_received_messages_as_json(client, objects):
    client.messages = make_messages([b"one", b"\xff"], keys=[b"k", None], headers=[{"a": 1}, None])
    first, second = objects("receive", "orders", "-n", "9", "--no-ack")
    assert first == {
        "queue": "orders",
        "partition": 0,
        "offset": 10,
        "timestamp": 2.0,
        "delivery_count": 1,
        "key": "k",
        "headers": {"a": 1},
        "body": "one",
    }
    assert (second["key"], second["body_base64"]) == (None, "/w==")
    assert client.acked == []


def test_a_header_of_bytes_is_never_taken_for_text(client, objects):
    headers = {"bytes": b"\xff", "text": "ff", "readable": b"ff", "none": None}
    client.messages = make_messages([b""], headers=[headers])
    (shown,) = objects("receive", "orders")
    assert shown["headers"] == {"bytes": {"base64": "/w=="}, "text": "ff", "readable": {"base64": "ZmY="}, "none": None}


def test_an_empty_queue_is_reported_except_with_json(client, run):
    result = run("receive", "orders")
    assert (result.exit_code, result.stdout) == (0, "")
    assert result.stderr == "nothing is ready in orders\n"
    assert run("receive", "orders", "--json").stderr == ""


def test_a_new_subscription_is_named_with_how_to_end_it(client, run):
    said = run("receive", "orders", "-s", "typo", "--filter", "a=b").stderr
    assert said.startswith("typo is a new subscription of orders and retains every later message")
    assert "raftq queue unsubscribe orders typo --force\n" in said
    assert run("receive", "orders", "-s", "default").stderr == "nothing is ready in orders\n"


def test_tail_reads_all_partitions_unless_one_is_named(client, run):
    client.messages = make_messages([b"one"] * 3)
    result = run("tail", "orders", "--no-follow", "--start", "earliest")
    assert result.exit_code == 0
    assert result.stdout == "one\n" * 3
    read = [options["partition"] for name, _, options in client.calls if name == "reader"]
    assert read == [None]
    assert run("tail", "orders", "-n", "2", "--start", "earliest").stdout == "one\n" * 2
    assert run("tail", "orders", "--key", "k", "--no-skip-duplicates").exit_code == 2


def test_tail_reads_without_taking(client, run):
    client.messages = make_messages([b"one", b"two", b"three"])
    result = run("tail", "orders", "--start", "10", "-p", "1", "--no-follow", "-n", "2", "--json")
    assert result.exit_code == 0
    assert [json.loads(line)["body"] for line in result.stdout.splitlines()] == ["one", "two"]
    options = {"partition": 1, "start": 10, "cursor": None, "follow": False}
    options |= {"skip_duplicates": True, "reconnect": False}
    assert client.calls == [("reader", ("orders",), options)]
    assert client.acked == client.committed == []


def test_tail_that_does_not_follow_starts_at_the_first_message(client, run):
    assert run("tail", "orders", "--no-follow").exit_code == 0
    [(_, _, options)] = client.calls
    assert options["start"] == "earliest"


def test_tail_goes_on_where_its_cursor_is(client, run):
    """What was printed is committed, and what was not, because enough was, is not."""
    client.messages = make_messages([b"one", b"two", b"three"])
    arguments = ("tail", "orders", "-p", "0", "--no-follow", "--cursor", "audit")
    assert run(*arguments, "--start", "2025-12-01T08:00Z").stdout == "one\ntwo\nthree\n"
    assert client.committed == [3]
    assert run(*arguments, "-n", "2").stdout == "one\ntwo\n"
    assert client.committed == [3, 2]
    options = client.calls[1][2]
    assert options["cursor"] == "audit"
    assert options["start"] == datetime(2025, 12, 1, 8, tzinfo=UTC)
    assert run("tail", "orders", "--start", "yesterday").exit_code == 1


def test_a_message_is_sent_with_all_that_was_asked_for(client, run):
    result = run(
        *("send", "orders", "x", "--at", "2030-12-24T17:00Z", "--ttl", "1m", "--priority", "3"), *("--dedup-id", "one")
    )
    assert client.calls[0][2] == {
        "bodies": [b"x"],
        "deliver_at": datetime(2030, 12, 24, 17, tzinfo=UTC),
        "ttl": 60.0,
        "priority": 3,
        "dedup_id": ["one"],
    }
    assert result.stderr.splitlines() == [
        "sent 1 message to orders; 1 of them had been sent before",
        "to cancel before delivery: raftq queue cancel orders 0/0",
    ]
    assert run("send", "orders", "x", "--delay", "5s", "--json").stderr == ""
    assert client.calls[1][2] == {"body": b"x", "headers": None, "key": None, "delay": 5.0}
    assert run("send", "orders", "x", "--at", "soon").exit_code == 1


def test_each_line_gets_the_dedup_id_with_its_number(client, run, monkeypatch):
    """In however many portions they are read: whoever repeats the command sends the same ids."""
    monkeypatch.setattr("raftq.cli.messages.send_input.READ_BYTES", 4)
    run("send", "orders", "--dedup-id", "import", input=b"a\nb\nc\n")
    ids = [each for _, _, options in client.calls for each in options["dedup_id"]]
    assert [each.rpartition("/")[0] for each in ids] == ["import/1", "import/2", "import/3"]
