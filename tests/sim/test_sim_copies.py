"""Copies of a sick primary keep their guarantees, and the run finds the planted bugs that break them.

`tests/compat/test_compat_copies.py` runs a release with real ones.
"""

import asyncio

import pytest

from raftq.broker.queue.moving import backups
from raftq.copies.backup import create
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.restore_losses import PartitionDamage, RestoreLosses
from raftq.copies.standby import copied_originals, resending
from raftq.copies.standby.continuity import PrimaryHistory, StandbyMessages
from raftq.copies.standby.resent_messages import SentMessages
from raftq.copies.standby.standby_mirror import MirrorRun, StandbyMirror
from raftq.copies.standby.standby_queues import StandbyPlacement, StandbyQueues
from raftq.errors import StorageFull
from raftq.sim.copy_scenario import CopyRun, run_copies

SEEDS_MAX = 150

pytestmark = pytest.mark.simulation


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 61))
def test_a_seed_is_clean(seed):
    result = run_copies(seed)
    assert result.violations == ()
    assert result.counters["operations"]
    assert result.counters["backups"]


def test_a_seed_repeats_its_run():
    episodes = (CopyRun.rollback,)
    assert run_copies(1, episodes).trace_hash == run_copies(1, episodes, table=True).trace_hash


def assert_is_found(rule, *episodes, first_seed=1):
    """`first_seed` is known to find the bug. A change of timing redraws all runs, so others follow."""
    seeds = range(first_seed, first_seed + SEEDS_MAX)
    results = (run_copies(seed, episodes) for seed in seeds)
    assert any(text.startswith(rule) for result in results for text in result.violations)


async def do_nothing(*_, **__):
    pass


def test_a_standby_that_is_never_compared_is_found(monkeypatch):
    monkeypatch.setattr(StandbyMessages, "check", do_nothing)
    assert_is_found("wrong standby", CopyRun.rollback, first_seed=7)


def test_a_false_proof_that_overwrites_an_only_copy_is_found(monkeypatch):
    monkeypatch.setattr(PrimaryHistory, "continues", lambda *_: True)
    assert_is_found("only copy overwritten", CopyRun.rollback, first_seed=8)


def test_a_mirror_that_deletes_what_it_should_keep_is_found(monkeypatch):
    monkeypatch.setattr(StandbyQueues, "keep", StandbyQueues._delete)
    assert_is_found("only copy deleted", CopyRun.rollback)


@pytest.mark.soak
def test_a_mirror_that_accepts_no_proof_is_found(monkeypatch):
    monkeypatch.setattr(PrimaryHistory, "continues", lambda *_: False)
    assert_is_found("needless stop", CopyRun.stopped_mirror, first_seed=3)


def test_a_mirror_that_stops_without_a_reason_is_found(monkeypatch):
    monkeypatch.setattr(StandbyMirror, "run", lambda _: asyncio.Event().wait())
    assert_is_found("silent stop")


@pytest.mark.soak
def test_a_mirror_that_follows_no_deletion_is_found(monkeypatch):
    monkeypatch.setattr(StandbyQueues, "_delete", do_nothing)
    assert_is_found("standby outlives queue", CopyRun.restart)


@pytest.mark.soak
def test_a_mirror_that_never_recovers_from_a_full_disk_is_found(monkeypatch):
    call = ClusterRequests.call

    async def call_until_full(*arguments, **options):
        try:
            return await call(*arguments, **options)
        except StorageFull:
            await asyncio.Event().wait()

    monkeypatch.setattr(ClusterRequests, "call", call_until_full)
    assert_is_found("full standby stuck", CopyRun.full_standby)


def test_standbys_that_are_placed_apart_are_found(monkeypatch):
    monkeypatch.setattr(StandbyPlacement, "_usual_group", lambda *_: 0)
    assert_is_found("split transaction", CopyRun.restart, first_seed=6)


def test_a_backup_that_reuses_lost_messages_is_found(monkeypatch):
    async def prove_all(_read, _partition, _copy, stop):
        return stop

    monkeypatch.setattr(create, "proven_end", prove_all)
    assert_is_found("wrong restore", CopyRun.rollback, first_seed=2)


def test_a_restore_that_demands_every_file_is_found(monkeypatch):
    monkeypatch.setattr(PartitionDamage, "has_loss", True)
    assert_is_found("needless refusal", CopyRun.damaged_backup)


def test_a_loss_that_is_not_listed_is_found(monkeypatch):
    monkeypatch.setattr(PartitionDamage, "has_loss", False)
    assert_is_found("wrong restore", CopyRun.damaged_backup, first_seed=7)


def test_a_listed_loss_of_an_intact_message_is_found(monkeypatch):
    add_loss = RestoreLosses.add_loss

    def add_more(losses, damage):
        damage.lost = [(start, stop + 1) for start, stop in damage.lost]
        add_loss(losses, damage)

    monkeypatch.setattr(RestoreLosses, "add_loss", add_more)
    assert_is_found("needless loss", CopyRun.damaged_backup, first_seed=7)


def test_a_hold_that_survives_a_restore_is_found(monkeypatch):
    detached = backups._detached

    def keep_holds(state, partition, now):
        holds = dict(partition.holds)
        result = detached(state, partition, now)
        partition.holds.update(holds)
        return result

    monkeypatch.setattr(backups, "_detached", keep_holds)
    assert_is_found("hold survives", first_seed=10)


def test_a_resend_that_examines_the_dead_letter_queue_first_is_found(monkeypatch):
    monkeypatch.setattr(resending, "_origins_first", lambda queues: [each["name"] for each in queues])
    assert_is_found("not resent", CopyRun.failback)


def test_a_resend_that_passes_over_a_redriven_letter_is_found(monkeypatch):
    monkeypatch.setattr(SentMessages, "may_have", lambda sent, offset: offset < sent.stop)
    assert_is_found("not resent", CopyRun.failback)


def test_the_dead_letter_of_a_resent_message_is_found(monkeypatch):
    async def forget_earlier_runs(*_):
        return None, SentMessages()

    monkeypatch.setattr(copied_originals, "begin_run", forget_earlier_runs)
    assert_is_found("resent twice", CopyRun.failback, first_seed=4)


@pytest.mark.soak
def test_a_mirror_that_needs_the_primarys_uptime_is_found(monkeypatch):
    monkeypatch.setattr(MirrorRun, "_has_marks", lambda _: False)
    assert_is_found(("needless stop", "standby outlives queue"), CopyRun.stopped_mirror, first_seed=24)
