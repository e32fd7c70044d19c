"""Clusters of release 0.2.0 report less about a partition, and mirrors derive the rest."""

import asyncio
from types import SimpleNamespace

import pytest
from federation_world import audit, bodies, simulate, take_all

from raftq.base.batch import ALWAYS_REPEATED, encode
from raftq.base.wire import operations as ops
from raftq.client.partitions import Columns, PartitionClient, StoredBatch
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.copying.compat import forgotten_discards
from raftq.federation.copying.duplicates import DuplicateFinder
from raftq.federation.copying.publish_options import OptionHistory, PublishOptions
from raftq.federation.mirrors.mirror import producer_name

ADDED = ("options", "earlier_options", "lead", "holds", "recorded_from", "repeated")


@pytest.mark.parametrize(
    ("holds", "drops", "expected"),
    [(["hold"], False, range(3, 8)), (["hold"], True, range(8, 8)), ([], False, range(8, 8))],
)
def test_only_what_a_hold_keeps_is_known_to_be_discarded(holds, drops, expected):
    page = {"earliest": 8, "starts": [["default", 0], ["hold", 3]]}
    found = forgotten_discards(page, holds, drops=drops)
    assert (found.start, found.stop) == (expected.start, expected.stop)


def test_a_new_leaders_records_decide_after_an_old_leaders_first_page():
    """Offset 2 reused the id after a short window had passed, so a guess by today's window would drop it."""
    pages = {0: {"end": 3, "discarded": [(1, 2)]}, 2: {"end": 3, "discarded": [], "repeated": [], "recorded_from": 0}}

    async def call(request):
        return pages[request["start"]]

    data = encode([b"body"], queue=1, partition=0, dedup_hashes=[b"d" * 16])
    batches = [
        StoredBatch(partition=0, base_offset=offset, log_time=log_time, data=data)
        for offset, log_time in enumerate([100, 101, 130])
    ]
    queue = QueueInfo(name="q", id=1, groups=(1,), config={}, open_partitions=1)
    finder = DuplicateFinder(SimpleNamespace(call=call), queue, partition=0)
    history = OptionHistory(PublishOptions(dedup_window_us=60))
    assert asyncio.run(finder.among(batches, range(3), history)) == {1}


def test_the_audit_finds_a_discarded_copy_that_is_not_reported(monkeypatch):
    call = PartitionClient.call

    async def released_call(client, request, *others, **options):
        assert request["do"] != ops.UNDELIVERED.name
        reply = await call(client, request, *others, **options)
        if request["do"] == ops.UNSETTLED.name:
            return {name: value for name, value in reply.items() if name not in ADDED}
        return reply

    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q")
            await a.send_many("q", [b"0", b"1"], timestamp=1)
            await b.create_queue("q", dedup_window=60)
            name = await producer_name(a, await a.queue_info("q"))
            writer = await b.writer(await b.queue_info("q"), 0, name)
            for body, dedup in (b"0", None), (b"1", ALWAYS_REPEATED):
                writer.write(Columns([body], times=1_000_000, dedup_hashes=[dedup]))
                await writer.flush()
            monkeypatch.setattr(PartitionClient, "call", released_call)
            assert await audit(a, b) == {"matched": 1, "undeliverable": 1}
            assert bodies(await take_all(b)) == [b"0"]

    simulate(scenario, members="", outsiders="ab")
