"""The comparison of a copy with its source, on random histories of which each side has compacted a part."""

import asyncio
from random import Random

import pytest

from raftq.base.batch import encode, read_header
from raftq.broker.queue.moving import pieces
from raftq.copies.backup.comparison import CopyDiffers, proven_end


def history(random, start, stop):
    """Returns batches by their first offset."""
    batches = {}
    while start < stop:
        bodies = [random.randbytes(8) for _ in range(min(random.choice([1, 1, 5]), stop - start))]
        batches[start] = encode(bodies, queue=1, partition=0)
        start += len(bodies)
    return batches


def stored_messages(random, batches):
    """Compact some batches, and return the first offset and the data of each remaining message's batch."""
    share = random.choice([0, 0.05, 0.3, 1])
    return {
        offset: (start, data)
        for start, data in batches.items()
        if random.random() < share
        for offset in range(start, start + read_header(data).count)
    }


class Copy:
    def __init__(self, messages):
        self.messages = messages

    async def newest_below(self, stop):
        below = [offset for offset in self.messages if offset < stop]
        return range(max(below), max(below) + 1) if below else range(0)

    async def match(self, source, offset):
        if offset not in self.messages:
            return 0
        if self.messages[offset][1] != bytes(source.batch.data):
            raise CopyDiffers
        return offset + 1


@pytest.mark.parametrize("seed", range(4))
def test_the_newest_shared_message_decides_and_a_compacted_one_proves_nothing(seed):
    random = Random(seed)

    async def check():
        fork = random.choice([100, random.randrange(100)])
        common = history(random, 0, fork)
        copy = stored_messages(random, common | history(random, fork, 100))
        source = stored_messages(random, common | history(random, fork, 120))

        async def read(offsets):
            found = sorted({source[offset] for offset in offsets if offset in source})[:3]
            data = pieces.encode([(start, 1, each) for start, each in found]) if found else b""
            return {"data": data, "released": min(source, default=120)}

        newest = max(copy.keys() & source.keys(), default=-1)
        if newest >= fork:
            with pytest.raises(CopyDiffers):
                await proven_end(read, 0, Copy(copy), 100)
        else:
            assert await proven_end(read, 0, Copy(copy), 100) == newest + 1

    for _ in range(50):
        asyncio.run(check())
