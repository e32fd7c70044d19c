"""A partition that is adapted to another group equals one that has always been there."""

import importlib
import pkgutil
from array import array

import pytest
import queue_world
from queue_random import KINDS, RandomRun
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, copy_of

import raftq.broker.queue
from raftq.base import levels
from raftq.base.limits import FEATURE_LEVEL, UNNAMED_PRODUCER_EXPIRES_US
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.moving.rebase import rebase
from raftq.broker.queue.snapshots import encoding
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.state.producers import EvictedProducers
from raftq.log.machine import finish

GUEST = (1 << 63) - 1

FIELDS = {
    "Partition": (
        "dedup evicted producers subscriptions timers traits",
        (
            "arrival available backlog config cursors digest epoch examined_to filters folding holds is_fair "
            "held_changes "
            "is_opted_in is_plain is_untouched journal last_move lease_keys limits bounds missing_target "
            "in_flight_limited number origins queue saved sealed sizes strongest_codec version versions "
            "forwards_from reported_forwards unhandled"
        ),
    ),
    "PartitionTimers": ("arrivals lifetimes scheduled", "retention_us"),
    "Backlog": ("", "_laggards _sizes _subscriptions message_bytes messages unevictable"),
    "FoldProgress": ("", "fold_from is_folding refold_from"),
    "PartitionFilters": ("", "deleted matcher needs_subscribe unmatched unmatched_at"),
    "OffsetBounds": (
        "",
        (
            "_sizes audit_from deleted_in_use floor folded is_folded log_start lost needed_from passed "
            "released removed removed_bytes annulled aged jumps"
        ),
    ),
    "Subscription": (
        "check_at dead delayed in_flight lease_requests ready_queue sweep_at sweeps throttle used",
        (
            "available config policy seek seek_order "
            "delayed_messages discarded discarded_ranges expires_us filter filtered_from finished "
            "folded in_flight_messages name released settled slot spared start "
            "chosen_requests marks redelivered_at matching filter_periods filter_revision filter_since former_filters"
        ),
    ),
    "OffsetSchedule": ("_by_offset _by_time", "_clear_at _scanned waiting"),
    "MessageTraits": ("times", "is_stepped scan_budget keys levels"),
    "DedupIndex": ("_batches", "_buckets _captures _first _first_batch _ids _indexed _mask _offsets _seed"),
    "KeyVersions": ("", "_bounds _length _pages _snapshots"),
    "EvictedProducers": ("periods", ""),
    "PublishOrigins": ("", "annulled folded_below periods since"),
    "Producers": ("", "captures"),
    "Producer": ("check_at used", "epoch last_offset max_time next_sequence opener owner window"),
    "SweepProgress": (
        "polled started",
        ("action counts cursor is_anonymous is_closed is_handed_over ranges reason refusal request room stage stop"),
    ),
    "DeadLetters": ("_rows", "announced forwarding messages reported revision shipment"),
    "DeadSpan": ("died_at history", "delivery_count error reason start stop"),
    "Retries": ("_order _spans", ""),
    "Deliveries": ("_expiries _objects _rows stored", "_lease_offsets _leases"),
    "InFlight": ("deadline held since", "postponed session started stored visibility was_stored"),
    "StoredDeliveries": (
        "_by_deadline _heads _spans leader_changes",
        "_by_offset _by_session _started holders messages",
    ),
    "MessageSpan": ("history", "delivery_count failures start stop"),
    "Attempt": ("ended_at handed_out_at", "delivery error outcome session"),
    "FifoQueue": ("waiting", "first last messages"),
    "WaitingSpans": ("_rows", ""),
    "PriorityQueue": ("_fifos", "_chosen _priority_of _ready _scheduler _traits"),
    "PriorityFifo": ("", "_others _priority _priority_of _traits"),
    "PriorityScheduler": ("", "higher turn"),
    "TimestampQueue": ("_by_offset _by_time _times delivered_time", "messages unsorted"),
    "PerKeyQueue": (
        "_fifos",
        (
            "_chosen_priority _finished _heads _key_of _outstanding _ready_priorities "
            "_successors _scheduled _scheduler _staged_start _staged_stop _taking_keys "
            "_taking_starts _taking_stops _traits _unscanned_outstanding first last messages"
        ),
    ),
    "KeyFifos": ("_loose _stored", "_key_of _loose_tried _scheduled due messages"),
    "OutstandingKeys": ("", "_counts indexed"),
    "FairQueue": (
        "rates ready",
        (
            "_changed _chosen _clock _column _eligible _heap _is_only_fair _is_ordered _key_of "
            "_keys _limits _successors "
            "_taking _unkeyed postponed unindexed"
        ),
    ),
    "ReadySpans": ("waiting", "new"),
    "KeyBacklog": ("", "at entry key offsets outstanding retrying turn"),
    "KeyRates": ("_empty _full_at _now", "rates"),
    "Throttle": ("full_at now", "limits"),
    "StoredFifos": ("_added rows", "_key_of _past_by_page past_spans starts"),
    "MessageGroups": ("", "_available _chosen _last_taken _taken is_overtaken"),
    "RoundRobinKeys": ("", "_first _key_at _later _next _numbers"),
}
"""By class: the fields with log times, which `LogTimeShift` converts, and the timeless ones."""


def classes():
    for package in ("state", "ordering", "structures"):
        name = f"raftq.broker.queue.{package}"
        for found in pkgutil.iter_modules([f"{raftq.broker.queue.__path__[0]}/{package}"]):
            module = importlib.import_module(f"{name}.{found.name}")
            yield from (each for each in vars(module).values() if isinstance(each, type))


def test_every_field_is_shifted_or_known_to_be_timeless():
    found = {each.__name__: each for each in classes()}
    for name, (shifted, timeless) in FIELDS.items():
        fields = getattr(found[name], "_fields", None) or found[name].__slots__
        assert sorted(fields) == sorted(shifted.split() + timeless.split()), name


def rebased(world, key=(QUEUE, 0), **options):
    options = {"shift": 0, "sessions": {}, "index": 7, "keeps_owners": True} | options
    return finish(rebase(copy_of(world.machine)._state.partitions[key], **options))


def digest(partition):
    """Without what depends on the clocks of producers: their times, and the checksums of batches."""
    for producer in partition.producers.values():
        producer.max_time = None
        producer.window[4::5] = array("Q", [0] * (len(producer.window) // 5))
    for throttle in filter(None, (each.throttle for each in partition.subscriptions.values())):
        throttle.full_at = max(throttle.full_at, throttle.now)  # It does not matter since when a bucket is full.
    return finish(encoding.capture(partition, 3).digest())


def run_from(start, seed, monkeypatch):
    monkeypatch.setattr(queue_world, "NOON", start)
    monkeypatch.setattr(queue_world, "check_invariants", lambda _: None)
    monkeypatch.setattr(queue_world, "check_digest", lambda _: None)
    # From that rule on, a session's id includes its time, and the histories of attempts keep such ids.
    monkeypatch.setattr(levels, "JUMPS", levels.Rule(FEATURE_LEVEL + 1, "jumps"))
    run = RandomRun(seed)
    run.commit = run.replace_partition = run.nack  # Their batches have the same time in every run.
    run.world.apply(encode_activate_level())
    while True:
        for _ in range(40):
            run.step()
        yield run.world


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_a_shifted_partition_equals_one_with_the_same_history_at_another_time(seed, monkeypatch):
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", 4)
    monkeypatch.setattr(deliveries, "CROWDED", 0)
    shift = (-1) ** seed * 12_345_678_901
    runs = run_from(NOON, seed, monkeypatch), run_from(NOON + shift, seed, monkeypatch)
    for _, early, late in zip(range(4), *runs, strict=False):
        for key in early.machine._state.partitions:
            assert digest(rebased(early, key, shift=shift)) == digest(rebased(late, key))


@pytest.mark.parametrize("loose_rows", [1, 8, 100])
def test_deliveries_pass_to_their_new_holders(loose_rows, monkeypatch):
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", loose_rows)
    monkeypatch.setattr(deliveries, "CROWDED", 0)
    world = CheckedQueue()
    world.apply(encode_activate_level())
    world.publish(100)
    first, second, third = clients = [Client(world) for _ in range(3)]
    taken = [clients[number % 3].take(2) for number in range(12)]
    first.ack(taken[9], (18, 19))
    sessions = {first.session: GUEST, second.session: GUEST}
    in_flight = rebased(world, sessions=sessions).subscriptions["default"].in_flight
    assert (in_flight.stored is None) == (loose_rows == 100)
    assert in_flight.holders() == {GUEST: 15, third.session: 8}
    assert [each.session for _, each in in_flight.items()] == [GUEST, GUEST, third.session] * 4
    for delivery, flight in in_flight.stored.heads() if in_flight.stored else ():
        assert delivery in in_flight.stored.of_session(flight.session, 0)


@pytest.mark.parametrize("keeps_owners", [True, False])
def test_producers_wait_for_the_new_index_and_lose_foreign_owners(keeps_owners):
    world = CheckedQueue()
    world.apply(encode_activate_level())
    for sequence in range(3):
        world.publish(producer=5, sequence=sequence)
    world.machine._state.partitions[QUEUE, 0].producers[5].owner = 9
    producer = rebased(world, index=77, keeps_owners=keeps_owners).producers[5]
    assert [producer.find(sequence)[:4] for sequence in range(3)] == [(n, 1, n, 77) for n in range(3)]
    assert producer.owner == 9 * keeps_owners


@pytest.mark.parametrize("shift", [SECOND, -SECOND, 3 * UNNAMED_PRODUCER_EXPIRES_US + 1])
def test_evicted_producers_are_not_forgotten_early(shift):
    world, period = CheckedQueue(), UNNAMED_PRODUCER_EXPIRES_US
    world.apply(encode_activate_level())
    for now in (NOON - NOON % period, NOON - NOON % period - 1):
        world.machine._state.partitions[QUEUE, 0].evicted = evicted = EvictedProducers()
        evicted.add(500, now)
        moved = rebased(world, shift=shift).evicted
        moved.add(400, now + shift)
        assert moved.max_time(now + shift + period) == 500
