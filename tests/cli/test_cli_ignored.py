"""No command ignores piped input or an argument without a warning."""

import json
import os
import sys
from types import SimpleNamespace

import pytest
import typer.main

from raftq.cli.framework import declaration
from raftq.cli.main import app


def warnings(result):
    lines = result.stderr.splitlines()
    return [line.removeprefix("warning: ") for line in lines if line.startswith("warning: ")]


def test_rules_name_existing_options():
    top = typer.main.get_command(app)
    for name, rules in declaration.RULES.items():
        command = top
        for word in name.split():
            command = command.commands[word]
        named = {flag for rule in rules for flag in " ".join(rule).split()}
        assert named <= declaration.flags(command).keys(), name


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("send q a --ttl 1h --ttl 2h", "--ttl is given 2 times; only the last is used"),
        ("receive q --ack --no-ack", "--ack is given 2 times; only the last is used"),
        ("send q a --raw", "--raw is ignored with BODIES"),
        ("send q --file - --raw", "--raw is ignored with --file but no --lines"),
        ("send q --file - --raw --lines", None),
        ("send q a -H n=1 -H m=2 --skip-empty --skip-empty", None),
        ("log inspect absent --limit 3", "--limit is ignored without --entries"),
        ("log inspect absent --limit 3 --entries", None),
        ("queue subscribe q default --start latest", "default exists already, so --start and"),
        ("queue subscribe q new --start latest", None),
        ("tail q --no-follow --cursor audit --start earliest", "--start is ignored in partitions"),
        ("tail q --no-follow --cursor new --start earliest", None),
    ],
)
def test_an_unused_option_is_named(client, run, line, expected):
    found = warnings(run(*line.split()))
    assert [text[: len(expected or "")] for text in found] == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("send q a -k 1 --key 2", "--key is given 2 times"),
        ("send q --file - --file -", "--file is given 2 times"),
        ("send q a -H m=1 -H n=1 -H n=2", "--header n is given 2 times"),
        ("queue update q --label a=1 --label a=2", "--label a is given 2 times"),
        ("dead redrive q -s billing -s default", "--subscription is given 2 times"),
        ("job cancel --queue q --task a --task b", "--task is given 2 times"),
        ("audit absent --complete", "--complete needs --ledger"),
    ],
)
def test_a_command_that_would_do_part_of_its_work_is_refused(run, line, expected):
    result = run(*line.split(), env={"RAFTQ_URL": "raftq://127.0.0.1:1"})
    assert result.exit_code == 2
    assert expected in result.stderr


def test_a_variable_is_not_an_argument(run, tmp_path):
    arguments = ("queue", "history", "q", "--offset", 0, "--data", tmp_path)
    url = "raftq://unused.invalid:1"
    assert warnings(run(*arguments, env={"RAFTQ_URL": url})) == []
    assert warnings(run(*arguments, "--url", url)) == ["--url is ignored with --data"]


@pytest.mark.parametrize(
    ("line", "is_ignored"),
    [
        ("send q a", True),
        ("send q -", True),
        (f"send q --file {os.devnull}", True),
        ("queue delete q", True),
        ("dead redrive q", True),
        ("send q", False),
        ("send q --file -", False),
    ],
)
def test_unread_standard_input_is_named(client, run, line, is_ignored):
    result = run(*line.split(), input="piped\n")
    assert result.exit_code == 0
    assert [text[:25] for text in warnings(result)] == ["standard input is ignored"] * is_ignored
    assert warnings(run(*line.split())) == []


def test_a_warning_is_json_with_json(client, run):
    result = run("queue", "purge", "q", "--json", input="piped\n")
    assert json.loads(result.stderr) == {"warning": "standard input is ignored: `raftq queue purge` does not read it"}


def test_a_pipe_is_inspected_without_waiting_or_consuming(client, monkeypatch, capsys):
    def warns():
        app(["queue", "purge", "q"], standalone_mode=False)
        return "standard input is ignored" in capsys.readouterr().err

    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as pipe, os.fdopen(writer, "wb", buffering=0) as other_end:
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=pipe))
        assert not warns()
        other_end.write(b"next\n")
        assert warns()
        assert pipe.readline() == b"next\n"
