"""Columns of keys, priorities and timestamps keep only what live messages need."""

from random import Random

import pytest
from queue_folded import KINDS, FoldedTwins, fold
from queue_groups import Group, Transfer
from queue_site import Site
from queue_twins import use_same_draws, use_small_steps
from queue_world import SECOND

from raftq.broker.queue import commands
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import state_stream
from raftq.broker.queue.ordering import per_key, traits
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.ranges import union


@pytest.fixture
def _small_pages(monkeypatch):
    monkeypatch.setattr(traits, "PAGE_VALUES", 6)
    monkeypatch.setattr(traits, "PAGE_RUNS", 3)
    monkeypatch.setattr(traits, "MOVED_VALUES", 20)


def members(ranges):
    return [offset for start, stop, *_ in ranges for offset in range(start, stop)]


def check_reads(column, model, start, stop):
    kept = [at for at in range(start, stop) if at in model]
    ones = [at for at in kept if model[at] == 1]
    values = [model.get(at, 0) for at in range(start, stop)]
    assert column.values(start, stop) == [column[at] for at in range(start, stop)] == values
    runs = list(column.runs(start, stop))
    assert members(runs) == kept
    assert [(low, value) for low, _, value in runs] == [
        (at, model[at]) for at in kept if at == start or model.get(at - 1) != model[at]
    ]
    assert members(column.where(1, start, stop)) == ones
    assert column.count(0, start, stop) == len(kept) - len(ones)
    assert column.find(1, start, stop) == min(ones, default=stop)
    assert column.end_of_last(1, start, stop) == max(ones, default=start - 1) + 1
    assert column.last_with(1, stop, 3) == [at for at in model if at < stop and model[at]][:-4:-1]
    assert column.skip_folded(start, stop) == min(kept, default=stop - 1)
    taken = []
    assert column.take(1, start, stop, 3, taken) == min(ones[3:], default=stop)
    assert members(taken) == ones[:3]
    assert column.edges(1, start, stop, len(ones[:3])) == [e for part in union(t[:2] for t in taken) for e in part]


@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("seed", range(4))
def test_a_folded_column_reads_like_a_dict(seed):
    draw, column, model = Random(seed), MessageColumn("B"), {}
    for end in range(20, 1_000, 20):
        values = draw.choices((0, 1), k=20)
        column.append(values)
        model.update(enumerate(values, end - 20))
        before, frozen = dict(model), column.encoded()
        gone = union((at, min(at + draw.randrange(20), end)) for at in draw.sample(range(end), 3))
        for _ in range(end // traits.MOVED_VALUES):
            column.fold(gone)
        column.forget_below(draw.randrange(end) // 3)
        model = {at: model[at] for at in members(gone.missing(column.first, end)) if at in model}
        restored = MessageColumn("B")
        run(restored.restore(*frozen))
        check_reads(restored, before, restored.first, end)
        for _ in range(4):
            check_reads(column, model, *sorted(draw.sample(range(column.first, end + 1), 2)))


@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize("seed", [*range(len(KINDS)), *(pytest.param(n, marks=pytest.mark.soak) for n in range(7, 70))])
def test_folding_changes_nothing_that_clients_see(seed, monkeypatch):
    use_same_draws(monkeypatch)
    if seed % 2:
        use_small_steps(monkeypatch)
        monkeypatch.setattr(per_key, "_LOOK_AHEAD", 3)
    twins = FoldedTwins(seed)
    for step in range(1_000):
        twins.step()
        if step % 10 == 9:
            twins.check()
            if step >= 249 and twins.folded:
                break
    assert twins.folded or seed >= len(KINDS)


@pytest.mark.parametrize("kind", KINDS[:4])
def test_scattered_dead_letters_cost_only_their_own_values(kind):
    site, every = Site(Group()), 2_000
    group, queue = site.group, site.queues[0]
    site.send(commands.encode_configure(queue, 0, 1, QueueConfig.from_user(kind)))
    site.open()
    dead = range(every - 1, 5 * every, every)
    for number, last in enumerate(dead):
        site.send(b"\x01", site.batch(0, [b""] * every, keys=[b"%d" % number] * every, times=[-1] * every))
        group.clock.now += 2 * SECOND
        group.tick()
        (held,) = site.receive(0, 3 * number + 1, 0, "default", every)
        site.settle(commands.encode_ack, 0, 3 * number + 2, held, [(last + 1 - every, last)])
        site.settle(commands.encode_nack, 0, 3 * number + 3, held, [(last, last + 1)], reject=True)
    unfolded = b"".join(group.machine.snapshot())
    fold(site, 0)
    folded = b"".join(group.machine.snapshot())
    assert site.partition(0).traits.size < 20 * len(dead)
    assert len(folded) < len(unfolded) - 3 * every
    assert [state_stream.expand_delta(each, [unfolded]) for each in state_stream.encode_delta(folded, unfolded)] == [
        folded
    ]

    site.group = Group(2, group.clock, skew=900 * SECOND)
    Transfer(1, group, site.group, queue).run()
    where = {"queue": queue, "partition": 0}
    site.send(commands.encode_subscribe(commands.SESSIONLESS, subscription="late", start="earliest", **where))
    site.send(commands.encode_redrive(commands.SESSIONLESS, subscription="default", **where))
    site.group.tick()
    site.open()
    for number, name in enumerate(["late", "default"], 1):
        (held,) = site.receive(1, number, 0, name, every)
        assert members(held.ranges) == list(dead)
