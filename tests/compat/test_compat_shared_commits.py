"""The current client's transactions share commits on the nodes of a release."""

import asyncio

import pytest
from compat_processes import FIFTH, FIRST, WAIT_SECONDS, Nodes

import raftq

pytestmark = pytest.mark.cluster

JOBS = 16
STALE = 5


async def forward(client, job):
    async with client.transaction() as transaction:
        await transaction.send("out", job.body)
        await transaction.ack(job)
    return transaction.receipts[0]


async def forward_concurrently(url):
    async with raftq.AsyncClient(url, timeout=WAIT_SECONDS) as client:
        await client.create_queue("in", visibility_timeout=600)
        await client.create_queue("out", colocate_with="in")
        await client.send_many("in", [b"%d" % number for number in range(JOBS + 1)])
        first, *jobs = await client.receive("in", max_messages=JOBS + 1)
        await forward(client, first)  # The client looks the output queue up.
        await client.ack(jobs[STALE])
        calls = [forward(client, job) for job in jobs]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert results.pop(STALE).failed == (jobs.pop(STALE).receipt,)
        assert len({receipt.sent_batch for receipt in results}) == 2
        output = {each.offset: each.body async for each in client.reader("out", follow=False)}
        assert [output[receipt.offset] for receipt in results] == [job.body for job in jobs]
        assert len(output) == JOBS
        assert (await client.describe_queue("in")).depth == 0


@pytest.mark.parametrize("commit", [FIFTH, pytest.param(FIRST, marks=pytest.mark.soak)])
def test_transactions_share_a_commit_and_fail_separately(commit, tree_of, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", tree_of(commit))
        asyncio.run(forward_concurrently(nodes.url))
