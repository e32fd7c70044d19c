"""A standby or a move of release 0.5.0 ends whole if the source's next leader has not split what the first had.

The tools are the release's. The target is a current node that imports as the release does.
"""

import asyncio
from functools import partial

import compat_split as split
import pytest
from compat_split_world import SPLIT_JOBS, WHOLE_JOBS, Cluster

from raftq.broker.server.admin import partition_export, partition_import

pytestmark = pytest.mark.simulation

INSIDE_A_BATCH = split.DEAD[2] + 1
"""A copy that ends here lacks two live messages of its last batch."""
AFTER_ALL_SINGLES = split.DEAD[-1] + 1


@pytest.fixture
def world(released, monkeypatch):
    """The leader n2 has split the batches of `jobs`, and n1 has not."""

    async def fill(client):
        await split.send_jobs(client, "jobs")
        await split.fail_some(client, "jobs")
        await client.create_queue("filler", audit_retention=0, compression="none")

    def without_overlaps(found, copied):
        return [(batch, header) for batch, header in found if batch.base_offset >= copied]

    monkeypatch.setattr(partition_import, "_not_yet_copied", without_overlaps)
    with Cluster(released, groups=1) as world:
        world.keep_whole("n1", 1)
        world.use(fill)
        world.lead("n2")
        world.age("filler", {("n1", "jobs"): WHOLE_JOBS, ("n2", "jobs"): SPLIT_JOBS})
        yield world
        assert not world.failures


def interrupt(world, monkeypatch, client, *, at, meanwhile=None):
    """Let the target import the offsets below `at` unknown to the tool, and then let n1 lead.

    Returns a list that gets the offset that the target had reached then.
    """
    copy_class = world.released("partition_copy").PartitionCopy
    copy_batches = copy_class.copy_batches
    as_piece = partition_export._as_piece
    stops = []

    def cut_short(found, *arguments):
        return as_piece([batch for batch in found if batch.base_offset < at], *arguments)

    async def interrupted(copy):
        if not stops:
            with monkeypatch.context() as patch:
                patch.setattr(partition_export, "_as_piece", cut_short)
                await copy._import(await copy._export(0))
            stops.append(copy._copied)
            copy._copied = 0  # The response was lost.
            await client.cluster.transfer(1, "n1")
            await asyncio.sleep(3)
            assert world.group("n1", 1).leading
            if meanwhile is not None:
                await meanwhile(client)
        await asyncio.wait_for(copy_batches(copy), 5)

    monkeypatch.setattr(copy_class, "copy_batches", interrupted)
    return stops


async def follow(released, source, target):
    await released("standby.mirror").StandbyMirror(source, target, "jobs").run(once=True)
    await target.cluster.promote("jobs")


async def move(released, source, target, *, is_fenced=False):
    """Does what `raftq federation move` does with a queue's part."""

    async def begin(client, operation, end):
        queue = await client.get_queue("jobs")
        reply = await client._call({"do": operation, "name": "jobs", "id": queue.id, "note": ""})
        [part] = reply["move"]["parts"]
        return {"group": part[end], "move": reply["move"]["move"], "queue": queue.id, "partition": 0}

    await target.create_queue("jobs", audit_retention=0, compression="none")
    exported = await begin(source, "begin_export", "source")
    imported = await begin(target, "begin_import", "target")
    module = released("partition_copy")
    copy = module.PartitionCopy((source._call, exported), (target._call, imported))
    if is_fenced:
        await copy.fence()
    await module.copy_partitions([copy])
    await target._call({"do": "end_move", "move": imported["move"], "switch": True})


async def keep_more_history(client):
    await client.update_queue("jobs", audit_retention="1d")


@pytest.mark.parametrize(
    ("tool", "at", "meanwhile"),
    [
        pytest.param(follow, INSIDE_A_BATCH, None, id="standby-inside"),
        pytest.param(follow, AFTER_ALL_SINGLES, None, id="standby-after"),
        pytest.param(follow, AFTER_ALL_SINGLES, keep_more_history, id="standby-history"),
        pytest.param(move, AFTER_ALL_SINGLES, None, id="move-after"),
        pytest.param(partial(move, is_fenced=True), INSIDE_A_BATCH, None, id="fenced-inside"),
    ],
)
def test_the_copy_gets_every_dead_letter(world, monkeypatch, tool, at, meanwhile):
    async def scenario(source, target):
        stops = interrupt(world, monkeypatch, source, at=at, meanwhile=meanwhile)
        await tool(world.released, source, target)
        assert stops == [at]
        await split.consume_letters(target, "jobs")

    world.use(scenario, world.site("target"))


def test_the_copy_ends_if_its_last_batch_has_died_meanwhile(world, monkeypatch):
    async def settle_the_last_letter(client):
        await client.redrive("jobs")
        *others, last = await client.receive("jobs", max_messages=100, wait=60)
        assert last.offset == split.DEAD[-1]
        await client.nack(others, reject=True)
        assert world.kept_batches("n1", "jobs") == WHOLE_JOBS
        await client.ack([last])

    async def scenario(source, target):
        interrupt(world, monkeypatch, source, at=AFTER_ALL_SINGLES, meanwhile=settle_the_last_letter)
        await follow(world.released, source, target)
        assert [letter.body for letter in await target.dead_letters("jobs")] == split.LETTERS[:-1]

    world.use(scenario, world.site("target"))
    # Compaction may have dropped the dead batch by now.
    assert world.kept_batches("n1", "jobs") in (WHOLE_JOBS, WHOLE_JOBS[:-1])


def test_a_leader_sends_no_dead_message_of_a_batch_that_it_splits(world):
    target = world.site("target")
    world.lead("n1")
    world.use(partial(follow, world.released), target)
    queue = target.nodes["target"].metadata.queue("jobs").queue
    batches = target.group("target", 1).log.batches(queue, 0, 0, len(split.JOBS), 1 << 30)
    assert [(batch.base_offset, batch.count) for batch in batches] == SPLIT_JOBS
