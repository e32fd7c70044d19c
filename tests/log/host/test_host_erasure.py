"""The decisions of erasure: when a round counts, what a log needs next, and what a leader concludes."""

import pytest

from raftq.embedded import Node
from raftq.errors import InvalidArgument
from raftq.log.host.erasure.reports import ErasureReport, ErasureReports
from raftq.log.host.erasure.rounds import ErasureRounds, LogNeeds, LogState, RoundStart, log_needs
from raftq.log.host.tuning import read_tuning
from raftq.log.storage.erasure import DueFiles, StoredSegment

START = RoundStart(cutoff=5_000, last_index=10, term=2)
REPLICAS = {1: "n1", 2: "n2"}
FIRST_SEGMENT = DueFiles(segment=1, patched_through=0)
SEGMENTS = [
    StoredSegment(sequence=1, first=1, last=10),
    StoredSegment(sequence=2, first=11, last=11),
    StoredSegment(sequence=3, first=12, last=14),
]


def begun():
    rounds = ErasureRounds(now=0)
    rounds.note_intake("first")
    rounds.begin(START, asked_at=100)
    return rounds


def test_a_round_begins_four_times_in_a_period():
    rounds = begun()
    assert not rounds.is_due(1_000, 400)
    rounds.finish(counts=True)
    assert rounds.erased_before == START.cutoff
    assert not rounds.is_due(199, 400)
    assert rounds.is_due(200, 400)
    assert rounds.lag_us(250) == 150


def test_a_round_that_left_messages_does_not_count():
    rounds = begun()
    rounds.finish(counts=False)
    assert rounds.erased_before is None
    assert rounds.lag_us(250) == 250


def test_a_round_waits_for_its_leaders_last_entry_only_in_that_term():
    rounds = begun()
    assert not rounds.has_caught_up(stored_index=9, term=2)
    assert rounds.has_caught_up(stored_index=10, term=3)
    assert not rounds.has_caught_up(stored_index=9, term=3)
    assert rounds.is_due(101, 400)


def test_old_messages_from_a_peer_void_what_was_achieved():
    rounds = begun()
    rounds.finish(counts=True)
    rounds.note_intake("first")
    assert rounds.erased_before == START.cutoff
    rounds.note_intake("second")
    assert rounds.erased_before is None
    assert rounds.is_due(101, 400)


def needs(due=FIRST_SEGMENT, **changes):
    log = LogState(SEGMENTS, active_segment=3, base=0, snapshots=[11, 12], truncation_point=0)
    return log_needs(due, log._replace(**changes))


def test_a_due_segment_needs_two_newer_segments_and_two_snapshots_before_its_truncation():
    growing = LogNeeds(roll=True, snapshot=True, entry=True)
    assert needs(segments=SEGMENTS[:1], active_segment=1, snapshots=[]) == growing
    assert needs(segments=SEGMENTS[:1], active_segment=2, snapshots=[]) == growing._replace(roll=False)
    assert needs(segments=SEGMENTS[:2], active_segment=2, snapshots=[11]) == growing._replace(through=10)
    assert needs() == LogNeeds(through=10, truncation=True)
    assert needs(truncation_point=10) == LogNeeds(through=10)


def test_a_higher_truncation_of_another_replica_needs_newer_snapshots():
    assert needs(truncation_point=12) == LogNeeds(snapshot=True, entry=True, through=10)


def test_a_file_that_an_earlier_truncation_spared_needs_another():
    assert needs(segments=SEGMENTS[1:], base=10, truncation_point=10).through == 11


def test_the_truncation_passes_due_patches_and_packed_segments():
    assert needs(DueFiles(segment=0, patched_through=12)).through == 12
    after_packed = StoredSegment(sequence=9, first=90, last=95)
    assert needs(segments=[SEGMENTS[0], after_packed], active_segment=9).through == 89


def test_the_period_falls_at_once_and_rises_only_when_all_have_reported():
    reports = ErasureReports()
    reports.add(1, ErasureReport(within_us=60))
    assert reports.period(0, REPLICAS) == 60
    assert reports.period(90, REPLICAS) == 60
    assert reports.period(30, REPLICAS) == 30
    reports.add(2, ErasureReport())
    assert reports.period(30, REPLICAS) == 60
    reports.add(1, ErasureReport())
    assert reports.period(30, REPLICAS) == 0


def test_a_group_is_as_far_as_its_slowest_replica():
    reports = ErasureReports()
    reports.add(1, ErasureReport(erased_before=7, truncate_through=20))
    assert reports.summary(60, REPLICAS).erased_before is None
    reports.add(2, ErasureReport(erased_before=5, truncate_through=10, blocker="the disk is full"))
    summary = reports.summary(60, REPLICAS)
    assert summary.erased_before == 5
    assert summary.blocker == "on node n2, the disk is full"
    assert reports.truncate_through == 20
    reports.retain({1: "n1"})
    assert reports.summary(60, REPLICAS).blocker == "node n2 has not reported"


def test_the_period_is_a_duration():
    assert read_tuning(None, None, None, erase_within="1h").erase_within_us == 3_600_000_000


@pytest.mark.parametrize("period", [0, -1, "500ms", "366d", "soon", True, float("nan")])
def test_a_bad_period_is_refused(tmp_path, period):
    with pytest.raises(InvalidArgument, match="erase_within"):
        Node(data=tmp_path, erase_within=period)
