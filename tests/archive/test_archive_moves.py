"""The audit of a log archive finds what a partition move loses, repeats or alters."""

from functools import partial

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit
from support.archive_world import archive, intervals
from support.move_faults import importing, lose_dead_letters, moved_once, sending_state, settle_one, with_other_body
from support.server_moves import groups_of, move
from support.server_world import ServerCluster

from raftq.archive.writer import IntervalSizes
from raftq.sim.backups.store import MemoryStore


def archived_move():
    """Nearly every entry is an interval."""
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(partial(moved_once, world=world))
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_us=0))
    return store


def moves_of(report):
    return next(each for each in report.audits if each.name == "moves")


def test_a_message_that_is_delivered_after_a_move_has_its_time_in_queue():
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"waits")
        await move(client, "q", group=3 - (await groups_of(client, "q"))[0])
        assert await client.receive("q")

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)
        world.run(1)  # The closed client's message is requeued, and both archives must have that.
        archive(world, whole := MemoryStore())
        archive(world, divided := MemoryStore(), sizes=IntervalSizes(interval_us=0))
    assert audit(whole).activity[0]["time_in_queue_ms"]
    assert audit(divided).activity == audit(whole).activity


def test_a_clean_move_passes_and_a_gap_in_it_is_no_violation():
    report = audit(store := archived_move())
    assert report.verdict == "passed"
    assert moves_of(report).figures == {"states_compared": 1, "batches_compared": 6}
    for each in intervals(store, 1) + intervals(store, 2):
        data = store.files.pop(name := each.chunks[0].name)
        assert audit(store).verdict == "incomplete", name
        store.files[name] = data


@pytest.mark.parametrize(
    ("fault", "change", "text"),
    [
        (importing, lambda _: None, "still needed but are not in the group's log"),
        (importing, with_other_body, "1 batches, the first here, differ"),
        (sending_state, settle_one, "it had (ready), and arrived with (settled)"),
        (sending_state, lose_dead_letters, "it had (dead"),
    ],
)
def test_a_faulty_move_fails_also_with_saved_results(fault, change, text):
    with fault(change):
        store = archived_move()
        reports = audit(store), audit(store)
    for report in reports:
        assert (report.verdict, report.proven) == ("failed", [])
        assert text in moves_of(report).findings[0].detail
