"""Values and files as people type and save them give the right result, or name the cause."""

import io
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cli_fakes import make_messages

from raftq.base.limits import MAX_MESSAGE_BYTES
from raftq.base.text.parsing import parse_duration, parse_path, parse_size, parse_timestamp
from raftq.cli.framework.output import print_body
from raftq.cli.framework.shared_options import read_start
from raftq.cli.servers.node_settings import load_settings
from raftq.client.options import read_queue_options
from raftq.errors import InvalidArgument

NODE = 'name = "n1"\ndata = "d"\n{above}\n[cluster]\nn1 = "127.0.0.1:7500"\n{below}\n'


def bodies(client):
    return [body for _, _, options in client.calls for body in options.get("bodies", ())]


def settings(folder, above="", below="", encoding="utf-8"):
    path = folder / "node.toml"
    path.write_text(NODE.format(above=above, below=below), encoding, newline="\r\n")
    return load_settings(path, {})


def test_durations():
    expected = {"30": 30, "1e3": 1000, " 30S ": 30, "5m": 300, "1h 30min": 5400, "100ms": 0.1}
    expected |= {"1.5 days": 129_600, timedelta(weeks=1): 604_800}
    assert {value: parse_duration(value, "x") for value in expected} == expected


def test_sizes():
    expected = {"17": 17, "10MB": 10**7, "1GiB": 2**30, "1.5 kib": 1536, "2Mi": 2**21, "0.1B": 1}
    assert {value: parse_size(value, "x") for value in expected} == expected


@pytest.mark.parametrize("parse", [parse_duration, parse_size])
def test_other_quantities_are_refused(parse):
    for value in ("", "s", "-5s", "-1MB", "1h30", "5 parsecs", "1.2.3kB", "1.2.3s", "9" * 999, None):
        with pytest.raises(InvalidArgument, match="x is a number of"):
            parse(value, "x")
    for value in ("6M", "1,500"):
        with pytest.raises(InvalidArgument, match="ambiguous"):
            parse(value, "x")


def test_timestamps():
    for text in ("2030-12-24t18:00z", "2030-12-24 18:00 UTC", "2030-12-24T19:00+01", "1924365600"):
        assert parse_timestamp(text) == datetime(2030, 12, 24, 18, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["47841", "47841.5", "-60", "20301224", "1800", "203012241800", "1924365600000", "1/2/2030"]
)
def test_an_ambiguous_timestamp_sends_nothing(client, run, text):
    result = run("send", "orders", "a", "--at", text)
    assert (result.exit_code, client.calls) == (1, [])
    assert "ambiguous" in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "send q a --delay 5",
        "send q a --ttl 60000",
        "queue create q --message-ttl 7",
        "queue create q --delay 0.5",
        "queue update q --audit-retention 30",
        "queue update q --dedup-window 1e3",
        "federation create q --message-ttl 7",
        "queue create q --expires-after 7",
        "queue update q --expires-after 7",
        "queue subscribe q s --expires-after 7",
        "dev --erase-within 30",
        "node --erase-within 30",
    ],
)
def test_a_duration_that_deletes_or_delivers_needs_a_unit(client, run, line):
    result = run(*line.split())
    assert (result.exit_code, client.calls) == (2, [])
    assert "needs a unit" in " ".join(result.stderr.replace("│", "").split())


def test_zero_and_a_flag_that_names_its_unit_need_none(client, run):
    run("queue", "update", "q", "--yes", "--message-ttl", "0", "--retain-seconds", "60")
    assert client.calls[0][2] == {"message_ttl": 0, "retain_seconds": 60}


def test_a_settings_file_gives_the_unit_of_erase_within(tmp_path):
    assert settings(tmp_path, 'erase-within = "30d"').erase_within == "30d"
    with pytest.raises(InvalidArgument, match="erase_within 30 needs a unit"):
        settings(tmp_path, "erase-within = 30")


@pytest.mark.parametrize(
    "command", ["tail q -p 0 --start", "queue subscribe q s --start", "queue delete-key q k --before"]
)
@pytest.mark.parametrize("number", ["1924365600", "1924365600000"])
def test_an_offset_that_could_be_a_time_is_refused(client, run, command, number):
    result = run(*command.split(), number)
    assert (bool(result.exit_code), client.calls) == (True, [])
    assert f"offset:{number}" in result.stderr


def test_a_large_start_says_what_it_is():
    assert read_start("999999999") == 999_999_999
    assert read_start("offset:1924365600") == 1_924_365_600
    assert read_start("1924365600.0") == datetime(2030, 12, 24, 18, tzinfo=UTC)


def test_queue_options(client, run):
    options = {"delay": timedelta(minutes=2), "max_bytes": "1kB", "overflow": "Drop-Oldest"}
    assert list(read_queue_options(options).values()) == [120, 1000, "drop_oldest"]
    run("queue", "create", "q", "--delay", "2m", "--max-bytes", "1kB", "--timeout", "1m")
    assert client.calls[0][2] == {"delay": 120, "max_bytes": 1000}
    assert client.servers.timeout == 60
    assert run("queue", "create", "q", "--delay", "soon").exit_code == 2


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_lines_in_any_encoding(client, run, monkeypatch, encoding, ending):
    monkeypatch.setattr("raftq.cli.messages.send_input.READ_BYTES", 1)
    text = ending.join(["\ufeffone", "", "twö", ""])
    assert run("send", "orders", "--skip-empty", input=text.encode(encoding)).exit_code == 0
    assert bodies(client) == [b"one", "twö".encode()]


@pytest.mark.parametrize("data", ["one\ntwo".encode("utf-16-le"), b"\xff\xfe\x00\xdc\r\nab"])
def test_doubtful_input_needs_raw(client, run, data):
    assert "UTF-16" in run("send", "orders", input=data).stderr
    assert bodies(client) == []
    run("send", "orders", "--raw", input=data)
    run("send", "orders", "--file", "-", input=data)
    assert bodies(client) == [*data.split(b"\n"), data]


@pytest.mark.parametrize("line", [b"\0\1\2\3", b"a\0\0\0", b"\0a", b"caf\xe9", b"\xff"])
def test_a_line_without_a_byte_order_mark_is_never_converted(client, run, line):
    assert run("send", "orders", input=line + b"\n").exit_code == 0
    assert bodies(client) == [line]


@pytest.mark.parametrize("options", [(), ("--file", "-")])
def test_oversized_input_is_refused(client, run, options):
    result = run("send", "orders", *options, input=b"x" * (MAX_MESSAGE_BYTES + 2))
    assert "MessageTooLarge" in result.stderr
    assert bodies(client) == []


def test_send_reads_what_receive_writes(client, run):
    messages = [(b"two\nlines", b"k", {"a": "b", "n": 1}), (b"\xff", b"\xfe", {"b": b"\xff"})]
    columns = list(map(list, zip(*messages, strict=True)))
    client.messages = make_messages(columns[0], keys=columns[1], headers=columns[2])
    written = run("receive", "orders", "--max", 2, "--json").stdout
    assert run("send", "orders", "--from-json", input=written + "\n").exit_code == 0
    sent = [options for name, _, options in client.calls if name == "submit"]
    assert [(each["body"], each["key"], each["headers"]) for each in sent] == messages


@pytest.mark.parametrize("line", ["text", "[]", "{}", '{"body": 1}', '{"body_base64": "!"}', '{"body": "\\ud800"}'])
def test_a_bad_json_line_is_named(client, run, line):
    result = run("send", "orders", "--from-json", input=f"\n{line}\n")
    assert result.exit_code == 1
    assert "line 2 is not a message" in result.stderr


@pytest.mark.parametrize(("is_terminal", "expected"), [(True, b"\\x1b[2J\t\\x9b\n"), (False, b"\x1b[2J\t\x9b\n")])
def test_control_codes_are_escaped_only_on_a_terminal(monkeypatch, is_terminal, expected):
    output = io.TextIOWrapper(io.BytesIO())
    output.isatty = lambda: is_terminal
    monkeypatch.setattr(sys, "stdout", output)
    print_body(b"\x1b[2J\t\x9b")
    assert output.buffer.getvalue() == expected


def test_a_terminal_gets_a_body_in_its_own_encoding(monkeypatch):
    output = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    output.isatty = lambda: True
    monkeypatch.setattr(sys, "stdout", output)
    print_body("é€".encode())
    assert output.buffer.getvalue() == b"\xe9\\u20ac\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_node_files(tmp_path, encoding):
    found = settings(tmp_path, 'log-level = "debug"\nlog_json = true', encoding=encoding)
    assert (found.name, found.log_level, found.log_json) == ("n1", "DEBUG", True)


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ({"below": 'admin_listen = "h:1"'}, r"move it above \[cluster\]"),
        ({"below": '[labels]\nadmin_listen = "h:1"'}, r"move it above \[labels\]"),
        ({"above": "groups = -1"}, "groups"),
        ({"above": "log-json = true\nlog_json = false"}, "twice"),
        ({"above": "# ä", "encoding": "latin-1"}, "line 3 .* UTF-8"),
    ],
)
def test_mistakes_in_node_files(tmp_path, written, message):
    with pytest.raises(InvalidArgument, match=message):
        settings(tmp_path, **written)


def test_tilde_is_home_unless_data_was_stored_under_that_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert load_settings(None, {"name": "n1", "data": "~/n1"}).data == str(tmp_path / "n1")
    Path("~/n1").mkdir(parents=True)
    assert parse_path("~/n1") == Path("~/n1")
