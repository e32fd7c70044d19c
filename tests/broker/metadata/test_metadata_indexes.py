"""Goal: what follows each change (indexes, drafts, the node's view) equals what is rebuilt from the rows.

Method: seeded commands over few names; after each, a second machine is restored from a snapshot.
"""

from collections import Counter
from random import Random

import pytest
from metadata_driver import all_work, apply, create_groups, do_node_work, new_machine, report_of

from raftq.base import levels
from raftq.base.limits import FEATURE_LEVEL, SNAPSHOT_MAX_BYTES
from raftq.base.placement.federation_layout import Destination
from raftq.base.reserved_names import MOVE_LABEL
from raftq.base.security.account_rows import Account
from raftq.broker.metadata import Configure, Drop, encode, plain_cbor
from raftq.broker.metadata import commands as c
from raftq.broker.metadata.queue_lifecycle import MAX_ALL_CONFIG_BYTES
from raftq.broker.metadata.replies import Unfinished
from raftq.broker.metadata.watched_dict import ABSENT, CopyOnWriteDict, WatchedDict
from raftq.broker.server.metadata_view import MetadataView
from raftq.errors import Throttled
from raftq.log.machine import finish

NAMES, USERS = "abcdefgh", ("ann", "bob")
WEST = Destination("west", "1" * 32, "raftq://west.invalid:7400")


def secured():
    machine = new_machine()
    apply(machine, c.ActivateLevel(levels.QUEUE_HISTORY.level))
    create_groups(machine)
    apply(machine, c.CreateUser("admin", "v", "first", tuple(n.incarnation for n in machine.nodes())))
    assert machine.is_secured
    return machine


def any_config(random):
    options = {
        "partitions": random.randint(1, 3),
        "dead_letter_queue": random.choice(NAMES),
        "colocate_with": random.choice(NAMES),
        "dedicated": True,
        "partition_size": 5,
        f"label:{MOVE_LABEL}": "x",
    }
    return {name: value for name, value in options.items() if random.random() < 0.2}


def any_command(random, machine):
    name, user = random.choice(NAMES), random.choice(USERS)
    create = c.CreateQueue(name, any_config(random), creator=random.choice([user, ""]))
    account, queue = machine.directory.accounts.get(user), machine.queue_by_name(name)
    choices = [create, create, c.CreateUser(user, "v"), *map(report_of, all_work(machine))]
    if random.random() < 0.2:
        choices.append(c.CreateStandby(create, "1" * 32, 1, 1))
        choices.append(c.DeleteUser(user, account.id if account else 1))
    for move in machine.partition_moves()[-2:]:
        choices.append(c.EndMove(move.move, switch=True))
        choices += [c.MoveFollowed(move.move, group) for group in move.pending]
    if queue is not None:
        grown = queue.config | {"partitions": len(queue.groups) + 1}
        choices += [
            c.UpdateQueue(name, queue.config | any_config(random), queue.version),
            c.GrowQueue(name, grown, queue.version, same_groups=False),
            c.PartitionsAdded(queue.queue, queue.version),
            c.DeleteQueue(name, force=random.random() < 0.5),
            c.MovePartition(queue.queue, 0, random.randint(1, 3), at_least=1),
            c.CloseQueue(queue=queue.queue, name=name, destination=random.choice([WEST, None])),
            c.PromoteStandbys((queue.queue,), 1, force=True),
        ]
    return random.choice(choices)


def shown(view):
    return (view.closed, view.standbys, view.placements, view.sized_queues, view.restoring)


def check_against_rows(machine):
    tables, queues = machine._tables, machine.queues()
    parts = [(each.creator, group) for each in queues for group in each.groups + each.adding]
    assert tables.load == Counter(group for _, group in parts)
    assert tables.load_by_creator == Counter(each for each in parts if each[0])
    assert tables.partitions_by_creator == Counter(creator for creator, _ in parts if creator)
    assert tables.queues_by_creator == Counter(each.creator for each in queues if each.creator)
    bases = (each.config.get("colocate_with") for each in queues)
    assert tables.colocated_with == Counter(filter(None, bases))
    assert tables.colocation_bases == {
        each.queue: base for each in queues if (base := each.config.get("colocate_with"))
    }
    sizes = [(each.creator, len(plain_cbor.encode(each.config))) for each in queues]
    assert tables.config_bytes == sum(size for _, size in sizes)
    by_creator = sum((Counter({creator: size}) for creator, size in sizes if creator), Counter())
    assert tables.config_bytes_by_creator == by_creator
    for queue in queues:
        names = {queue.name}
        for each in queues * len(queues):
            pair = {each.name, each.config.get("colocate_with") or each.name}
            names |= pair if names & pair else set()
        assert tables.tied_by_name(queue) == [each for each in queues if each.name in names]
    assert machine.growing_queues() == [each for each in queues if each.adding]
    assert sorted(work[:2] for work in all_work(machine)) == [
        (each.queue, partition)
        for each in queues
        for partition, version in enumerate(each.reported)
        if version != each.version
    ]
    assert list(machine.queues_after(3)) == [tables.queues[queue] for queue in sorted(tables.queues) if queue > 3]
    for name in NAMES:
        sources = [each.queue for each in queues if each.config.get("dead_letter_queue") == name]
        assert sorted(each.queue for each in machine.forwarding_to(name)) == sources


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(3))
def test_indexes_and_the_view_equal_those_of_a_restored_machine(seed):
    random, machine, view = Random(seed), secured(), MetadataView()
    view.attach(machine)
    for _ in range(400):
        apply(machine, any_command(random, machine))
        do_node_work(machine)
        if random.random() < 0.02:
            machine.restore(machine.snapshot())
        restored, rebuilt = new_machine(), MetadataView()
        restored.restore(machine.snapshot())
        rebuilt.attach(restored)
        view.refresh()
        assert shown(view) == shown(rebuilt)
        assert vars(machine._index) == vars(restored._index)
        assert view.placements == {q.queue: q.placement for q in machine.queues() if q.placement}
        check_against_rows(machine)
        check_against_rows(restored)
    assert machine.next_queue > len(NAMES)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(3))
def test_a_draft_foresees_replies_while_its_original_changes(seed):
    random, machine = Random(seed), secured()
    for _ in range(40):
        draft, twin = machine.draft(), new_machine()
        twin.restore(machine.snapshot())
        for _ in range(10):
            command, before, digest = (any_command(random, twin), [*twin.snapshot()], machine.digest())
            outcome, reply = draft.attempt(encode(command)), apply(twin, command)
            assert repr(outcome.reply) == repr(reply)
            assert outcome.is_change == ([*twin.snapshot()][1:] != before[1:])
            if not outcome.is_change:
                twin.restore(iter(before))  # The version may have risen.
            assert finish(machine.digest_steps()) == digest
            apply(machine, any_command(random, machine))
            do_node_work(machine)


def test_steps_are_short_and_see_the_state_of_their_start():
    machine = secured()
    for number in range(320):
        apply(machine, c.CreateQueue(f"q{number}", {}))
    digest, steps, slices = machine.digest(), machine.digest_steps(), machine.snapshot()
    apply(machine, c.CreateQueue("later", {}))
    assert finish(steps) == digest
    assert sum(1 for _ in machine.digest_steps()) >= 20
    assert sum(1 for _ in machine.load(machine.snapshot())) >= 20
    loaded = finish(machine.load(slices))
    assert machine.queue_by_name("later") is not None
    loaded.install()
    assert machine.digest() == digest


def test_work_is_as_the_tables_ask_for_it_when_it_is_taken():
    machine = secured()
    first, second, third = (apply(machine, c.CreateQueue(name, {"partitions": 9})) for name in "abc")
    work = machine.work_for_group(machine.queue_by_name("a").groups[0])
    assert next(work)[:2] == (first.queue, 0)
    for each in all_work(machine):
        if each.queue == second.queue:
            apply(machine, report_of(each))
    apply(machine, c.DeleteQueue("a", force=True))
    assert {(type(each), each.queue) for each in work} == {(Drop, first.queue), (Configure, third.queue)}


def test_the_rows_that_a_snapshot_replaces_are_freed_in_steps():
    machine = secured()
    for number in range(640):
        apply(machine, c.CreateQueue(f"q{number}", {}))
    digest = machine.digest()
    assert sum(1 for _ in finish(machine.load(machine.snapshot())).discard()) == 5
    assert sum(1 for _ in finish(machine.load(machine.snapshot())).install()) == 5
    assert machine.digest() == digest


@pytest.mark.parametrize(("level", "left"), [(levels.QUEUE_HISTORY.level, [0]), (FEATURE_LEVEL, [3, 1, 0])])
def test_a_deleted_users_queues_are_released_in_steps_from_level_4(monkeypatch, level, left):
    monkeypatch.setattr("raftq.broker.metadata.accounts.FORGOTTEN_AT_ONCE", 2)
    machine = secured()
    for command in c.ActivateLevel(level), c.CreateUser("ann", "v"):
        apply(machine, command)
    apply(machine, c.GrantPermissions("ann", ("send",), "*"))
    for name in NAMES[:5]:
        apply(machine, c.CreateQueue(name, {}, creator="ann"))
    user = machine.directory.accounts["ann"].id
    for count in left:
        reply = apply(machine, c.DeleteUser("ann", user))
        assert sum(each.creator == "ann" for each in machine.queues()) == count
        expected = (Unfinished(), Account("ann", user, "")) if count else (None, None)
        assert (reply, machine.directory.accounts.get("ann")) == expected
        check_against_rows(machine)


def test_the_options_of_all_queues_fit_a_snapshot(monkeypatch):
    assert MAX_ALL_CONFIG_BYTES < 0.7 * SNAPSHOT_MAX_BYTES
    config = {"label:x": "x" * 89}  # 100 bytes.
    monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.MAX_ALL_CONFIG_BYTES", 300)
    machine = secured()
    apply(machine, c.ActivateLevel(FEATURE_LEVEL))
    apply(machine, c.CreateQueue("a", config, creator="admin"))
    assert isinstance(apply(machine, c.CreateQueue("b", config, creator="admin")), Throttled)
    for name in "bc":
        assert apply(machine, c.CreateQueue(name, config)).state == "creating"
    for command in c.CreateQueue("d", {}), c.UpdateQueue("b", config | {"paused": True}, 1):
        refusal = apply(machine, command)
        assert "a cluster has at most 300 bytes of queue options" in str(refusal)
        assert refusal.reason == "cluster_limit"
    assert apply(machine, c.UpdateQueue("b", {}, 1)).config_version == 2
    assert apply(machine, c.CreateQueue("d", {})).state == "creating"


def test_an_overlay_and_its_base_do_not_see_each_other():
    base = WatchedDict(a=1, b=2, c=3)
    overlay, former = CopyOnWriteDict(base), base.watch()
    base.update(a=0)
    base.pop("b")
    base.setdefault("d", 4)
    assert former == {"a": 1, "b": 2, "d": ABSENT}
    del overlay["c"]
    overlay["e"] = 5
    assert (dict(overlay), len(overlay)) == ({"a": 1, "b": 2, "e": 5}, 3)
    assert base == {"a": 0, "c": 3, "d": 4}
    base.clear()
    overlay.undo()
    assert (dict(overlay), len(overlay)) == ({"a": 1, "b": 2, "c": 3}, 3)
