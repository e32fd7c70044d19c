"""A snapshot stores every field of the state, unless the field is declared as derived."""

import pytest
from queue_random import RandomRun
from queue_world import Client, all_bytes, copy_of

from raftq.broker.queue.commands import encode_configure, encode_subscribe
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.move_commands import BEGIN, FOLLOW, STAGE, Move, encode_move
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.snapshots.encoding import DERIVED
from raftq.broker.queue.state.partition import FoldProgress


@pytest.fixture(scope="module")
def machine():
    random_run = RandomRun(1)
    random_run.world.apply(encode_activate_level())
    random_run.world.operate(encode_subscribe, subscription="some", start="latest", filter='{"a":[1]}')
    for _ in range(60):
        random_run.step()
    Client(random_run.world)  # The run may have ended every session.
    random_run.world.apply(encode_move(Move(BEGIN, queue=99, partition=0, move=1)))
    standby = {"queue": 98, "partition": 0, "move": 1, "stream": 1}
    random_run.world.apply(encode_configure(98, 0, 1, QueueConfig()))
    random_run.world.apply(encode_move(Move(FOLLOW, **standby)))
    random_run.world.apply(encode_move(Move(STAGE, **standby)))
    return random_run.world.machine


@pytest.mark.parametrize("owner", DERIVED, ids=lambda owner: owner.__name__)
def test_every_slot_is_encoded_or_declared_derived(owner, machine, monkeypatch):
    read = set()

    def note(self, name):
        read.add(name)
        return object.__getattribute__(self, name)

    for partition in machine._state.partitions.values():
        partition.saved = b""  # Otherwise an earlier snapshot's bytes are used again.
    monkeypatch.setattr(owner, "__getattribute__", note)
    all_bytes(machine)
    read -= {"saved"} & DERIVED[owner]  # It stands for the others until they change.
    assert set(owner.__slots__) - read == DERIVED[owner]


def owners(state):
    yield state.shared
    yield from state.sessions.values()
    yield from state.transits.values()
    for partition in state.partitions.values():
        yield from (partition.bounds, partition.backlog, partition.timers)
        yield from (partition, partition.origins, partition.evicted)
        if partition.has_filtered:
            yield partition.filters
        yield from partition.producers.values()
        yield from partition.subscriptions.values()


def test_every_number_and_text_is_restored(machine):
    """A field that a short run leaves at its default would hide a missing line, so each is changed."""
    original = copy_of(machine)
    for partition in original._state.partitions.values():
        partition.unshare()
        partition.folding = FoldProgress(is_folding=True, fold_from=2, refold_from=1)
    changed = []
    for owner in owners(original._state):
        for name in set(owner.__slots__) - DERIVED[type(owner)]:
            value = getattr(owner, name)
            if value == 0 and name not in {"start", "number", "is_fair"}:
                setattr(owner, name, type(value)(1))
                changed.append(name)
    assert {"owner", "retention_us", "sealed"} <= set(changed)
    for ours, theirs in zip(owners(original._state), owners(copy_of(original)._state), strict=True):
        for name in set(ours.__slots__) - DERIVED[type(ours)]:
            if isinstance(getattr(ours, name), int | str | bytes | FoldProgress):
                assert getattr(ours, name) == getattr(theirs, name), name
