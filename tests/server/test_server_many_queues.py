"""What a node does for one queue, or while nothing happens, does not grow with the number of queues."""

import cProfile
import pstats

import pytest
from secured_world import SecuredWorld

from raftq.server.admin import queues as queue_operations
from raftq.wire import cbor
from raftq.wire.frames import FrameKind

ADDED = 600
OPTIONS = {"partitions": 1, "semantics": "sqs", "dead_letter_queue": "bob-dead"}


def calls_of(work):
    profile = cProfile.Profile()
    profile.runcall(work)
    return pstats.Stats(profile).total_calls


def add_queues(wire, names):
    requests = [{"do": "create_queue", "name": name, "config": OPTIONS} for name in names]
    for heard in [wire.ask(FrameKind.CONTROL, cbor.encode(each)) for each in requests]:
        wire.reply(heard)


def costs(world, bob, admin):
    """Python calls by kind of work. The least of three leaves out the timers that fall into one."""
    busy = bob.control(do="metadata", queue="bob-busy")["queues"][0]

    def publish():
        world.run(0.1)
        bob.publish(busy, [bytes(200_000)])

    def last_page(operation):
        newest = world.nodes["n1"].metadata.machine.next_queue
        bob.control(do=operation, after=newest - 2)

    works = {
        "create": lambda: bob.create("bob-new", **OPTIONS),
        "update": lambda: bob.control(do="update_queue", name="bob-new", config={"delay": 1}),
        "list": lambda: last_page("list_queues"),
        "page of statistics": lambda: last_page("queue_stats"),
        "statistics": lambda: bob.control(do="queue_stats", name="bob-new"),
        "delete": lambda: bob.control(do="delete_queue", name="bob-new", force=True),
        "status": lambda: admin.control(do="status"),
        "publish": publish,
    }
    rounds = [{name: calls_of(work) for name, work in works.items()} for _ in range(3)]
    return {name: min(each[name] for each in rounds) for name in works}


@pytest.mark.slow
def test_no_work_grows_with_idle_queues():
    with SecuredWorld("n1") as world:
        world.add_user("bob", manage="bob-*", send="bob-*", receive="bob-*")
        world.call(lambda admin: admin.set_quota("bob", stored_bytes=10**9))
        bob, admin = world.login("bob"), world.login("admin")
        bob.create("bob-dead", partitions=1)
        bob.create("bob-busy", partitions=1)

        def measure():
            return costs(world, bob, admin) | {"idle": calls_of(lambda: world.run(10))}

        few = measure()
        add_queues(bob, [f"bob-{number}" for number in range(ADDED)])
        many = measure()
    grown = {name: many[name] - few[name] for name in few}
    assert max(grown.values()) < ADDED, grown


def test_a_user_finds_few_queues_among_many_in_slices(monkeypatch):
    monkeypatch.setattr(queue_operations, "SLICE_QUEUES", 2)
    with SecuredWorld("n1") as world:
        world.add_user("ann", receive="ann-*")
        admin = world.login("admin")
        for name in ("a", "b", "ann-1", "c", "d", "e", "ann-2", "f"):
            admin.create(name, partitions=1)
        ann = world.login("ann")
        for operation in ("list_queues", "queue_stats"):
            page = ann.control(do=operation, after=0)
            assert [each["name"] for each in page["queues"]] == ["ann-1", "ann-2"]
            assert page["next"] is None
        assert [each.control(do="status")["queues"] for each in (ann, admin)] == [2, 8]
