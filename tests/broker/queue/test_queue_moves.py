"""A move refuses a copy that is not exact, and takes steps whose work does not grow with the state."""

import sys
from random import Random

import pytest
from queue_groups import Clock, Group, Transfer
from queue_site import Site
from queue_twins import Twins
from queue_world import SECOND, copy_of

from raftq.base.batch import encode
from raftq.base.endings import KEY_DELETED
from raftq.broker.queue import commands
from raftq.broker.queue.administration import tick
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import loading, pieces, rebase
from raftq.broker.queue.replies import Removed
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.state.transit import COPYING
from raftq.broker.queue.structures import chunks
from raftq.errors import Busy, Corrupted, UnsupportedVersion


def fenced_twins(seed=0):
    twins = Twins(seed)
    for _ in range(60):
        twins.step()
    transfer = Transfer(1, twins.copy.group, Group(2, twins.clock), 1)
    transfer.begin()
    transfer.fence()
    return twins, transfer


def needed_batches(transfer):
    partition = transfer.export.partition
    return [each for each in transfer.uncopied() if not partition.is_gone(each[0][0], each[1])]


def cancel_and_go_on(twins, transfer):
    assert isinstance(transfer.activate(), Exception)
    transfer.abort()
    transfer.unfence()
    assert not transfer.target.machine.has_queue(1)
    for _ in range(30):
        twins.step()
    twins.check()


def test_a_damaged_or_truncated_state_is_refused_and_the_source_goes_on():
    (twins, transfer), draw = fenced_twins(), Random(1)
    transfer.copy()
    whole = transfer.encoded_state()
    damaged = [whole + b"\0", whole * 2]
    for at in (0, 4, 5, 6, len(whole) - 9, len(whole) - 1, *draw.sample(range(len(whole)), 40)):
        flipped = whole[:at] + bytes([whole[at] ^ 1 << draw.randrange(8)]) + whole[at + 1 :]
        damaged += flipped, whole[: at or 1], whole[:at] + whole[at + 1 :]
    for stream, data in enumerate(damaged, 1):
        list(transfer.state_steps(data, stream, 900))
        assert isinstance(transfer.verify(stream), Corrupted | UnsupportedVersion)
    transfer.target.restart()
    assert transfer.transit.phase == COPYING
    cancel_and_go_on(twins, transfer)


@pytest.mark.parametrize("missing", ["first", "middle", "last", "state"])
def test_an_incomplete_copy_is_refused_and_the_source_goes_on(missing):
    twins, transfer = next(pair for pair in map(fenced_twins, range(50)) if len(needed_batches(pair[1])) > 2)
    needed = needed_batches(transfer)
    if missing != "state":
        del needed[{"first": 0, "middle": 1, "last": -1}[missing]]
        list(transfer.state_steps(transfer.encoded_state()))
    transfer.copy(needed)
    assert isinstance(transfer.verify(transfer.transit.stream), Corrupted)
    cancel_and_go_on(twins, transfer)


def test_the_state_of_another_queue_is_refused():
    twins, transfer = fenced_twins()
    other = Transfer(1, transfer.source, transfer.target, 2)
    other.fence()
    transfer.copy()
    list(transfer.state_steps(other.encoded_state()))
    assert isinstance(transfer.verify(), Corrupted)
    other.unfence()
    cancel_and_go_on(twins, transfer)


def test_a_piece_with_any_byte_changed_or_missing_is_refused():
    _, transfer = fenced_twins()
    piece = pieces.encode([batch for batch, _ in transfer.uncopied()[:2]])
    assert len(pieces.decode(piece, 0)) == 2
    for at in range(len(piece)):
        for damaged in piece[:at], piece[:at] + bytes([piece[at] ^ 4]) + piece[at + 1 :]:
            with pytest.raises((Corrupted, UnsupportedVersion)):
                pieces.decode(damaged, 0)


def site_with(**options):
    site, config = Site(Group(1, Clock())), QueueConfig.from_user({"partitions": 1, **options})
    site.send(commands.encode_configure(1, 0, 1, config))
    site.open()
    return site


def move_to(site, target, number=1):
    Transfer(number, site.group, target, 1).run()
    site.group = target


def test_a_removal_that_was_planned_before_a_move_and_back_is_refused():
    def plan():
        arrival = home.machine.partition_state(1, 0).arrival
        return encode_remove_messages(1, 0, arrival, KEY_DELETED, ranges=[(0, 1)])

    site = site_with(retain="log", index_keys=True)
    home = site.group
    site.send(b"\x01", site.batch(0, [b"value"], keys=[b"key"]))
    stale = plan()
    move_to(site, Group(2, home.clock))
    move_to(site, home, number=2)
    assert isinstance(site.send(stale), Busy)
    assert site.send(plan()) == Removed(1)


def test_a_message_whose_expiry_a_tick_has_postponed_is_not_delivered_after_a_move(monkeypatch):
    monkeypatch.setattr(tick, "STEP_WORK", 2)
    site = site_with()
    site.send(b"\x01", site.batch(0, [b""] * 20, expire=range(1, 21)))
    site.group.clock.now += SECOND
    site.group.tick()
    move_to(site, Group(2, site.group.clock, skew=-9 * SECOND))
    assert site.partition(0).backlog.messages
    assert site.receive(0, 1, 0, "default", 20) == []


def test_replicas_evict_the_same_producer_in_a_group_whose_time_is_slightly_behind():
    site = site_with()
    for producer in (1, 2):
        site.send(b"\x01", site.batch(0, [b""], producer=producer))
    behind = Clock()
    behind.now -= 50_000
    move_to(site, Group(2, behind))
    site.group.state._producer_order.oldest()
    site.send(b"\x01", site.batch(0, [b""], producer=2, sequence=1))
    states = site.group.state, copy_of(site.group.machine)._state
    assert len({each._producer_order.oldest() for each in states}) == 1


def large_site(messages):
    """Producers, dedup ids, timers, deliveries, retries and dead letters, all in proportion."""
    site = site_with(dedup_window=60, ordering="key", visibility_timeout=60)
    for first in range(0, messages, 20):
        numbers = range(first, first + 20)
        names = [b"%16d" % number for number in numbers]
        options = {"keys": names, "dedup_hashes": names, "expire": [90 * SECOND + n for n in numbers]}
        site.send(b"\x01", site.batch(0, [b""] * 20, **options))
    for producer in range(1, messages // 4):
        site.send(commands.encode_open_producer(1, 0, producer, epoch=0, opener=producer))
    for number in range(1, messages // 4):
        (delivery,) = site.receive(0, 2 * number, 0, "default", 3)
        options = {"delay_us": SECOND, "reject": number % 2 == 0}
        start = delivery.ranges[0][0]
        site.settle(commands.encode_nack, 0, 2 * number + 1, delivery, [(start, start + 1)], **options)
    return site


def calls_of(step):
    calls = 0

    def count(*_):
        nonlocal calls
        calls += 1

    sys.setprofile(count)
    try:
        step()
    finally:
        sys.setprofile(None)
    return calls


def work_per_command(messages):
    site = large_site(messages)
    transfer = Transfer(1, site.group, Group(2, site.group.clock, skew=SECOND), 1)
    transfer.begin()
    transfer.copy()
    work = {"fence": calls_of(transfer.fence), "load": 0, "source load": 0}
    list(transfer.state_steps(transfer.encoded_state()))
    while transfer.transit.loaded is None:
        work["load"] = max(work["load"], calls_of(transfer.load))
    fenced = transfer.source.machine.transit(1, 0)
    while fenced.loaded is None:
        step = calls_of(lambda: transfer.send(transfer.source, move_commands.LOAD))
        work["source load"] = max(work["source load"], step)
    transfer.source.follower = copy_of(transfer.source.follower)
    site.group.clock.now += 1_000
    steps = transfer.verify, transfer.activate, transfer.unfence
    return work | {step.__name__: calls_of(step) for step in steps}


def test_the_work_of_a_command_does_not_grow_with_the_state(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1_024)
    monkeypatch.setattr(chunks, "BATCH_ROWS", 32)
    monkeypatch.setattr(rebase, "STEP_ROWS", 32)
    monkeypatch.setattr(loading, "LOAD_STEPS", 1)
    monkeypatch.setattr(deliveries, "CROWDED", 0)
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", 16)
    monkeypatch.setattr("raftq.broker.queue.structures.packed_rows.CHUNK_ROWS", 32)
    monkeypatch.setattr("raftq.broker.queue.ordering.key_fifos.LOOSE_MAX", 16)
    small, large = work_per_command(500), work_per_command(2_000)
    assert {name: (small[name], work) for name, work in large.items() if work > 1.6 * small[name]} == {}


def test_a_guest_receives_only_from_the_partition_that_it_moves_with():
    site = site_with(partitions=2)
    site.send(commands.encode_configure(1, 1, 1, site.partition(0).config))
    site.send(b"\x01", encode([b""], queue=1, partition=1))
    guest = site.send(move_commands.encode_open_guest(move_commands.OpenGuest(1, 0, 7, 7, 0, 0))).session
    taker = commands.DeliverRequest(guest, 0, 1, 1, 1, "default", 10)
    assert site.send(commands.encode_deliver([taker])).results[0].deliveries == ()
    Transfer(1, site.group, Group(2, site.group.clock), 1).run()
    site.group.restart()
