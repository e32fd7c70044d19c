"""Each audit finds the violation that was made for it, and nothing in a log that is right.

The logs are real: written by the storage, then rewritten or damaged. Each test runs with the log as
one interval, and with a boundary after every entry and every third offset.
"""

from functools import partial

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_audits import audited, figures
from spark_replicas import (
    PRODUCER,
    QUEUE,
    Author,
    build_author,
    flip,
    ledger_rows,
    segments,
    write_cluster,
    write_ledger,
    write_replica,
)
from xxhash import xxh3_64_intdigest

from raftq.log.raft import Membership
from raftq.log.raft.entry import MEMBERSHIP, Command
from raftq.log.raft.membership import encode
from raftq.log.storage.salvage import encode_recovered
from raftq.past.replica_coverage import Evidence
from raftq.spark.audits import replica_spans
from raftq.spark.table_schemas import signed


@pytest.fixture(autouse=True, params=["whole", "divided"])
def _boundaries(request, monkeypatch):
    if request.param == "divided":
        monkeypatch.setattr(replica_spans, "INTERVAL_ENTRIES", 1)
        monkeypatch.setattr("raftq.spark.logs.offset_buckets.BUCKET_OFFSETS", 3)


def auditor(root, rows=None):
    ledger = rows and write_ledger(root / "ledger", rows)
    return partial(audited, root, ledger=ledger)


def told(answer):
    """(violations, notes) as (node, partition, offset, detail), sorted."""
    found = [(row.is_note, (row.node, row.partition, row.offset, row.detail)) for row in answer.findings]
    found.sort(key=str)
    return tuple([row for is_note, row in found if is_note is wanted] for wanted in (False, True))


@pytest.fixture(scope="module")
def clean(tmp_path_factory):
    root = tmp_path_factory.mktemp("clean")
    author = build_author()
    write_cluster(root, author)
    return auditor(root, ledger_rows(author))


def test_nothing_is_found_in_a_log_that_is_right(clean):
    answers = {
        "integrity": clean("integrity"),
        "offsets": clean("offsets"),
        "replicas": clean("replicas"),
        "duplicates": clean("duplicates"),
        "order": clean("order"),
        "acknowledged": clean("acknowledged", is_complete=True),
    }
    assert {name: told(answer) for name, answer in answers.items()} == {name: ([], []) for name in answers}
    assert figures(answers["integrity"]) == (18, {"bodies_released": 0})
    assert figures(answers["offsets"]) == (30, {"partitions": 2})
    assert figures(answers["replicas"]) == (6, {"copies": 18})
    assert figures(answers["duplicates"]) == (15, {"messages": 45, "without_body": 0})
    assert figures(answers["acknowledged"]) == (
        15,
        {"present": 15, "unmarked": 0, "released": 0, "missing": 0, "unchecked": 0, "bodies_compared": 15},
    )


# --- Integrity -------------------------------------------------------------------------------------


def test_integrity_finds_a_flipped_byte_and_the_hole_it_leaves(tmp_path):
    author = build_author()
    write_cluster(tmp_path, author, unit=1)
    flip(segments(tmp_path / "n2")[0], b"2-1")
    audit = auditor(tmp_path)
    violations, _ = told(audit("integrity"))
    assert {node for node, *_ in violations} == {"n2"}
    details = [detail for *_, detail in violations]
    assert any("damaged: units" in detail for detail in details)
    assert any(detail.startswith("entries 3 to 4 are missing") for detail in details)


def test_integrity_finds_a_batch_that_was_stored_with_wrong_bytes(tmp_path):
    author = build_author()
    author.publish({"bodies": [b"bad"], "partition": 1, "damage": -1})
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path)
    violations, _ = told(audit("integrity"))
    assert [violation[:3] for violation in violations] == [("n1", 1, 5)]
    assert "fails its checksum" in violations[0][3]


def test_integrity_finds_an_entry_that_follows_another_one_than_is_before_it(tmp_path):
    """Two chains spliced together inside right units: only the chain can tell."""
    author, other = build_author(), build_author()
    other.entries[2:] = []
    other.publish({"bodies": [b"elsewhere"]})
    other.publish({"bodies": [b"elsewhere too"]})
    spliced = [*author.entries[:3], *other.entries[3:]]
    write_replica(tmp_path / "n1", spliced)
    audit = auditor(tmp_path)
    violations, _ = told(audit("integrity"))
    assert [detail for *_, detail in violations] == ["entry 4: its hash chain does not verify"]


# --- Offsets ---------------------------------------------------------------------------------------


def test_offsets_finds_gaps_repetitions_and_a_wrong_beginning(tmp_path):
    author = Author()
    author.publish({"bodies": [b"x"] * 2}, {"bodies": [b"x"], "partition": 1, "offset": 4})
    author.publish({"bodies": [b"x"] * 2, "offset": 5})
    author.publish({"bodies": [b"x"] * 2, "offset": 6})
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path)
    violations, _ = told(audit("offsets"))
    assert violations == [
        ("n1", 0, 5, "offsets 2 to 4 are missing"),
        ("n1", 0, 6, "entry 3 gives offset 6 again; 7 was next"),
        ("n1", 1, 4, "offsets 0 to 3 are missing"),
    ]


def test_offsets_finds_a_log_that_ends_before_the_ledger(tmp_path):
    author = build_author()
    rows = ledger_rows(author)
    author.entries.pop()
    write_cluster(tmp_path, author)
    audit = auditor(tmp_path, rows)
    violations, _ = told(audit("offsets"))
    detail = "acknowledged up to offset 14, but the log ends before 12"
    assert violations == [(None, 0, 12, detail)]


# --- Replicas --------------------------------------------------------------------------------------


def test_replicas_finds_where_they_part(tmp_path):
    author = build_author()
    other = author.copy()
    del other.entries[-2:]
    other.offsets[QUEUE, 0] = 9
    for number in (7, 8):
        other.publish({"bodies": [b"other %d" % number]})
    write_cluster(tmp_path, author, nodes=2)
    write_replica(tmp_path / "n3", other.entries)
    audit = auditor(tmp_path)
    violations, notes = told(audit("replicas"))
    chains = [author.entries[4].chain.hex().upper()] * 2 + [other.entries[4].chain.hex().upper()]
    held = ", ".join(f"n{n} has {chain}" for n, chain in enumerate(chains, 1))
    detail = f"the replicas differ from entry 5 on, in 2 entries: {held}"
    assert (violations, notes) == ([(None, None, None, detail)], [])


def test_replicas_does_not_call_an_uncommitted_tail_divergence(tmp_path):
    author = build_author()
    other = author.copy()
    other.entries.pop()
    committed = other.last
    other.publish({"bodies": [b"never committed"]})
    write_cluster(tmp_path, author, nodes=2)
    write_replica(tmp_path / "n3", other.entries, commit=committed)
    audit = auditor(tmp_path)
    violations, notes = told(audit("replicas"))
    assert violations == []
    detail = "is behind: holds what was committed up to entry 5 of 6"
    assert notes == [("n3", None, None, detail)]


def test_replicas_finds_other_bytes_under_the_same_chain_value(tmp_path):
    """One replica's entry was changed before its unit was sealed: it states the old chain value."""
    author = build_author()
    bad = author.copy()
    entry = bad.entries[3]
    changed = b"".join(entry.vectors).replace(b"2-1", b"2-X")
    bad.entries[3] = entry._replace(vectors=(changed,))
    write_cluster(tmp_path, author, nodes=2)
    write_replica(tmp_path / "n3", bad.entries)
    audit = auditor(tmp_path)
    violations, _ = told(audit("replicas"))
    detail = "1 entries, the first at 4, have other bytes than on the other replicas"
    assert violations == [("n3", None, None, detail)]


def test_the_replicas_audit_reports_lagging_replicas_and_minority_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(Evidence, "unknown_majorities", [])
    author = build_author()
    write_replica(tmp_path / "n1", author.entries)
    write_replica(tmp_path / "n2", author.entries[:4])
    write_replica(tmp_path / "n3", author.entries[:3])
    write_replica(tmp_path / "n3", author.entries, group=2)
    audit = auditor(tmp_path)
    violations, notes = told(audit("replicas"))
    detail = "entries 5 to 6 are committed, but fewer than 2 of 3 replicas hold them"
    assert violations == [(None, None, None, detail)]
    monkeypatch.setattr(Evidence, "unknown_majorities", [1])
    assert told(audit("replicas"))[0] == []
    assert notes == [
        ("n2", None, None, "is behind: holds what was committed up to entry 4 of 6"),
        ("n3", None, None, "is behind: holds what was committed up to entry 3 of 6"),
    ]


def test_replicas_tells_where_a_majority_was_given_up(tmp_path):
    author = build_author()
    members = Command(encode(Membership((9,), retired=3)))
    author.add(members, kind=MEMBERSHIP)
    author.add(members, encode_recovered({"node": "n1", "replica": 9}), kind=MEMBERSHIP)
    write_cluster(tmp_path, author)
    audit = auditor(tmp_path)
    violations, notes = told(audit("replicas"))
    assert violations == []
    assert notes[0][-1].startswith("the group lost its majority after entry 7,")
    assert len(notes) == 1


# --- Acknowledged ----------------------------------------------------------------------------------


def test_acknowledged_finds_each_outcome(tmp_path):
    """Of the ledger's rows one was never written, one is in another entry, one has another body;
    of the log's batches one is by the ledger's producer and in no row.
    """
    author = build_author()
    good, gone, elsewhere, altered, _ = ledger_rows(author)
    never = gone | {"base_offset": 40, "index": 99}
    gone = gone | {"base_offset": 30}
    elsewhere = elsewhere | {"chain": "00" * 16}
    altered = altered | {"digest": 1}
    write_cluster(tmp_path, author)
    audit = auditor(tmp_path, [good, gone, never, elsewhere, altered])
    answer = audit("acknowledged", is_complete=True)
    start = "missing: 3 messages from here on were acknowledged in entry"
    phantom = "phantom: 3 of 3 messages of producer -2 in entry {} were never acknowledged"
    assert told(answer) == (
        [
            (None, 0, 12, phantom.format(6)),
            (None, 0, 3, phantom.format(3)),
            (None, 0, 30, f"{start} 3: 0 are there"),
            (None, 0, 40, f"{start} 99: 0 are there"),
            (None, 0, 6, f"{start} 4: the entry has another chain value than was acknowledged"),
            (None, 0, 9, f"{start} 5: the bodies are not those that were sent"),
        ],
        [],
    )
    assert figures(answer) == (
        15,
        {"present": 3, "unmarked": 0, "released": 0, "missing": 12, "unchecked": 0, "bodies_compared": 3},
    )
    violations, notes = told(audit("acknowledged"))
    assert len(violations) == 4
    assert notes[0][:3] == (None, 0, 3)
    assert notes[0][3].startswith("6 messages are in the log without being in the ledger")


def test_acknowledged_counts_what_lies_behind_the_mark_as_present(tmp_path):
    """All nodes were killed: the newest entry is marked nowhere, and one replica alone holds it."""
    author = build_author()
    marked = author.entries[4]
    write_replica(tmp_path / "n1", author.entries, commit=marked)
    write_replica(tmp_path / "n2", author.entries[:5])
    audit = auditor(tmp_path, ledger_rows(author))
    answer = audit("acknowledged", is_complete=True)
    assert told(answer) == ([], [])
    assert figures(answer)[1] | {"bodies_compared": 0} == {
        "present": 15,
        "unmarked": 3,
        "released": 0,
        "missing": 0,
        "unchecked": 0,
        "bodies_compared": 0,
    }


def test_acknowledged_joins_rows_of_several_batches_and_parts_of_one(tmp_path):
    author = Author()
    author.publish({"bodies": [b"a", b"b"]}, {"bodies": [b"c", b"d"]})
    entry = author.last
    row = {"queue": QUEUE, "partition": 0, "index": 1, "chain": entry.chain.hex(), "group": 1}
    whole = row | {"base_offset": 0, "count": 4, "digest": signed(xxh3_64_intdigest(b"abcd"))}
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path, [whole])
    assert told(audit("acknowledged", is_complete=True)) == ([], [])
    assert figures(audit("acknowledged"))[1]["bodies_compared"] == 4
    audit = auditor(tmp_path, [row | {"base_offset": 1, "count": 2, "digest": 0}])
    assert figures(audit("acknowledged"))[1]["bodies_compared"] == 0
    violations, _ = told(audit("acknowledged", is_complete=True))
    assert [detail[:27] for *_, detail in violations] == ["phantom: 1 of 2 messages of"] * 2
    audit = auditor(tmp_path, [whole | {"count": 5}])
    assert told(audit("acknowledged"))[0][0][3].endswith("in entry 1: 4 are there")


def test_acknowledged_finds_an_offset_that_two_producers_were_told(tmp_path):
    """Their bodies may be equal: then nothing else shows that one of the messages is gone."""
    author = build_author()
    first, *others = ledger_rows(author)
    twice = first | {"producer": 5, "base_offset": 1, "count": 1, "digest": 0}
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path, [first, first, twice, *others])
    detail = "missing: an offset that was acknowledged before was acknowledged again in entry 2"
    assert told(audit("acknowledged")) == ([(None, 0, 1, detail)], [])


# --- Duplicates and order --------------------------------------------------------------------------


def test_duplicates_finds_a_retry_that_was_taken_for_new(tmp_path):
    author = build_author()
    author.publish({"bodies": [b"4-1", b"4-2"], "producer": PRODUCER, "sequence": 13})
    author.publish({"bodies": [b"fresh"], "producer": PRODUCER, "epoch": 1, "sequence": 0})
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path)
    detail = "sequence 13 of producer -2, epoch 0, is also in the batch at offset 12"
    assert told(audit("duplicates")) == ([("n1", 0, 15, detail)], [])
    assert told(audit("order")) == ([], [])


def test_order_finds_a_key_whose_messages_changed_places(tmp_path):
    author = Author()
    author.publish({"bodies": [b"x"], "keys": [b"a"], "producer": 5, "sequence": 0})
    author.publish({"bodies": [b"x"] * 2, "keys": [b"a", b"b"], "producer": 5, "sequence": 3})
    author.publish({"bodies": [b"x"] * 2, "keys": [b"c", b"b"], "producer": 5, "sequence": 1})
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path)
    detail = "sequence 2 of producer 5, epoch 0, is stored after 4, epoch 0, of the same key"
    assert told(audit("order")) == ([("n1", 0, 4, detail)], [])


def test_order_follows_epochs_that_wrap(tmp_path):
    author, last = Author(), 2**32 - 1
    for sequence, epoch in enumerate((2**30, last, 1, last)):
        author.publish({"bodies": [b"x"], "producer": 5, "epoch": epoch, "sequence": sequence})
    write_cluster(tmp_path, author, nodes=1)
    violations, _ = told(auditor(tmp_path)("order"))
    assert [each[2] for each in violations] == [3]


def test_order_allows_batches_of_different_keys_to_change_places(tmp_path):
    author = Author()
    author.publish({"bodies": [b"x"], "keys": [b"a"], "producer": 5, "sequence": 1})
    author.publish({"bodies": [b"x"], "keys": [b"b"], "producer": 5, "sequence": 0})
    author.publish({"bodies": [b"x"], "keys": [b"a"], "producer": 6, "epoch": 2, "sequence": 9})
    author.publish({"bodies": [b"x"], "keys": [b"a"], "producer": 6, "epoch": 3, "sequence": 0})
    write_cluster(tmp_path, author, nodes=1)
    audit = auditor(tmp_path)
    assert told(audit("order")) == ([], [])
