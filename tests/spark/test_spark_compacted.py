"""What was let go of: never taken for what it was, never passed over in silence, and proved.

One log on three replicas: n1 has packed what is settled, n2 has also dropped what was released, n3 has
let go of nothing. Entries 1 to 24 are released by the command in entry 45.
"""

import json
import shutil
from dataclasses import replace
from functools import partial

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_audits import audited, figures, scanned
from spark_compacted import BODIES, PRODUCER, Leader, Replica, build, released_leader
from spark_replicas import QUEUE, read, rows, write_replica
from typer.testing import CliRunner
from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.cli.main import app
from raftq.errors import Corrupted
from raftq.past.verify import read_directory
from raftq.spark.audits import compaction_history as histories
from raftq.spark.audits.compaction_history import read_history, released
from raftq.spark.audits.machine_audit import machine
from raftq.spark.logs import machine_replay
from raftq.spark.logs.read_plan import plan
from raftq.spark.run import audit_with
from raftq.spark.table_schemas import signed

RELEASED = 24
"""The last entry before the first message that is needed."""

COUNT = len(BODIES)


@pytest.fixture(scope="module")
def leader():
    return released_leader()


@pytest.fixture(scope="module")
def cluster(leader, tmp_path_factory):
    assert leader.machine.released[0] == RELEASED
    root = tmp_path_factory.mktemp("let-go")
    Replica(root / "n1", leader).pack().end()
    Replica(root / "n2", leader).pack().release().end()
    Replica(root / "n3", leader).end()
    return root


@pytest.fixture
def copy(cluster, tmp_path):
    return shutil.copytree(cluster, tmp_path / "cluster")


def snapshots(root, node):
    return sorted((root / node / "group-1").glob("snapshot-*"))


# --- Tables ----------------------------------------------------------------------------------------


def test_entries_are_what_they_were_but_for_their_bodies(cluster, leader):
    columns = ["node", "index", "chain", "chain_ok", "commands", "bodies_released"]
    found = rows(cluster, "entries", columns)
    for node, first in (("n1", 1), ("n2", RELEASED + 1), ("n3", 1)):
        mine = [row[1:] for row in found if row[0] == node]
        assert [row[:2] for row in mine] == [(entry.index, entry.chain) for entry in leader.entries[first - 1 :]]
        assert all(row[2] for row in mine)
    gone = {node: sum(row[-1] for row in found if row[0] == node) for node in ("n1", "n2", "n3")}
    assert (gone["n1"], gone["n3"]) == (22, 0)
    assert 0 < gone["n2"] < gone["n1"]


def test_a_batch_without_its_body_says_what_its_stamp_says(cluster):
    columns = ["node", "index", "queue", "partition", "base_offset", "count", "error"]
    known = rows(cluster, "batches", columns)
    places = {node: [row[1:] for row in known if row[0] == node] for node in ("n1", "n3")}
    assert places["n1"] == places["n3"]
    columns = ["node", "body_released", "checksum_ok", "producer", "sequence", "digest", "run_count"]
    found = [row for row in rows(cluster, "batches", columns) if row[0] == "n1"]
    assert sum(row[1] for row in found) == 22
    for _, is_gone, *values in found:
        if is_gone:
            assert values == [None] * 5
        else:
            assert values[:2] == [True, PRODUCER]
            assert None not in values


def test_messages_are_those_that_have_a_body(cluster, leader):
    found = rows(cluster, "messages", ["node", "partition", "offset", "body"], replicas="all")
    batches = rows(cluster, "batches", ["node", "partition", "base_offset", "body_released"])
    assert found == [
        (node, partition, base + number, body)
        for node, partition, base, is_gone in batches
        if not is_gone
        for number, body in enumerate(BODIES)
    ]
    assert {row[2] for row in found if row[:2] == ("n3", 0)} == set(range(28 * COUNT))


def test_reading_once_takes_compacted_messages_from_another_replica(cluster):
    columns = ["partition", "offset", "body"]
    once = rows(cluster, "messages", columns, replicas="one")
    assert once == rows(cluster / "n3", "messages", columns)


def test_a_digest_is_never_taken_for_a_batch(cluster, monkeypatch):
    """Whatever it looks like: nobody reads it."""
    original = batch.read_header
    lengths = []

    def read_header(data):
        lengths.append(len(data))
        return original(data)

    monkeypatch.setattr(batch, "read_header", read_header)
    read(cluster, "batches")
    read(cluster, "messages")
    read(cluster, "entries")
    assert min(lengths) > 100, "a digest of 16 bytes was read as a batch"


def test_replicas_say_where_their_history_begins(cluster, leader):
    found = rows(cluster, "replicas", ["first_index", "base_index", "base_chain", "problems"])
    nothing = (1, 0, bytes(16), [])
    assert found == [nothing, (RELEASED + 1, RELEASED, leader.chain_at(RELEASED), []), nothing]
    times = rows(cluster, "replicas", ["base_log_time"])
    assert [time is None for time in times] == [True, False, True]


# --- Machines --------------------------------------------------------------------------------------


def test_machines_begin_with_a_snapshot_behind_what_is_gone(cluster):
    answer = machine(plan([cluster]), entries_max=1_000, every=5)
    assert all(finding.is_note for finding in answer.findings)
    assert [(finding.node, finding.detail[:45]) for finding in answer.findings] == [
        (node, "can be replayed from its snapshot at entry 47") for node in ("n1", "n2")
    ]
    # n3 comes to 47 from the beginning, where the others have their snapshot; then 50 and 53.
    assert (answer.checked, answer.compared) == (53 + 6 + 6, 3)
    answer = machine(plan([cluster]), entries_max=4, every=100)
    assert (answer.checked, answer.compared) == (3 * 4, 2)


def test_a_snapshot_that_is_not_what_the_log_leads_to_is_found(leader, tmp_path, monkeypatch):
    """Seeded by one of another state; what led to it is gone, but another replica has it."""
    Replica(tmp_path / "n1", leader).end()
    wrong = [*leader.snapshots[:47], leader.snapshots[46], *leader.snapshots[48:]]
    monkeypatch.setattr(leader, "snapshots", wrong)
    Replica(tmp_path / "n2", leader).pack().end()
    answer = machine(plan([tmp_path]), entries_max=99, every=100)
    assert "the state machines differ at entry 47, or before" in " ".join(map(str, answer.findings))


def test_an_entry_without_its_bodies_is_never_replayed(cluster):
    directory = cluster / "n1" / "group-1"
    with pytest.raises(Corrupted, match="bodies of entry 3 were removed"):
        list(
            machine_replay.digests(directory, read_directory(directory).replica, start=0, common=0, stop=53, every=100)
        )


def test_without_a_snapshot_it_is_said_that_nothing_can_be_replayed(copy):
    for path in snapshots(copy, "n2"):
        path.unlink()
    found = [each for each in machine(plan([copy]), entries_max=99).findings if not each.is_note]
    assert [(finding.node, finding.group) for finding in found] == [("n2", 1)]
    assert "cannot be replayed: history begins at entry 25, and no valid snapshot" in str(found[0])
    for path in (*snapshots(copy, "n1"), *snapshots(copy, "n3")):
        path.unlink()
    history = read_history(plan([copy]))
    assert not [finding for finding in history.findings if not finding.is_note]
    shutil.rmtree(copy / "n3")
    findings, *_ = released(read_history(plan([copy])))
    assert ["cannot be verified" in finding.detail for finding in findings[:2]] == [True, True]


# --- Was compaction allowed? -----------------------------------------------------------------------


def test_compacted_messages_were_settled_and_released(cluster):
    findings, messages, figures = released(read_history(plan([cluster])))
    assert all(finding.is_note for finding in findings)
    gone = {finding.node: finding.detail for finding in findings}
    assert gone["n1"] == f"the bodies of {22 * COUNT} messages were compacted"
    assert gone["n2"].startswith("history begins at entry 25: earlier entries, written up to ")
    assert "n3" not in gone
    assert figures == {"replicas": 2, "entries_released": RELEASED}
    assert messages > 22 * COUNT


def test_a_body_that_is_gone_while_its_message_is_needed_is_found(leader, tmp_path):
    """Seeded by a replica that judges wrongly."""
    Replica(tmp_path / "n1", leader).pack(lambda _, __, start, stop, ___: [(start, stop)]).end()
    findings, *_ = released(read_history(plan([tmp_path])))
    (finding,) = [finding for finding in findings if not finding.is_note]
    assert (finding.node, finding.queue, finding.partition) == ("n1", QUEUE, 1)
    assert finding.offset == leader.machine.describe(QUEUE, 1).needed_from
    assert "are gone, and were not settled" in finding.detail


def test_compacted_bodies_are_read_in_portions(leader, tmp_path, monkeypatch):
    Replica(tmp_path / "n1", leader).pack(lambda _, __, start, stop, ___: [(start, stop)]).end()
    (one,) = plan([tmp_path])
    whole = read_history([one])
    chunks = [c._replace(only=range(at, at + 1)) for c in one.chunks() for at in c.indexes]
    monkeypatch.setattr(type(one), "chunks", lambda _: chunks)
    monkeypatch.setattr("raftq.spark.logs.read_plan.PORTION_ENTRIES", 1)
    assert whole.groups[0].findings
    assert read_history([one]) == whole


def test_entries_that_are_gone_without_a_command_are_found(tmp_path):
    """Seeded by a replica that drops what no command has released."""
    leader = build()
    Replica(tmp_path / "n1", leader).release(20, leader.chain_at(20)).end()
    findings, *_ = released(read_history(plan([tmp_path])))
    assert [str(finding) for finding in findings if not finding.is_note] == [
        "node n1, group 1: has truncated entries up to 20, but that was authorized only up to 0"
    ]


def test_nothing_is_replayed_where_nothing_is_gone(cluster, monkeypatch):
    monkeypatch.setattr("raftq.spark.audits.compaction_history.states", None)
    assert read_history(plan([cluster / "n3"])) == ((), (), 0)


# --- Audits ----------------------------------------------------------------------------------------


def ledger_rows(leader):
    """What the producer was told of each batch."""
    told = []
    for entry in leader.entries:
        for bound in leader.published(entry):
            told.append(
                {
                    "queue": QUEUE,
                    "partition": bound.partition,
                    "base_offset": bound.offset,
                    "count": COUNT,
                    "group": 1,
                    "index": entry.index,
                    "chain": entry.chain.hex(),
                    "digest": signed(xxh3_64_intdigest(b"".join(BODIES))),
                    "producer": PRODUCER,
                    "epoch": 0,
                    "sequence": bound.offset,
                }
            )
    return told


def write_ledger(path, told):
    head = {"format": "raftq-ledger", "version": 1, "cluster": ""}
    path.write_text("".join(json.dumps(row) + "\n" for row in [head, *told]))
    return path


def auditor(root, tmp_path, told):
    return partial(audited, root, ledger=write_ledger(tmp_path / "ledger", told), is_complete=True)


def told(answer):
    """Violations and notes, as texts."""
    found = sorted(
        (row.is_note, row.node or "", row.partition or 0, row.offset or 0, row.detail)
        for row in answer.findings
        if not row.detail.startswith("checked only")
    )
    return tuple([row[1:] for row in found if row[0] is wanted] for wanted in (False, True))


def test_the_verdict_counts_unchecked_rows_and_needs_a_checked_one(copy, leader, tmp_path):
    shutil.rmtree(copy / "n3")
    shutil.rmtree(copy / "n1")
    good = ledger_rows(leader)
    below = [row for row in good if row["index"] <= RELEASED]
    stated = f"{len(below)} rows of the ledger ({COUNT * len(below)} messages) could not be checked"
    for recorded, verdict, status in (good, "passed", 0), (below, "incomplete", 1):
        ledger = write_ledger(tmp_path / "ledger", recorded)
        command = ["audit", str(copy), "--ledger", str(ledger), "--only", "acknowledged", "--allow-partial"]
        text = CliRunner().invoke(app, [*command, "--html", str(tmp_path / "page")])
        last_line = text.stdout.splitlines()[-1]
        assert (text.exit_code, last_line.startswith(verdict), last_line.endswith(stated)) == (status, True, True)
        page = (tmp_path / "page").read_text("utf-8")
        assert f"raftq audit: {verdict}" in page
        assert stated in page
        report = json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)
        assert (report["verdict"], report["is_whole"]) == (verdict, False)
        assert report["unchecked"] == {"rows": len(below), "messages": COUNT * len(below)}


def test_each_outcome_of_what_is_gone(copy, leader, tmp_path):
    """n3 is lost. A row for each way in which a message can be gone, rightly or not."""
    shutil.rmtree(copy / "n3")
    shutil.rmtree(copy / "n1")
    good = ledger_rows(leader)
    below = [row for row in good if row["index"] <= RELEASED]
    packed = [row for row in good if row["index"] == RELEASED + 2]
    assert [row["partition"] for row in packed] == [0], "settled, and not yet released"
    never = below[0] | {"base_offset": 500}
    no_digest = packed[0] | {"chain": "00" * 16}
    audit = auditor(copy, tmp_path, [*good, never, no_digest])
    answer = audit("acknowledged")
    violations, notes = told(answer)
    twice = (no_digest["partition"], no_digest["base_offset"])
    # It is not there, and its offset was told to somebody else.
    assert [(partition, offset) for _, partition, offset, _ in violations] == sorted(
        [(never["partition"], 500), twice, twice]
    )
    assert [note[3].partition(":")[0] for note in notes] == [
        f"{COUNT * len(below)} acknowledged messages are unchecked"
    ]
    checked, found = figures(answer)
    assert checked == (48 + 2 - len(below)) * COUNT
    assert found["missing"] == 2 * COUNT
    bodies = rows(copy, "batches", ["body_released"])
    assert found["present"] == COUNT * bodies.count(False)
    assert found["released"] == COUNT * bodies.count(True)
    assert found["unchecked"] == COUNT * len(below)
    # Without proof that the truncation was allowed, nothing is excused.
    for path in snapshots(copy, "n2"):
        path.unlink()
    _, found = figures(audit("acknowledged"))
    assert found["missing"] == COUNT * (len(below) + 2)


def test_a_message_that_a_held_entry_does_not_hold_is_not_released(cluster, leader, tmp_path):
    """n3 holds the entry, so it shows that the message was never in it."""
    row = next(row for row in ledger_rows(leader) if row["index"] == 4)
    wrong = row | {"index": 3}
    audit = auditor(cluster, tmp_path, [wrong])
    violations, _ = told(audit("acknowledged", is_complete=False))
    assert ["0 are there" in detail for *_, detail in violations] == [True]


def test_offsets_begin_where_the_release_ends(cluster, monkeypatch):
    bounds = read_history(plan([cluster])).bounds

    def violations(shift, **changes):
        moved = [each._replace(released=each.released + shift, **changes) for each in bounds]
        monkeypatch.setattr(histories, "_bounds", lambda *_: moved)
        return told(audited(cluster, "offsets"))[0]

    assert [each[:2] for each in violations(-6)] == [("n2", 0), ("n2", 1)]
    assert "are missing" in violations(-6)[0][-1]
    assert len(violations(-6, released_index=99)) == len(violations(6)) == 2
    assert violations(6, released_index=99) == []


def test_a_log_that_begins_behind_another_history_is_found(cluster):
    logs = scanned(cluster)
    one = logs.planned[1]
    base = one.replica.base._replace(chain=bytes(16))
    logs.planned[1] = one._replace(replica=replace(one.replica, base=base))
    violations, _ = told(audited(cluster, "replicas", logs=logs))
    assert violations == [("n2", 0, 0, "starts after entry 24 with a different chain value than n1, n3 has there")]


def test_compacted_messages_in_no_ledger_are_a_note_and_no_violation(copy, leader, tmp_path):
    shutil.rmtree(copy / "n3")
    some = [row for row in ledger_rows(leader) if row["index"] not in {3, 5}]
    audit = auditor(copy, tmp_path, some)
    violations, notes = told(audit("acknowledged"))
    assert violations == []
    (note,) = notes
    assert note[:3] == ("", 0, 0)
    assert note[3].startswith(f"{2 * COUNT} compacted messages are in no row")


def test_the_verdict_says_how_far_history_goes(cluster, leader, tmp_path):
    ledger = write_ledger(tmp_path / "ledger", ledger_rows(leader))
    report = audit_with(None, [str(cluster)], ledger=ledger, ledger_is_complete=True, allow_partial=True)
    assert report.verdict == "passed", [str(f) for a in report.audits for f in a.findings]
    assert not report.is_whole
    found = json.loads(json.dumps(report.to_map()))
    assert [(each["node"], each["first_index"]) for each in found["history"]] == [("n1", 1), ("n2", 25)]
    notes = {each["name"]: each["notes"] for each in found["audits"]}
    assert notes == {
        "integrity": 0,
        "offsets": 1,
        "replicas": 0,
        "acknowledged": 1,
        "duplicates": 1,
        "order": 1,
        "released": 2,
        "moves": 0,
        "machine": 2,
        "deliveries": 0,
        "settled": 0,
        "transactions": 0,
        "balance": 0,
        "rules": 0,
    }
    counted = {each.name: each.figures for each in report.audits}
    assert counted["integrity"]["bodies_released"] > 22
    assert counted["duplicates"]["without_body"] > 22 * COUNT
    assert counted["acknowledged"]["present"] == 48 * COUNT, "n3 still has everything"
    (note,) = report.audits[4].findings
    assert note.detail.startswith("checked only in the retained history: history begins at entry 25 on n2; ")


def test_an_uncommitted_tail_says_nothing_about_truncated_entries(copy, leader, tmp_path):
    for node in "n1", "n3":
        shutil.rmtree(copy / node)
    deposed = Leader()
    deposed.noop()
    write_replica(copy / "n1", deposed.entries, commit=deposed.entries[1])
    assert told(auditor(copy, tmp_path, ledger_rows(leader))("acknowledged"))[0] == []
