"""Goal: what follows each change (indexes, drafts, the node's view) equals what is rebuilt from the rows.

Method: seeded commands over few names; after each, a second machine is restored from a snapshot.
"""

from collections import Counter
from random import Random

import pytest
from metadata_driver import all_work, apply, create_groups, do_node_work, new_machine, report_of

from raftq.limits import LOG_LEVEL
from raftq.machine import finish
from raftq.metadata import commands as c
from raftq.metadata import encode
from raftq.metadata.watched import ABSENT, Overlay, WatchedDict
from raftq.placement.federation import MOVE_LABEL, Destination
from raftq.server.metadata_view import MetadataView

NAMES, USERS = "abcdefgh", ("ann", "bob")
WEST = Destination("west", "1" * 32, "raftq://west.invalid:7400")


def secured():
    machine = new_machine()
    apply(machine, c.ActivateLevel(LOG_LEVEL))
    create_groups(machine)
    apply(
        machine, c.CreateUser("admin", "v", "first", tuple(n.incarnation for n in machine.nodes()))
    )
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
    return (
        view.closed,
        view.standbys,
        view.homes,
        view.placements,
        view.sized_queues,
        view.restoring,
    )


def check_against_rows(machine):
    tables, queues = machine._tables, machine.queues()
    parts = [(each.creator, group) for each in queues for group in each.groups + each.adding]
    assert tables.load == Counter(group for _, group in parts)
    assert tables.load_by_creator == Counter(each for each in parts if each[0])
    assert tables.partitions_by_creator == Counter(creator for creator, _ in parts if creator)
    assert tables.queues_by_creator == Counter(each.creator for each in queues if each.creator)
    bases = (each.config.get("colocate_with") for each in queues)
    assert tables.colocated_with == Counter(filter(None, bases))
    assert list(machine.queues_after(3)) == [
        tables.queues[queue] for queue in sorted(tables.queues) if queue > 3
    ]
    for name in NAMES:
        sources = [each.queue for each in queues if each.config.get("dead_letter_queue") == name]
        assert sorted(each.queue for each in machine.forwarding_to(name)) == sources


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
        assert view.placements == {q.queue: q.placement for q in machine.queues() if q.placement}
        check_against_rows(machine)
        check_against_rows(restored)
    assert machine.next_queue > len(NAMES)


@pytest.mark.parametrize("seed", range(3))
def test_a_draft_foresees_replies_while_its_original_changes(seed):
    random, machine = Random(seed), secured()
    for _ in range(40):
        draft, twin = machine.draft(), new_machine()
        twin.restore(machine.snapshot())
        for _ in range(10):
            command, before, digest = (
                any_command(random, twin),
                [*twin.snapshot()],
                machine.digest(),
            )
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


def test_an_overlay_and_its_base_do_not_see_each_other():
    base = WatchedDict(a=1, b=2, c=3)
    overlay, former = Overlay(base), base.watch()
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
