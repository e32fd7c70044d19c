"""The workload of removal and erasure, and the commands and results that its checkers must reject."""

from types import SimpleNamespace

import pytest

from raftq.base import batch
from raftq.base.endings import KEY_DELETED, SUPERSEDED
from raftq.broker.queue.commands.retention_commands import ForgetKeys, RemoveMessages
from raftq.broker.queue.config import QueueConfig
from raftq.sim.checks.append_linearizability import KeyRead
from raftq.sim.checks.committed_history import CommittedPublish
from raftq.sim.checks.feature_coverage import ACTIONS, EFFECTS, ERASURE, ON_A_COPY, REMOVAL, CoveragePair
from raftq.sim.checks.key_logs import MARK_HEADER, Deletion, KeyCall, KeyLog
from raftq.sim.checks.partition_model import MessageState, PartitionModel
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.checks.stored_messages import check_stored
from raftq.sim.feature_mix import draw_feature_mix, next_seed_for
from raftq.sim.simulation import simulate

WHERE = (2, 0)
READ = KeyRead(("log", 0), b"a")


def publish(log, keys, *, duplicates=(), mark="mark"):
    headers = [{MARK_HEADER: mark}] * len(keys)
    data = batch.encode([b""] * len(keys), queue=2, partition=0, keys=keys, headers=headers, times=1)
    end = len(log.messages)
    log.publish(CommittedPublish(*WHERE, range(end, end + len(keys)), data, duplicates))


def remove(log, reason, *offsets):
    ranges = tuple((offset, offset + 1) for offset in offsets)
    log.remove(RemoveMessages(*WHERE, 0, reason, 0, 0, 0, ranges))


def delete(log, key):
    log.deletions.append(Deletion(key))
    remove(log, KEY_DELETED, *log.retained_of(key))


def forget(log, key, version):
    log.forget(ForgetKeys(*WHERE, 0, ((batch.key_hash(key), version),)))


@pytest.fixture
def log():
    """The key `a` has offsets 0, 2 and 3, and a duplicate at 5. Offset 1 is of `b`, and 4 has no key."""
    options = {"index_keys": True, "keep_last": 1, "forget_keys": True}
    log = KeyLog(WHERE, QueueConfig.from_user(options))
    publish(log, [b"a", b"b", b"a", b"a", None, b"a"], duplicates=[5])
    return log


@pytest.mark.parametrize("offset", [1, 3, 4, 6], ids=["only", "newest", "keyless", "unwritten"])
def test_keep_last_removes_only_superseded_messages(log, offset):
    remove(log, SUPERSEDED, 0, 2, 5)
    with pytest.raises(ViolationError, match="a live message was removed"):
        remove(log, SUPERSEDED, offset)


def test_only_retained_bytes_justify_an_expiry():
    options = {"index_keys": True, "keep_last": 1, "retain_bytes": 1_000}
    log = KeyLog(WHERE, QueueConfig.from_user(options))
    log.may_trim_to = 0
    publish(log, [b"quiet", b"busy"])
    for offset in range(1, 20):
        publish(log, [b"busy"])
        remove(log, SUPERSEDED, offset)
    assert not list(log.backlog())
    with pytest.raises(ViolationError, match=r"expired too early: .* \[0\]"):
        log.trim(10)
    publish(log, [b"%d" % number for number in range(50)])
    assert "retains more than" in next(log.backlog())
    log.trim(10)


def test_a_key_is_removed_oldest_first(log):
    with pytest.raises(ViolationError, match="before older ones"):
        remove(log, SUPERSEDED, 2)


@pytest.mark.parametrize("offset", [1, 2], ids=["another key", "at the bound"])
def test_a_deletion_removes_only_what_was_asked_for(log, offset):
    log.deletions.append(Deletion(b"a", bound=2))
    remove(log, KEY_DELETED, 0)
    with pytest.raises(ViolationError, match="no call deletes it"):
        remove(log, KEY_DELETED, offset)


def test_a_deletion_is_complete_when_it_returns_and_spares_later_messages(log):
    call = KeyCall(log)
    with pytest.raises(ViolationError, match=r"still has \[1\]"):
        call.deleted(Deletion(b"b"), 0)
    delete(log, b"b")
    with pytest.raises(ViolationError, match="counts 2 messages"):
        call.deleted(log.deletions[0], 2)
    call.deleted(log.deletions[0], 1)
    publish(log, [b"b"])
    with pytest.raises(ViolationError, match="no call deletes it"):
        remove(log, KEY_DELETED, 6)


def test_only_a_key_without_messages_is_forgotten(log):
    forget(log, b"a", 2)  # This proposal is outdated, and changes nothing.
    assert log.state(b"a").version == 3
    with pytest.raises(ViolationError, match="has forgotten b'a'"):
        forget(log, b"a", 3)


def test_the_old_version_of_a_forgotten_key_matches_no_more(log):
    delete(log, b"b")
    forget(log, b"b", 1)
    log.conditions["late"] = 1
    with pytest.raises(ViolationError, match="lost update"):
        publish(log, [b"b"], mark="late")


def test_the_backlog_has_what_the_options_still_ask_for(log):
    delete(log, b"b")
    assert len(list(log.backlog())) == 2
    remove(log, SUPERSEDED, 0, 2)
    forget(log, b"b", 1)
    assert list(log.backlog()) == []


def test_a_key_read_shows_one_moment_of_its_call(log):
    call = KeyCall(log)
    publish(log, [b"a"])
    remove(log, SUPERSEDED, 0, 2, 3)
    for offsets, version in (([0, 2, 3], 3), ([0, 2, 3, 6], 6), ([6], 6)):
        call.read_key(READ, offsets, version)
    for offsets, version in (([], 3), ([0, 6], 6), ([6], None)):
        with pytest.raises(ViolationError, match="wrong read"):
            call.read_key(READ, offsets, version)
    with pytest.raises(ViolationError, match="has returned"):
        KeyCall(log).read_key(READ, [3, 6], 6)


@pytest.mark.parametrize(
    ("offsets", "violation"),
    [
        ([1, 4, 5], "has missed b'a'"),
        ([4, 6], r"skipped the live offsets \[1\]"),
        ([0, 1, 4, 6], "has returned"),
        ([1, 6, 4], "out of order"),
    ],
)
def test_a_reader_gets_the_live_messages_and_every_key(log, offsets, violation):
    remove(log, SUPERSEDED, 0)
    call = KeyCall(log)
    publish(log, [b"a"])
    remove(log, SUPERSEDED, 2, 3, 5)
    call.read_from_start([1, 4, 6])
    with pytest.raises(ViolationError, match=violation):
        call.read_from_start(offsets)


@pytest.mark.parametrize("lacking", [0, 1, 2, 3], ids=["acked", "rejected", "waiting", "removed"])
def test_a_replica_may_lack_only_what_the_model_has_ended(lacking):
    partition = PartitionModel(QueueConfig.from_user({}), 0)
    partition.subscribe("default", 0, now=0)
    partition.next_offset = 5
    for offset, ended in enumerate(("settled", "rejected")):
        message = partition.subscriptions["default"].messages[offset] = MessageState(0)
        message.ended = ended
    partition.remove(3, at=0)
    singles = [SimpleNamespace(base_offset=at, count=1) for at in range(5) if at != lacking]
    replica = SimpleNamespace(log=SimpleNamespace(batches=lambda *_, **__: singles))
    model = SimpleNamespace(partitions={WHERE: partition})
    if lacking in {0, 3}:
        check_stored({"n1": replica}, model)
    else:
        with pytest.raises(ViolationError, match=rf"n1 lacks the live offsets \[{lacking}\]"):
            check_stored({"n1": replica}, model)


def test_a_campaign_draws_erasure_with_every_action():
    crossings = [each for each in map(draw_feature_mix, range(1_000, 1_200)) if each.erase_within]
    assert {each.workload for each in crossings} == {REMOVAL}
    assert sum(each.scales for each in crossings) >= 5
    assert all(sum(each.action == action for each in crossings) >= 4 for action in ON_A_COPY)
    assert all(draw_feature_mix(next_seed_for(CoveragePair(ERASURE, each), 1)).erase_within for each in ACTIONS)


@pytest.mark.soak
@pytest.mark.simulation
def test_seeds_are_clean_and_have_every_effect():
    results = [simulate(seed, workload=REMOVAL) for seed in range(1, 9)]
    assert [violation for result in results for violation in result.violations] == []
    assert {pair.subject for result in results for pair in result.pairs} >= set(EFFECTS)
