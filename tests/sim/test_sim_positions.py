"""Stored positions keep their meaning when a cluster goes back, and the run finds the planted bugs that change it."""

import pytest

from raftq.base.jumps import FIRST_FLOOR, Jump
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server import backup_operations
from raftq.broker.server.controller import partition_moves
from raftq.broker.server.replicas import floors
from raftq.client.transport.routing import Router
from raftq.sim.copies.position_episodes import WAYS_BACK, StoredPositions
from raftq.sim.copy_scenario import run_positions

SEEDS_MAX = 60

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 41))])
def test_every_way_back_is_clean(seed):
    result = run_positions(seed, WAYS_BACK)
    assert result.violations == ()
    assert result.counters["uses of lost positions"]
    assert result.counters["readers in a lost time"]


def assert_are_found(rules, way, first_seed=1):
    """`first_seed` is known to find them all. A change of timing redraws all runs, so others follow."""
    missing = set(rules)
    for seed in range(first_seed, first_seed + SEEDS_MAX):
        missing -= {text.partition(":")[0] for text in run_positions(seed, [way]).violations}
        if not missing:
            return
    pytest.fail(f"not found: {sorted(missing)}")


def test_a_client_that_trusts_an_old_queue_id_is_found(monkeypatch):
    monkeypatch.setattr(Router, "is_checked", lambda *_: True)
    assert_are_found(["wrong queue"], StoredPositions.forgotten_command, first_seed=7)


def test_offsets_that_a_restore_reuses_are_found(monkeypatch):
    monkeypatch.setattr(Partition, "jump_to", lambda *_: None)
    rules = ["wrong cancellation", "reader skips", "stale write"]
    assert_are_found(rules, StoredPositions.restored_backup, first_seed=4)


def test_fencing_tokens_that_go_back_are_found(monkeypatch):
    monkeypatch.setattr(floors, "mark_restored", lambda _: [])
    assert_are_found(["token goes back"], StoredPositions.restored_directories, first_seed=9)


def test_two_restores_with_the_same_floor_are_found(monkeypatch):
    for module in (backup_operations, partition_moves):
        monkeypatch.setattr(module, "floor_at", lambda _: FIRST_FLOOR)
    assert_are_found(["position reused"], StoredPositions.restored_backup, first_seed=3)


def test_a_reader_that_is_not_told_of_its_loss_is_found(monkeypatch):
    monkeypatch.setattr(Jump, "has_lost", lambda *_: False)
    assert_are_found(["loss not raised once"], StoredPositions.promotion, first_seed=3)


def test_an_error_at_the_end_of_the_surviving_history_is_found(monkeypatch):
    monkeypatch.setattr(Jump, "has_lost", lambda jump, position: jump.start <= position < jump.stop)
    assert_are_found(["needless error"], StoredPositions.promotion, first_seed=5)
