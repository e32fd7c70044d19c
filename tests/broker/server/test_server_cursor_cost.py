"""What one reader does costs the same beside any number of other cursors. The tests count calls, and not time."""

import asyncio
import sys

import pytest
from support.server_world import ServerCluster

from raftq.base.reserved_names import READS_ALL_CURSOR_PREFIX
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import skipped_offsets
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.partition import Partition

PARTITIONS = 8
OTHERS = 60


async def calls_of(operation):
    """The fewest of three runs, in the client and the node together. A periodic task may fall into one of them."""

    def count(*_):
        counts[-1] += 1

    counts, earlier = [], sys.getprofile()
    for _ in range(3):
        counts.append(0)
        sys.setprofile(count)
        try:
            await operation()
        finally:
            sys.setprofile(earlier)
    return min(counts)


@pytest.mark.parametrize("options", [{}, {"index_keys": True}], ids=str)
def test_opening_and_committing_do_not_visit_other_cursors(options):
    async def scenario(client):
        async def reopen():
            await client.reader("log", cursor="mine").open()

        async def costs():
            return [await calls_of(reopen), await calls_of(reader.commit)]

        await client.create_queue("log", retain="log", partitions=PARTITIONS, **options)
        await client.send_many("log", [b"event"] * 40, keys=[b"%d" % number for number in range(40)])
        if options:
            await client.delete_key("log", b"0")  # The node then computes lags too.
        reader = client.reader("log", cursor="mine")
        await reader.commit()
        alone = await costs()
        await asyncio.gather(*(client.reader("log", cursor=f"other-{number}").commit() for number in range(OTHERS)))
        assert len(await client.cursors("log")) == OTHERS + 1
        assert await costs() == pytest.approx(alone, rel=0.05)

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_a_listing_of_one_cursor_has_nothing_of_the_others():
    async def scenario(client):
        async def listed(cursor):
            return await client._call(ops.CURSORS(name="log", cursor=cursor))

        await client.create_queue("log", retain="log", partitions=2)
        await client.reader("log", cursor="all").commit()
        await client.reader("log", cursor="one", partition=0).commit()
        assert await listed("all") == {"cursors": {"all": [[0, 0], [1, 0]]}, "reading_all": ["all"]}
        assert await listed("one") == {"cursors": {"one": [[0, 0]]}}
        assert await listed("none") == {"cursors": {}}
        node = world.nodes["n1"]
        queue = node.metadata.queue("log")
        stored = node.host.groups[queue.groups[0]].machine.cursors(queue.queue, 0)
        [hidden] = [name for name in stored if name.startswith(READS_ALL_CURSOR_PREFIX)]
        assert await listed(hidden) == {"cursors": {}}

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_a_read_finds_the_markers_of_skipped_offsets_without_visiting_other_cursors():
    async def find():
        partition.cursors["reader-0"] += 1
        assert skipped_offsets.markers(partition) == [(5, 9)]

    partition = Partition(1, 0, 1, QueueConfig())
    partition.cursors["reader-0"] = 0
    assert skipped_offsets.markers(partition) == []
    partition.cursors[skipped_offsets.marker(5, 9)] = 0
    alone = asyncio.run(calls_of(find))
    for number in range(OTHERS):
        partition.cursors[f"reader-{number}"] = 0
    assert asyncio.run(calls_of(find)) == alone
    del partition.cursors[skipped_offsets.marker(5, 9)]
    assert skipped_offsets.markers(partition) == []
