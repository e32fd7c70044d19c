"""Audits, log tables and exports take a batch and its singles as equal, and list each message once.

The batches here are so small that no node splits them. The tests do that, to choose which replica has what.
"""

import asyncio
import json
import shutil
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import TUNING, churn, rewrite_kept, violations
from support.server_moves import groups_of, move
from support.server_offline import audited, rows, save
from support.server_world import ServerCluster

from raftq.base.batch import Batch, encode
from raftq.past.verify import verify
from raftq.spark.run import audit_with

BODIES = [b"job %02d" % offset for offset in range(15)]
DEAD = [0, 3, 7, 14]
"""Three batches of five have dead letters at their start, in their middle and at their end."""
WHOLE = list(enumerate(BODIES))
SPLIT = [(offset, BODIES[offset]) for offset in DEAD]


async def fail_some_jobs(client):
    for name in "other", "jobs", "batched":
        await client.create_queue(name, audit_retention=0)
    await client.create_queue("events", retain="log")
    assert await groups_of(client, "jobs") == await groups_of(client, "batched") == [2]
    for start in range(0, len(BODIES), 5):
        await client.send_many("batched", BODIES[start : start + 5])
    for _ in BODIES:
        [message] = await client.receive("batched", max_messages=1, wait=5)
        await (client.nack([message], reject=True) if message.offset in DEAD else message.ack())
    await churn(client, [b"event"] * 25)


async def move_and_keep_the_originals(client):
    await client.update_queue("batched", audit_retention=3_600)
    await asyncio.sleep(1)
    await move(client, "batched", group=1)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The nodes' files when group 2 has kept the batches, and after they have moved to group 1."""
    kept = tmp_path_factory.mktemp("kept")
    moved = tmp_path_factory.mktemp("moved")
    with ServerCluster(groups=2, tuning=TUNING) as world:
        world.carry_out(fail_some_jobs, ledger=kept / "ledger")
        save(world, kept)
        world.carry_out(move_and_keep_the_originals)
        world.run(1)
        save(world, moved)
    shutil.copy(kept / "ledger", moved / "ledger")
    return SimpleNamespace(kept=kept, moved=moved)


def split(directory, offsets=DEAD, *, altered=None, keeps_batches=False):
    """Replace the three batches by their singles at `offsets`."""
    replaced = []

    def change(batches):
        if batches[0].count == 1:
            return [batches]
        replaced.extend(batches)
        singles = [single for batch in batches for single in singles_of(batch, offsets, altered)]
        return [singles, batches] if keeps_batches else [singles]

    rewrite_kept(directory, change)
    assert len(replaced) == 3


def singles_of(batch, offsets, altered):
    messages = Batch(bytes(batch.data))
    for position in range(batch.count):
        offset = batch.base_offset + position
        if offset not in offsets:
            continue
        data = messages.single(position)
        if offset == altered:
            data = encode([b"job 99"], queue=messages.header.queue, partition=0)
        yield batch.single(offset, data)


def listed(root):
    return rows(root, "messages", ["offset", "body"], queue="batched", view="physical")


def audit_of_batches(root):
    """The violations, and the figures of `acknowledged` for the three batches."""
    lines = (root / "ledger").read_text().splitlines(keepends=True)
    own = [line for line in lines if json.loads(line).get("count") != 1]
    (root / "batches").write_text("".join(own))
    report = audit_with(None, root, ledger=root / "batches", machine_entries_max=0)
    [figures] = [audit.figures for audit in report.audits if audit.name == "acknowledged"]
    return violations(report), figures


@pytest.mark.parametrize("nodes", ["n1", "n3", "n*"])
def test_each_message_counts_once_whichever_replicas_have_split(saved, tmp_path, nodes):
    root = shutil.copytree(saved.kept, tmp_path / "data")
    for directory in root.glob(f"{nodes}/group-2"):
        split(directory)
    expected = SPLIT if nodes == "n*" else WHOLE
    assert listed(root) == expected
    found, figures = audit_of_batches(root)
    assert found == []
    assert figures["present"] == len(expected)
    assert figures["unchecked"] == len(BODIES) - len(expected)


def test_a_batch_beside_its_singles_is_listed_once(saved, tmp_path):
    root = shutil.copytree(saved.kept, tmp_path / "data")
    split(root / "n1/group-2", keeps_batches=True)
    assert rows(root, "messages", ["offset", "body"], queue="batched", node="n1") == WHOLE
    assert audited(root)[0] == []


@pytest.mark.parametrize("offset", [0, 7])
@pytest.mark.parametrize("task_rows", [1, 1_000])
def test_a_changed_single_differs_from_a_whole_batch(saved, tmp_path, monkeypatch, offset, task_rows):
    root = shutil.copytree(saved.kept, tmp_path / "data")
    split(root / "n2/group-2", altered=offset)
    monkeypatch.setattr("raftq.past.divided_jobs.TASK_ROWS", task_rows)
    [difference] = verify([root]).differences
    assert f"offset {offset}: 1 kept batches differ" in difference
    assert f"and ({root / 'n2/group-2'})" in difference


def test_a_live_message_that_splitting_has_left_out_is_missing(saved, tmp_path):
    root = shutil.copytree(saved.kept, tmp_path / "data")
    for directory in root.glob("n*/group-2"):
        split(directory, [0, 7, 14])
    found, figures = audit_of_batches(root)
    assert {finding.audit for finding in found} == {"integrity", "acknowledged"}
    assert any("offset 3 of queue" in finding.detail for finding in found)
    assert figures["missing"] == 5


def test_a_move_s_whole_copy_stands_for_the_singles_of_its_source(saved, tmp_path):
    root = shutil.copytree(saved.moved, tmp_path / "data")
    for directory in root.glob("n*/group-2"):
        split(directory)
    assert listed(root) == WHOLE
    found, figures = audit_of_batches(root)
    assert found == []
    assert figures["bodies_compared"] == len(BODIES)


@pytest.mark.parametrize("offset", [0, 7])
def test_a_changed_single_differs_from_a_move_s_whole_copy(saved, tmp_path, offset):
    root = shutil.copytree(saved.moved, tmp_path / "data")
    for directory in root.glob("n*/group-2"):
        split(directory, altered=offset)
    [finding], _ = audited(root)
    assert (finding.audit, finding.offset) == ("moves", offset)
