"""The choice among a moved batch's copies, and the check of its ledger row, when some copies are singles."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from types import SimpleNamespace

from raftq.base.batch import Stamp
from raftq.spark.audits.acknowledged import BatchRecord, LogExtent, _BucketCheck
from raftq.spark.audits.stored_entries import StateLoad
from raftq.spark.audits.tally import FindingTally
from raftq.spark.backups.backup_checks import LedgerReceipt, ScannedPieces, _ReceiptDigests
from raftq.spark.ledger import LedgerRow
from raftq.spark.logs.batch_copies import GroupCopies, choose, note

SOURCE = 1
TARGET = 2


def stamp_at(offset, count, arrival=0):
    return Stamp(queue=7, partition=0, base_offset=offset, count=count, flags=arrival)


def log_with(group, stamps, *, is_compacted=False):
    log = GroupCopies(group=group, series={}, steps=[], moved=None)
    note(log, 5, None, [(stamp, memoryview(b""), is_compacted) for stamp in stamps])
    return log


@pytest.mark.parametrize("offset", [0, 4, 9])
def test_a_compacted_original_stands_for_the_messages_without_a_single(offset):
    original = stamp_at(0, 10)
    single = stamp_at(offset, 1, arrival=1)
    choice = choose([log_with(SOURCE, [original], is_compacted=True), log_with(TARGET, [single])])
    assert choice.includes(TARGET, single)
    assert choice.includes(SOURCE, original)
    supplied = [each for part in choice.supplied_by(SOURCE, original) for each in range(*part)]
    assert supplied == [each for each in range(10) if each != offset]


def single_at(offset, *, group, index, chain):
    return BatchRecord(
        index=index,
        offset=offset,
        count=1,
        group=group,
        chain=chain,
        has_body=True,
        is_marked=True,
        is_imported=group == TARGET,
        is_chosen=group == SOURCE,
        producer=1,
        digest=offset,
        run=None,
    )


@pytest.mark.parametrize("offsets", [(0, 4), (4, 9)])
@pytest.mark.parametrize(("producer", "present"), [(1, 2), (0, 0)])
def test_the_singles_of_a_send_that_was_retried_after_a_move_are_known_by_their_producer(offsets, producer, present):
    load = StateLoad(queue=7, partition=0, index=90, chain=b"load")
    extent = LogExtent(held={}, loads={load}, bounds={}, unkept={})
    stored = [single_at(offset, group=SOURCE, index=5, chain=None) for offset in offsets]
    stored += [single_at(offset, group=TARGET, index=80, chain=b"import") for offset in offsets]
    row = LedgerRow(
        queue=7,
        partition=0,
        offset=0,
        count=10,
        index=load.index,
        chain=load.chain,
        group=TARGET,
        digest=123,
        producer=producer,
        epoch=0,
        sequence=0,
    )
    tally = FindingTally()
    bucket = _BucketCheck(range(100), stored, extent, tally)
    bucket.check([row])
    assert tally.findings == []
    assert list(bucket.unrecorded()) == []
    assert tally.figures["acknowledged", "present"] == present
    assert tally.figures["acknowledged", "unchecked"] == 10 - present


@pytest.mark.parametrize(("producer", "sequence", "is_lost"), [(1, 24, False), (2, 24, True), (1, 34, True)])
def test_a_single_of_another_send_does_not_hide_a_loss_from_a_backup(producer, sequence, is_lost):
    receipt = LedgerReceipt(start=10, stop=20, digest=123, producer=1, sequence=20)
    single = SimpleNamespace(count=1, header=SimpleNamespace(producer=producer, sequence=sequence))
    found = ScannedPieces()
    _ReceiptDigests([receipt], found).add(14, single)
    assert found.altered == ([receipt] if is_lost else [])
