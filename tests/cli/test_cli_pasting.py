"""Printed commands, pasted into real shells."""

import subprocess

import pytest

from raftq.base.text.display import escape
from raftq.base.text.shell_commands import queue_command, quoted, raftq_command, with_options

WORDS = [
    *("default:0:1:$(touch x)", "`touch x`", "a'; touch x; '", "a\ntouch x", "a\\", "a\\' ; touch x"),
    *("", "a  b", "a -- b", "*", "~", "!!", "é\x1b[2J\r", "\u202e", "a\tb'\ntouch x #"),
]


def paste(shell, command, directory):
    """Return the arguments that raftq would get."""
    script = f"raftq() {{ printf '%s\\0' \"$@\"; }}\n{command}"
    done = subprocess.run([shell, "-c", script], cwd=directory, capture_output=True, check=True)
    assert not list(directory.iterdir())
    return done.stdout.decode().split("\0")[:-1]


def test_a_name_arrives_as_it_is(tmp_path):
    command = raftq_command("job show", *WORDS)
    assert paste("bash", command, tmp_path) == ["job", "show", *WORDS]
    # An older shell does not resolve the escapes, and runs nothing either.
    assert len(paste("sh", command, tmp_path)) == len(WORDS) + 2


def test_printing_does_not_change_a_command():
    command = raftq_command("job show", *WORDS)
    assert " ".join(escape(command).split()) == command
    assert "`" not in command


@pytest.mark.parametrize("name", ["pay\0ment", "pay\ud800"])
def test_a_name_that_no_argument_can_hold_does_not_become_another(name, tmp_path):
    assert paste("bash", f"raftq {quoted(name)}", tmp_path) == [ascii(name)[1:-1]]


def test_options_stay_before_a_name_with_a_dash(tmp_path):
    command = with_options(queue_command("update", "--force", "--label", "a -- b"), ["--url", "u"])
    expected = ["queue", "update", "--label", "a -- b", "--url", "u", "--", "--force"]
    assert paste("bash", command, tmp_path) == expected
