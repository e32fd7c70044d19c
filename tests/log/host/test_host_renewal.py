"""A repaired replica's new core: it takes the old one's place without forgetting anything."""

import struct

import cbor2
import pytest
from host_world import HostCluster
from xxhash import xxh3_64

from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import COMMANDS, Command, build
from raftq.log.raft.messages import Append, SnapshotChunk


@pytest.fixture
def world():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.propose(leader, b"first")
        world.run(0.3)
        yield world


def alone(world):
    """A follower whose peers are played by hand: its process, its group, their replicas."""
    name = next(name for name in world.names if name not in world.leaders())
    for other in set(world.names) - {name}:
        world.kill(other)
    group = world.group(name)
    peers = [replica for replica in group.nodes if replica != group.replica]
    return world.machines[name].process, group, peers


def repaired(process, group):
    """What was repaired is more than the core can learn by itself."""
    process.call(group.maintenance.repair.repaired, renew_core=True)
    process.call(group.wake_for_maintenance)


def entries(chain, index, term, log_time, *headers):
    made = []
    for position, header in enumerate(headers):
        entry = build(
            previous_chain=chain,
            index=index + position,
            term=term,
            kind=COMMANDS,
            log_time=log_time,
            commands=(Command(header, b""),),
        )
        made.append(entry)
        chain = entry.chain
    return tuple(made)


def test_entries_that_are_not_written_yet_are_not_forgotten(world):
    process, group, (old, new) = alone(world)
    log, term, end = group.raft.log, group.raft.term, group.raft.last_index
    before = (end, log.last_term, log.last_chain)
    start = (log.last_chain, end + 1)
    void = entries(*start, term + 1, log.last_log_time, b"void 1", b"void 2")
    committed = entries(*start, term + 2, log.last_log_time, b"committed 1", b"committed 2")
    process.call(group.step, Append(old, group.replica, term + 1, *before, end, void))
    world.run(0.05)
    former = group.raft
    process.call(group.step, Append(new, group.replica, term + 2, *before, end + 2, committed))
    repaired(process, group)
    world.run(0.1)
    assert group.raft is not former
    assert group.quarantined is None
    assert [header for header, _ in group.machine.commands] == [b"first", b"committed 1", b"committed 2"]


def test_a_snapshot_that_was_just_received_is_installed_in_the_log(world):
    process, group, (leader, _) = alone(world)
    raft, index, chain = group.raft, 1_000, b"c" * 16
    piece = cbor2.dumps([[[b"from the snapshot", b""]], {}, 1])
    body = struct.pack("<I", len(piece)) + piece
    body += struct.pack("<IQ", 0xFFFFFFFF, xxh3_64(body).intdigest())
    received = raft.snapshot_received

    def received_and_repaired(index, *, valid):
        received(index, valid=valid)
        group.maintenance.repair.repaired(renew_core=True)

    raft.snapshot_received = received_and_repaired
    members = memberships.encode(raft.membership)
    what = (index, raft.term, chain, raft.log.last_log_time, members)
    chunk = SnapshotChunk(leader, group.replica, raft.term + 1, *what, 0, body, True, False)
    process.call(group.step, chunk)
    world.run(0.05)
    assert group.raft is not raft
    assert group.log.last_index == group.raft.last_index == index
    assert group.machine.commands == [[b"from the snapshot", b""]]


def test_a_new_core_begins_under_load_that_never_lets_the_disk_rest(world):
    leader = world.led()
    name = next(name for name in world.names if name != leader)
    group = world.group(name)
    former = group.raft

    def load(numbers):
        for number in numbers:
            world.propose(leader, b"%d" % number, b"x" * 300)
            world.run(0.0002)

    load(range(300))
    repaired(world.machines[name].process, group)
    load(range(300, 600))
    assert group.raft is not former
    world.run(0.3)
    assert group.applied_index == world.group(leader).applied_index
