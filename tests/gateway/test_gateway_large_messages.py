"""A few compressed bytes can be a message of 15 MiB. Pages and receives stay within their reservations."""

import asyncio
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import wraps
from types import SimpleNamespace

import pytest
from dashboard_support import Visitor
from gateway_support import Site

import raftq
from raftq.base.limits import KIB, MIB
from raftq.client.reading.queue_reads import make_room
from raftq.gateway.sqs import polling, replies
from raftq.gateway.ui.routes import LARGE_PAGE_BYTES_MAX, PageMemory

# One such character makes Python keep four bytes for each of the others too.
CALL = b'{"task":"big","id":"a","args":["%s"]}' % ("x" * 15 * MIB + "\U0001f600").encode()


def in_event_loop(test):
    return wraps(test)(lambda: asyncio.run(test()))


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site, raftq.Client(site.url) as client:
        for name in ("waiting", "dead"):
            client.create_queue(name, partitions=1, compression="zstd", max_message_bytes=16 * MIB)
        for _ in range(3):
            client.send("waiting", CALL)
        for _ in range(10):
            client.send("dead", CALL)
            [message] = client.receive("dead", wait=30)
            message.nack(reject=True)
        client.update_queue("dead", max_message_bytes=KIB)
        yield site.gateway()


@pytest.mark.cluster
@pytest.mark.parametrize(
    "path",
    [
        "/ui/jobs/list?queue=waiting",
        "/ui/jobs/job?id=waiting:0:0",
        "/ui/queues/waiting/messages?q=needle",
        "/ui/queues/dead/dead",
    ],
)
def test_pages_of_large_messages_stay_within_one_reservation(endpoint, path):
    tracemalloc.start()
    try:
        with ThreadPoolExecutor(2) as pool:
            responses = list(pool.map(lambda _: Visitor(endpoint).get(path), range(2)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 200 in {response.status for response in responses}
    assert 15 * MIB < peak < LARGE_PAGE_BYTES_MAX


@in_event_loop
async def test_only_pages_with_large_batches_wait_for_each_other():
    memory, events, may_end = PageMemory(), [], asyncio.Event()

    async def page(user, size):
        async with memory.reserved(user, reads_messages=True):
            await make_room(size)
            events.append(user)
            await may_end.wait()

    sizes = {"first": 16 * MIB, "second": 16 * MIB, "small": MIB}
    pages = [asyncio.create_task(page(*each)) for each in sizes.items()]
    await asyncio.sleep(0)
    assert events == ["first", "small"]
    may_end.set()
    await asyncio.gather(*pages)
    assert events == ["first", "small", "second"]


@in_event_loop
async def test_a_task_that_outlives_its_page_keeps_no_reservation():
    memory = PageMemory()
    async with memory.reserved("user", reads_messages=True):
        task = asyncio.create_task(make_room(16 * MIB))
    await task
    async with memory.reserved("user", reads_messages=True):
        await make_room(16 * MIB)  # It raises Busy if the task has kept it.


def test_a_receive_reserves_what_escaping_adds():
    body = b"\x01" * MIB
    lease = SimpleNamespace(message=SimpleNamespace(body=body, headers={}))
    response = replies.JSON.result("ReceiveMessage", {"Messages": [{"Body": body.decode()}]}, "id")
    assert polling._size_of([lease]) + KIB > len(response)
