"""A server frees old cycles, unless that would pause it for too long."""

import asyncio
import gc
import sys

import pytest

from raftq.base.env import loop


@pytest.mark.parametrize(("blocks", "expected"), [(500_000, 3), (50_000_000, 0), (0, 0)])
def test_a_server_collects_a_small_heap_periodically(blocks, expected, monkeypatch):
    collections, periods = [], []
    monkeypatch.setattr(gc, "freeze", collections.clear)
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    monkeypatch.setattr(gc, "collect", lambda: collections.append(len(periods)))
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: periods.append(None) or blocks)
    monkeypatch.setattr(loop, "raise_open_file_limit", lambda: None)
    monkeypatch.setattr(loop, "_FULL_COLLECTION_SECONDS", 0.001)

    async def three_periods():
        while len(periods) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    loop.run(asyncio.wait_for(three_periods(), 60), server=True)
    assert len(collections[:3]) == expected
