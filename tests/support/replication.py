"""Waits for the replicas of a real cluster. An acknowledgement says only that a quorum has the entry."""

import asyncio

from raftq.past.verify import read_directory


async def replicated(data, seconds=60):
    """Return when the files of every replica below `data` hold, and mark as committed, all that was written.

    Call it while all nodes run, before a test reads their files or stops them.
    """
    paths = sorted(data.glob("*/group-*"))
    assert paths, f"{data} holds no replica"
    ends = {}
    for path in paths:
        ends[path.name] = max(ends.get(path.name, 0), read_directory(path).replica.last_index)
    async with asyncio.timeout(seconds):
        for path in paths:
            while read_directory(path).replica.commit_index < ends[path.name]:  # noqa: ASYNC110 - files send no event.
                await asyncio.sleep(0.02)
