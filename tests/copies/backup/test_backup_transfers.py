"""Transfers overlap, within their limits, and leave the loop free."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from raftq.base.env.threads import offload, set_threads
from raftq.base.limits import MIB
from raftq.copies.backup.repository import BYTES_MAX, REQUESTS_MAX, THREADS, ReadAhead, SavedPiece, Transfers


@pytest.mark.parametrize(("size", "at_once"), [(1, REQUESTS_MAX), (BYTES_MAX // 3, 3), (2 * BYTES_MAX, 1)])
def test_transfers_are_limited_in_number_and_bytes(size, at_once):
    all_running, ended = threading.Barrier(at_once + 1), []

    async def main():
        set_threads(THREADS)
        transfers = Transfers()
        for _ in range(at_once):
            await transfers.start(size, lambda: all_running.wait(60), lambda: ended.append(1))
        one_more = asyncio.ensure_future(transfers.start(size, int, lambda: ended.append(1)))
        await asyncio.sleep(0)
        assert not one_more.done()
        await offload(all_running.wait, 60)
        await one_more
        await transfers.finish()

    asyncio.run(main())
    assert len(ended) == at_once + 1


def test_a_failure_is_never_forgotten():
    async def main():
        transfers = Transfers()
        await transfers.start(1, lambda: 1 / 0, int)
        for call in transfers.finish, transfers.finish, lambda: transfers.start(1, int, int):
            with pytest.raises(ZeroDivisionError):
                await call()

    asyncio.run(main())


def test_pieces_are_read_ahead_and_once():
    first_four, reads = threading.Barrier(4), []

    def get(digest):
        reads.append(int(digest))
        if int(digest) < 4:
            first_four.wait(60)
        return digest

    async def main():
        set_threads(THREADS)
        pieces = [SavedPiece([(at, at + 1)], 2 * MIB, str(at)) for at in range(10)]
        reader = ReadAhead(SimpleNamespace(get=get), pieces)
        assert (await reader.get(0), sorted(reads)) == ("0", [0, 1, 2, 3])
        assert [await reader.get(at) for at in range(1, 10)] == list("123456789")

    asyncio.run(main())
    assert sorted(reads) == list(range(10))
