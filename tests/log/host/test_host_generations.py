"""Histories, the file that stores them, and the identity that a relocation gives."""

import random

import pytest

from raftq.base.wire import cbor, handshake
from raftq.base.wire.handshake import RUNS_MAX, DirectoryGeneration, DirectoryLineage, ExpectedMember, PeerHello
from raftq.broker.server.replicas.relocation import relocated
from raftq.errors import InvalidArgument, ProtocolError
from raftq.log.host import identity as identities
from raftq.log.host.generations import PATH, GenerationStore, advanced_history, history_includes
from raftq.log.host.identity import Identity, Member
from raftq.sim.environment.entropy import SimEntropy
from raftq.sim.environment.sim_disk import SimDisk


def after(history, *runs):
    for run in runs:
        history = advanced_history(history, run)
    return history


def test_a_copy_never_catches_up_by_writing_or_restarting():
    backup = after((), 1, 1, 2)
    for original in (after(backup, 2), after(backup, 3)):
        assert history_includes(original, backup[-1])
        for copy in (backup, after(backup, *[9] * 100), after(backup, *range(9, 9 + RUNS_MAX - 3))):
            assert not history_includes(copy, original[-1])


def test_a_peer_that_missed_more_runs_than_a_history_holds_has_no_objection():
    seen = after((), 1)
    assert history_includes(after(seen, *range(2, 100)), seen[-1])


def new_disk(seed=1):
    return SimDisk(lambda _, callback: callback(), SimEntropy(seed, "disk"))


@pytest.mark.parametrize("seed", range(20))
def test_a_power_loss_never_takes_a_synced_generation_back(seed):
    disk, choose, synced = new_disk(seed), random.Random(seed), None
    for run in range(1, 40):
        store = GenerationStore(disk)
        assert history_includes(store.history, synced)
        for _ in range(choose.randrange(4)):
            store.write_history(advanced_history(store.history, run))
            store.write_seen(7, 0, DirectoryGeneration(1, run), [7])
            if choose.randrange(2):
                store.sync(lambda error: None)
                synced = store.history[-1]
        disk.power_loss()


def test_one_damaged_sector_costs_no_history():
    disk = new_disk()
    GenerationStore(disk).write_history(history := after((), 1, 2, 2))
    disk.flip_bit(PATH, 4096 + 20)
    assert GenerationStore(disk).history == history


def test_a_torn_write_leaves_the_previous_history():
    store = GenerationStore(disk := new_disk())
    store.write_history(history := after((), 1))
    store.write_history(after(history, 1))
    for position in (0, 8192):
        disk.flip_bit(PATH, position + 20)
    assert GenerationStore(disk).history == history


def test_records_of_former_members_are_reused_and_a_recovery_voids_all():
    store = GenerationStore(disk := new_disk())
    for incarnation in range(10, 200):
        store.write_seen(1, 0, DirectoryGeneration(5, incarnation), [1, incarnation])
        store.write_seen(incarnation, 0, DirectoryGeneration(6, 1), [1, incarnation])
    store = GenerationStore(disk)
    assert [store.seen(each, 0) for each in (1, 198, 199)] == [(5, 199), None, (6, 1)]
    assert store.seen(1, 1) is None
    assert len(disk.contents(PATH)) < 17_000


def test_a_lineage_survives_the_wire_and_a_malformed_one_is_refused():
    history = after((), *range(2**64 - 50, 2**64 - 1))
    lineage = DirectoryLineage(3, history, ExpectedMember("n2", "h" * 255, 7500, 8), DirectoryGeneration(4, 5), 6, True)
    body = handshake.encode_peer_hello(hello := PeerHello((1,), (), 1, "n1", 2, 3, lineage))
    assert handshake.decode_peer_hello(body) == hello
    for wrong in ({"history": b"x"}, {"history": []}, {"seen": [1]}, {"expects": [1, 2, 3, 4]}):
        with pytest.raises(ProtocolError):
            handshake.decode_peer_hello(cbor.encode(cbor.decode(memoryview(body)) | wrong))


def at(host, names=("n1", "n2")):
    return [Member(name, host, 7500 + number, number + 1) for number, name in enumerate(names)]


def member(name, cluster=77):
    return Identity(name, int(name[1]), 0, cluster, "active", tuple(at("old")), level=2)


def test_every_directory_of_a_set_gets_the_same_id_however_often_it_is_relocated():
    direct = relocated(member("n1"), at("new"))
    corrected = relocated(relocated(member("n2"), at("typo")), reversed(at("NEW")))
    assert direct.cluster == corrected.cluster != 77
    assert relocated(direct, at("new")) == direct
    assert (direct.first_cluster, direct.former, direct.level) == (77, (), 9)
    identities.save(disk := new_disk(), direct)
    assert identities.stored(disk, boot=0) == direct


def test_other_addresses_clusters_and_recoveries_get_other_ids():
    moved = relocated(member("n1"), at("new"))
    found = [
        moved,
        relocated(member("n1"), at("old")),
        relocated(member("n1", cluster=78), at("new")),
        relocated(moved.recovered(cluster=90, replica=9), at("new")),
        relocated(moved.recovered(cluster=91, replica=9), at("new")),
    ]
    assert len({77, *(each.cluster for each in found)}) == 6
    assert found[-1].first_cluster == 77


@pytest.mark.parametrize(
    ("members", "words"),
    [
        (at("new", ["n1"]), "exactly the members"),
        (at("new", ["n1", "n2", "n3"]), "exactly the members"),
        ([Member("n1", "a", 1), Member("n2", "A", 1)], "same peer address"),
    ],
)
def test_a_wrong_list_is_refused(members, words):
    with pytest.raises(InvalidArgument, match=words):
        relocated(member("n1"), members)
