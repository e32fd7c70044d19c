"""Goal: what is derived from the federation registry always agrees with its rows."""

import random
from collections import Counter

import pytest
from metadata_driver import FOUNDERS, apply, new_machine

from raftq.base.placement.federation_layout import Layout, Move
from raftq.broker.metadata import commands, encode
from raftq.errors import QueueNotEmpty

CLUSTERS, USERS = "abc", ("ann", "bob")


def secured_machine():
    machine, prepared = new_machine(), tuple(incarnation for _, incarnation in FOUNDERS)
    for level in (2, 3):
        apply(machine, commands.ActivateLevel(level=level))
    apply(machine, commands.CreateUser(name="root", verifier="v", mode="first", prepared=prepared))
    assert machine.is_secured
    return machine


def random_command(rng, machine):
    cluster, other = rng.sample(CLUSTERS, 2)
    name, user = f"q{rng.randrange(4)}", rng.choice(USERS)
    known, account = machine.federation[1].get(name), machine.directory.accounts.get(user)
    move = rng.choice([None, Move(cluster, other, "preparing")])
    layout = rng.choice([None, *[Layout({cluster: rng.randrange(9)}, (cluster,), move=move)] * 2])
    choices = {
        commands.PutFederationCluster(cluster, cluster * 32, "raftq://a:1", rng.random() < 0.5): 3,
        commands.RemoveFederationCluster(cluster): 1,
        commands.CreateUser(name=user, verifier="v"): 2,
        commands.DeleteUser(name=user, id=account.id if account else 1): 1,
    }
    put = commands.PutFederationQueue(name, known.revision if known else 0, layout, user)
    return rng.choices([*choices, put], [*choices.values(), 8])[0]


@pytest.mark.parametrize("seed", range(3))
def test_counts_and_indexes_agree_with_the_rows(seed, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.name_indexes.RECENT_CHANGES", 5)
    rng, machine, states, seen = random.Random(seed), secured_machine(), {}, Counter()
    for step in range(300):
        command = random_command(rng, machine)
        machine.draft().attempt(encode(random_command(rng, machine)))
        reply = apply(machine, command)
        if step % 70 == 0:
            machine.restore(iter(list(machine.snapshot())))
        tables, index = machine._tables, machine.registry_index
        rows = sorted(tables.federation_queues.values(), key=lambda row: row.revision)
        held = Counter(name for row in rows for name in row.layout.involved)
        assert tables.federated_on == dict(held)
        creators = Counter(row.user for row in tables.federation_creators.values())
        assert tables.federated_by == dict(creators)
        if isinstance(command, commands.RemoveFederationCluster):
            assert isinstance(reply, QueueNotEmpty) == (command.name in held)

        now = states[machine.version] = [dict(table) for table in machine.federation]
        version = rng.choice(list(states)[-10:])
        assert list(index.queues_after(version)) == [row for row in rows if row.revision > version]
        changed = index.changed_since(version)
        seen.update(complete=changed is not None, too_old=changed is None, created=bool(creators))
        for names, old, new in zip(changed or (), states[version], now, strict=False):
            assert names >= {name for name in old | new if old.get(name) != new.get(name)}
        assert index.changed_since(machine.version) == (set(), set())
    assert min(seen.values()) > 10
