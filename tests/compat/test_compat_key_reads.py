"""Shared key reads and batches of unique jobs, while nodes of release 0.7.0 are upgraded."""

import asyncio

import pytest
from compat_load import restart, wait_for_level
from compat_processes import CURRENT, SEVENTH, Nodes

import raftq
from raftq.jobs import Jobs

pytestmark = pytest.mark.cluster

KEYS = [b"%d" % number for number in range(60)]


async def read_all(url):
    async with raftq.AsyncClient(url, timeout=90) as client:
        found = await asyncio.gather(*(client.read_key("log", key) for key in KEYS))
    return [message.body for history in found for message in history.messages]


def enqueue_all(url):
    jobs = Jobs(url)
    task = jobs.task(name="sync", unique="{number}")(lambda number: None)
    try:
        with jobs.batch() as batch:
            for number in range(20):
                batch.add(task, number)
    finally:
        jobs.close()
    return [job.id for job in batch.jobs]


def test_key_reads_and_unique_jobs_work_with_older_and_mixed_nodes(tree_of, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(SEVENTH))
        wait_for_level(nodes, 7)
        with raftq.Client(nodes.url, timeout=90) as client:
            client.create_queue("log", retain="log", index_keys=True, partitions=6)
            client.send_many("log", KEYS, keys=KEYS)
        job_ids = enqueue_all(nodes.url)
        assert len(set(job_ids)) == 20
        assert asyncio.run(read_all(nodes.url)) == KEYS
        for name in nodes.names[:2]:
            restart(nodes, name, CURRENT)
            assert asyncio.run(read_all(nodes.url)) == KEYS
            assert enqueue_all(nodes.url) == job_ids
