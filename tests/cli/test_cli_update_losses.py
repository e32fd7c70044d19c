"""`raftq queue update` asks before a change that can delete messages or is final."""

from uuid import uuid4

import pytest
import typer
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.cli.queues import queue
from raftq.embedded import Node

LOG = {"retain": "log", "retain_seconds": "7d"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("data")) as node, node.client(timeout=60) as node.admin:
        yield node


def queue_of(node, count=5, **options):
    name = uuid4().hex
    node.admin.create_queue(name, partitions=1, **options)
    for _ in range(count):
        node.admin.send(name, b"x" * 1000, key=b"k")
    return name


def update(node, name, flags, answer=None):
    return CliRunner().invoke(app, ["queue", "update", name, *flags.split(), "--url", node.url], input=answer)


@pytest.mark.parametrize(
    ("options", "flags", "says"),
    [
        (LOG, "--retain-seconds 0.001", "Of its 5 retained messages, 5 are older"),
        (LOG, "--retain-seconds 1d", "Of its 5 retained messages, 0 are older"),
        (LOG, "--retain-bytes 1KiB", "The oldest of its 5 retained messages"),
        (LOG | {"index_keys": True}, "--keep-last 1", "all but the newest 1 of each key"),
        ({}, "--partitions 2", "from 1 to 2 is final"),
        ({}, "--message-ttl 1m", "up to 5 waiting messages"),
        ({}, "--max-messages 2 --overflow drop_oldest", "The oldest of its 5 waiting messages"),
        ({}, "--expires-after 1d", "deleted with its 5 stored messages"),
        ({}, "--audit-retention 0", "up to 5 published messages"),
    ],
)
def test_a_script_must_confirm_a_loss(node, options, flags, says):
    name = queue_of(node, **options)
    before = node.admin.get_queue(name).config
    refused = update(node, name, flags, "y\n")
    assert refused.exit_code != 0
    assert says in " ".join(refused.stderr.split())
    assert "--yes" in refused.stderr
    assert node.admin.get_queue(name).config == before
    assert update(node, name, f"{flags} --yes").exit_code == 0
    assert node.admin.get_queue(name).config != before


@pytest.mark.parametrize(
    ("count", "options", "flags"),
    [
        (5, LOG, "--retain-seconds 30d"),
        (0, LOG, "--retain-seconds 1m"),
        (0, {}, "--message-ttl 1m"),
        (5, {"message_ttl": "1h"}, "--message-ttl 0"),
        (5, {}, "--max-messages 2"),
        (5, {}, "--partitions 1 --visibility-timeout 2m --label a=b"),
    ],
)
def test_a_harmless_change_needs_no_answer(node, count, options, flags):
    assert update(node, queue_of(node, count, **options), flags).exit_code == 0


def test_a_terminal_is_asked(node, monkeypatch):
    monkeypatch.setattr(queue, "can_ask", lambda: True)
    name = queue_of(node)
    for flags, answer, partitions in (("", "n\n", 1), ("", "\n", 1), ("--json", "y\n", 1), ("", "y\n", 2)):
        assert "is final" in update(node, name, f"--partitions 2 {flags}", answer).stderr
        assert node.admin.get_queue(name).partitions == partitions


def test_an_answer_is_not_for_a_recreated_queue(node, monkeypatch):
    def recreate(*_, **__):
        node.admin.delete_queue(name, force=True)
        return node.admin.create_queue(name, partitions=1)

    monkeypatch.setattr(queue, "can_ask", lambda: True)
    monkeypatch.setattr(typer, "confirm", recreate)
    name = queue_of(node)
    assert "created again" in update(node, name, "--partitions 2").stderr
    assert node.admin.get_queue(name).partitions == 1


@pytest.mark.parametrize(
    ("count", "arriving", "is_saved"),
    [(0, 1, False), (2, 3, False), (2, 2, True)],
    ids=["a loss is added", "over twice as many", "twice as many"],
)
def test_an_answer_covers_about_what_was_asked(node, monkeypatch, count, arriving, is_saved):
    monkeypatch.setattr(queue, "can_ask", lambda: True)
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: node.admin.send_many(name, [b"x"] * arriving))
    name = queue_of(node, count)
    refusal = update(node, name, "--partitions 2 --message-ttl 1m").stderr
    assert ("nothing was changed" not in refusal, node.admin.get_queue(name).partitions == 2) == (is_saved, is_saved)
