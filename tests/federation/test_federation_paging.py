"""Goal: the ranges of a paged response are collected completely, whatever the page size."""

import asyncio
from operator import itemgetter
from types import SimpleNamespace

import pytest

from raftq.base.wire import operations as ops
from raftq.federation.mirrors.source_records import PagedRanges

LISTED = [(0, 2), (3, 20), (4, 6), (5, 7), (25, 26), (30, 40), (45, 50)]
END = 35


def paging_client(size):
    async def call(request):
        start = request["start"]
        left = [(max(low, start), high) for low, high in LISTED if high > start]
        return {"ranges": left[:size], "end": END if not start else 50}

    return SimpleNamespace(call=call)


@pytest.mark.parametrize("size", [1, 2, 3, 100])
@pytest.mark.parametrize(("start", "stop"), [(0, None), (0, 50), (5, 31), (20, 25), (7, 7)])
def test_every_offset_between_start_and_stop_is_found(size, start, stop):
    request = ops.UNSETTLED(start=0, name="q", partition=0)
    paged = PagedRanges(itemgetter("ranges"), start, stop)
    found = asyncio.run(paged.fetch(paging_client(size), request)).ranges
    wanted = range(start, END if stop is None else stop)
    assert set().union(*found) == {at for each in LISTED for at in range(*each) if at in wanted}
    assert all(found), "no range is empty"
