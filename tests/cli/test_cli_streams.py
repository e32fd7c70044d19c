"""Commands and clients in a process whose standard streams are closed, or are ASCII only."""

import os
import subprocess
import sys

import pytest

from raftq.embedded import Node


@pytest.fixture
def node(tmp_path):
    with Node("n1", data=tmp_path) as node:
        with node.client() as client:
            client.create_queue("q", labels={"team": "é"})
        yield node


@pytest.fixture
def broken_pipe():
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


def shell(node, arguments, *, unbuffered="", encoding="ascii", **streams):
    variables = {"RAFTQ_URL": node.url, "PYTHONIOENCODING": encoding, "PYTHONUNBUFFERED": unbuffered}
    command = ["sh", "-c", f'"$0" {arguments}', sys.executable]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams
    return subprocess.run(command, env=os.environ | variables, text=True, check=False, timeout=60, **streams)


def test_closed_streams_stop_no_send_and_lose_no_message(node):
    program = """-c 'import raftq; c = raftq.Client(); c.send("q", b"two"); c.close()'"""
    for arguments in "-m raftq send q one --json", program:
        assert shell(node, f"{arguments} <&- >&- 2>&-").returncode == 0
    for command in "receive q", "tail q --cursor c --start earliest --no-follow":
        refused = shell(node, f"-m raftq {command} >&-")
        assert (refused.returncode, "standard output is closed" in refused.stderr) == (2, True)
    assert sorted(shell(node, "-m raftq receive q --max 9").stdout.split()) == ["one", "two"]


def test_a_broken_pipe_ends_a_command_silently_but_stops_no_send(node, broken_pipe):
    sent = shell(node, "-m raftq send q --lines --json", input="x\n" * 3000, stdout=broken_pipe)
    assert (sent.returncode, sent.stderr) == (0, "")
    for command in "--version", "queue list", "receive q":
        ended = shell(node, f"-m raftq {command}", stdout=broken_pipe)
        assert (ended.returncode, ended.stderr) == (1, "")
    assert shell(node, "-m raftq receive q -n 3000 --wait 30").stdout == "x\n" * 3000


def test_a_broken_standard_error_changes_no_exit_status(node, broken_pipe):
    for command, status in ("send q x", 0), ("send", 2):
        assert shell(node, f"-m raftq {command}", stderr=broken_pipe).returncode == status


def test_a_message_that_was_written_in_part_is_not_acknowledged(node):
    with node.client() as client:
        client.send("q", b"x" * 500_000)
        assert shell(node, "-m raftq receive q | head -c 1", unbuffered="1").stdout == "x"
        assert len(client.receive("q", wait=30)) == 1


@pytest.mark.parametrize("reader", ["head -2", "(read a; read b; echo $a; echo $b; sleep 0.5)"])
def test_only_what_a_pipes_reader_takes_is_acknowledged(node, reader):
    with node.client() as client:
        client.send_many("q", [b"x"] * 50)
        assert shell(node, f"-m raftq receive q -n 50 | {reader}").stdout == "x\nx\n"
        assert [(each.offset, each.failures) for each in client.receive("q", max_messages=50)] == [
            (offset, 0) for offset in range(2, 50)
        ]


def test_messages_stay_in_flight_for_a_slow_reader(node):
    with node.client() as client:
        client.send_many("q", [b"x"] * 3)
        done = shell(node, "-m raftq receive q -n 3 --visibility-timeout 2 | (read a; sleep 3; cat)")
        assert (done.stdout, done.stderr, client.describe_queue("q").depth) == ("x\nx\n", "", 0)


def test_a_cursor_does_not_pass_what_a_pipes_reader_has_left(node):
    with node.client() as client:
        client.send_many("q", [b"%d" % number for number in range(9)])
    tail = "-m raftq tail q --cursor c --start earliest --no-follow"
    assert shell(node, f"{tail} | (read a; sleep 0.5)").stdout == ""
    assert shell(node, tail).stdout.endswith("".join(f"{number}\n" for number in range(1, 9)))


@pytest.mark.parametrize("encoding", ["ascii", "ascii:surrogateescape"])
def test_text_that_cannot_be_encoded_is_escaped(node, encoding):
    described = shell(node, "-m raftq queue describe q", encoding=encoding)
    assert (described.returncode, "\\xe9" in described.stdout) == (0, True)
