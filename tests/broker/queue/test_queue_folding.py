"""Releases that pass old messages, and the folding of the records between those."""

import pytest
import queue_world
from queue_folded import CHURNED, behind_a_dead_letter, churn
from queue_groups import Group, Transfer
from queue_random import KINDS, PARTITIONS, RandomRun
from queue_world import QUEUE, SECOND, CheckedQueue, Client, all_bytes, check_invariants, copy_of, offsets

from raftq.base import levels
from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.administration import cleanup, tick
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.retention_commands import SetHold, encode_set_hold
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.producers import EPOCH_MAX
from raftq.errors import InvalidArgument, ProducerFenced
from raftq.log.machine import KeptFilesStart, TruncationBound

CHAIN = b"c" * 16


@pytest.fixture
def unchecked(monkeypatch):
    """Long runs check the invariants themselves, less often."""
    monkeypatch.setattr(queue_world, "check_digest", lambda _: None)
    monkeypatch.setattr(queue_world, "check_invariants", lambda _: None)


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ordering": "key"},
        {"ordering": "timestamp", "reorder_window": 1},
        {"priorities": 3},
        {"fair": True},
        {"max_bytes": 10**7, "overflow": "drop_oldest"},
        {"delay": 1, "message_ttl": 20},
        {"retain": "log"},
    ],
    ids=str,
)
def test_state_does_not_grow_behind_a_dead_letter(options):
    world, client = behind_a_dead_letter(**CHURNED, **options)
    sizes = []
    for rounds in (30, 200):
        churn(world, client, rounds)
        world.expire((0, world.partition().next_offset - 8))
        world.release_past()
        check_invariants(world.machine)
        sizes.append(len(all_bytes(world.machine)))
    assert sizes[1] < sizes[0] + 150
    world.operate(commands.encode_redrive)
    assert offsets(*client.take().ranges) == [0]


class PassingRun(RandomRun):
    def retain(self):
        if self.random.random() < 0.3:
            self.world.update(retain=self.random.choice(["log", "until_settled", "until_settled"]))


def visible(world):
    return [world.partition(partition=at)._replace(released=0) for at in range(PARTITIONS)]


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_folding_changes_nothing_that_clients_see(seed):
    runs = PassingRun(seed), PassingRun(seed)
    world, twin = (each.world for each in runs)
    for each in world, twin:
        each.apply(encode_activate_level())
    for _ in range(25):
        for run in runs:
            for _ in range(20):
                run.step()
            while run.world.tick() and run.world.machine._state.shared.unfinished_tick:
                pass
        world.release_past()
        twin.index = world.index
        check_invariants(world.machine)
        assert visible(world) == visible(twin)
        assert [each for _, each in runs[0].held] == [each for _, each in runs[1].held]
        digest, world.machine = world.machine.digest(), copy_of(world.machine)
        world.admission = world.machine.admission()
        assert world.machine.digest() == digest
    for at, stats in enumerate(visible(world)):
        end = stats.next_offset
        settled = offsets(*twin.machine.settled(QUEUE, at, 0, end))
        needed = sorted({*range(end)} - {*settled})
        for start in range(end + 1):
            first = next((each for each in needed if each >= start), None)
            assert world.machine.first_needed(QUEUE, at, start, 1 << 60) == first
    assert any(each.bounds.is_folded for each in world.machine.partitions_of(QUEUE))


def test_folding_takes_steps_that_a_restored_replica_continues(monkeypatch):
    world, client = behind_a_dead_letter(**CHURNED)
    churn(world, client, 12)
    monkeypatch.setattr(tick, "STEP_WORK", 4)
    world.activate(levels.KEPT_FILES)
    world.apply(
        world.machine.release_past_command(
            3, CHAIN, (TruncationBound(QUEUE, partition=0, offset=0, passed=99, arrival=0),)
        )
    )
    assert world.machine.passing == KeptFilesStart(kept_after=0, since=world.index)
    assert world.machine.kept_of(QUEUE, 0).passed == 49
    began = world.index
    while world.machine.next_deadline() == 0:
        world.tick()
        world.machine = copy_of(world.machine)
    assert world.index - began > 5
    assert world.machine.standings(QUEUE, 0, 1, 49)["default"][0][:3] == (1, 49, "released")
    assert isinstance(world.release(), InvalidArgument)
    world.operate(commands.encode_purge, dead=True)
    world.apply(
        world.machine.release_past_command(
            3, CHAIN, (TruncationBound(QUEUE, partition=0, offset=49, passed=49, arrival=0),)
        )
    )
    (subscription,) = world.machine.partitions_of(QUEUE)[0].subscriptions.values()
    assert subscription.released == {"settled": 24} | subscription.discarded


def test_what_a_mirror_holds_or_a_log_retains_keeps_its_records():
    for options in {}, {"retain": "log"}:
        world, client = behind_a_dead_letter(**CHURNED, **options)
        world.apply(encode_set_hold(SetHold(QUEUE, 0, "mirror", 99 if options else 5, "west")))
        churn(world, client, 3)
        world.expire((0, 5))
        world.release_past()
        page = world.machine.unsettled(QUEUE, 0, 0)
        assert (page["repeated"], page["recorded_from"]) == ([(6, 7), (10, 11)], 3)


def test_each_side_of_a_move_has_its_own_passed_offset():
    source, target = Group(1), Group(2)
    source.send(commands.encode_configure(QUEUE, 0, 1, QueueConfig()))
    source.send(b"\x01", encode([b"x"] * 5, queue=QUEUE, partition=0))
    move = Transfer(1, source, target, QUEUE).prepare()
    for group, passed, arrival in (source, 5, 0), (target, 2, 1), (target, 4, 0):
        bound = TruncationBound(QUEUE, partition=0, offset=0, passed=passed, arrival=arrival)
        assert group.send(group.machine.release_past_command(1, CHAIN, (bound,))).through == 1
        group.restart()
        assert [group.machine.first_needed(QUEUE, 0, at, 9) for at in (4, 5)] == [4, None]
    move.activate()
    move.depart()
    assert [each.machine.kept_of(QUEUE, 0).passed for each in (source, target)] == [5, 2]
    assert source.machine.first_needed(QUEUE, 0, 0, 9) is None


def test_a_replica_that_restarts_during_a_cancelled_move_has_the_same_state():
    digests = []
    for restarts in False, True:
        source = Group(1)
        source.send(commands.encode_configure(QUEUE, 0, 1, QueueConfig()))
        source.send(b"\x01", encode([b"x"] * 5, queue=QUEUE, partition=0))
        source.send(
            source.machine.release_past_command(
                1, CHAIN, (TruncationBound(QUEUE, partition=0, offset=0, passed=5, arrival=0),)
            )
        )
        move = Transfer(1, source, Group(2), QUEUE)
        move.fence()
        if restarts:
            source.restart()
        move.unfence()
        digests.append(source.machine.digest())
    assert digests[0] == digests[1]


def stay_idle(world, seconds):
    """Returns the number of commands that the leader proposed."""
    scan, proposed = cleanup.IdleScan(), 0
    for _ in range(seconds):
        world.now += SECOND
        if header := world.machine.idle_cleanup_command(scan, world.now):
            world.apply(header)
            proposed += 1
        while world.machine.next_deadline() == 0:
            world.tick()
    return proposed


def test_a_passed_backlog_folds_once_it_is_drained(monkeypatch):
    monkeypatch.setattr(cleanup, "_SEARCHED_RECORDS", 2)
    world, client = behind_a_dead_letter(ordering="key")
    world.publish(500, keys=[b"%d" % at for at in range(500)])
    for _ in range(5):
        client.ack(client.take(1))
        client.nack(client.take(1), reject=True)
    world.release_past()
    assert not stay_idle(world, 60)
    client.ack(client.take(500))
    assert stay_idle(world, 120) == 1
    (partition,) = world.machine.partitions_of(QUEUE)
    assert partition.bounds.folded.count() == 495
    assert partition.traits.size < 200


def test_duplicates_stay_on_record_within_the_audit_retention():
    world, client = behind_a_dead_letter(**CHURNED)
    churn(world, client, 3)
    world.activate(levels.KEPT_FILES)
    for audit_from, repeated, recorded_from in (0, [2, 6, 10], 0), (9, [10], 7), (13, [], 11):
        bound = TruncationBound(QUEUE, partition=0, offset=0, passed=13, arrival=0, audit_from=audit_from)
        world.apply(world.machine.release_past_command(3, CHAIN, (bound,)))
        assert not stay_idle(world, 30)
        page = world.machine.unsettled(QUEUE, 0, 0)
        assert (offsets(*page["repeated"]), page["recorded_from"]) == (repeated, recorded_from)


def test_an_idle_partition_drops_its_expired_dedup_ids():
    world = CheckedQueue(dedup_window=100)
    world.activate(levels.CLEANUP)
    ids = [b"%16d" % at for at in range(200)]
    world.publish(200, dedup_hashes=ids)
    assert stay_idle(world, 300) == 1
    assert not world.machine.partitions_of(QUEUE)[0].dedup
    assert not world.publish(200, dedup_hashes=ids).repeated
    assert not stay_idle(world, 99)
    assert len(world.publish(200, dedup_hashes=ids).repeated) == 200


def test_producer_epochs_wrap_and_still_fence():
    world = CheckedQueue()
    (partition,) = world.machine.partitions_of(QUEUE)
    partition.epoch = EPOCH_MAX - 1
    assert world.apply(commands.encode_open_producer(QUEUE, 0, 7, epoch=0, opener=1)).epoch == EPOCH_MAX
    world.activate(levels.CLEANUP)
    assert world.apply(commands.encode_open_producer(QUEUE, 0, 7, epoch=EPOCH_MAX, opener=2)).epoch == 1
    assert isinstance(world.publish(producer=7, epoch=EPOCH_MAX), ProducerFenced)
    assert world.publish(producer=7, epoch=1).base_offset == 0


@pytest.mark.usefixtures("unchecked")
def test_deleted_queues_and_subscriptions_leave_nothing(monkeypatch):
    monkeypatch.setattr(cleanup, "ROWS_MAX", 64)
    world = CheckedQueue(partitions=2)
    world.activate(levels.CLEANUP)
    client, state = Client(world), world.machine._state
    world.publish()
    for queue in range(2, 400, 2):
        world.apply(commands.encode_drop(queue, 0, force=True))
        world.subscribe(f"s{queue}")
        client.take(subscription=f"s{queue}")
        world.operate(commands.encode_unsubscribe, subscription=f"s{queue}")
        if header := world.machine.cleanup_command(lambda first, last: not first <= 101 <= last):
            assert queue >= cleanup.ROWS_MIN
            world.apply(header)
    assert len(state.shared.dropped) + len(state.shared.rotation) < 3 * cleanup.ROWS_MIN
    assert all(state.was_dropped(queue, 0) for queue in range(2, 400, 2))
    assert not any(state.was_dropped(queue, 0) for queue in (1, 101, 399))
