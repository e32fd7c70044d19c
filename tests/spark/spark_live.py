"""An in-process cluster for blocking tests, and the pipeline's pieces run without a JVM."""

import asyncio
import pickle
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from unittest import mock

from support.waiting import until

import raftq
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.server.context import NodeConfig
from raftq.embedded import Cluster
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.spark.connection import Connection, loop_thread
from raftq.spark.pipeline import live

KEY = bytes(range(32))


class LiveCluster:
    def __init__(self, cluster, thread, client):
        self.cluster, self.thread, self.client = cluster, thread, client
        self.url, self.data = cluster.url, cluster.data
        self._numbers = count()

    def queue(self, messages=0, **options):
        """A new queue, with numbered messages under seven keys."""
        name = f"q{next(self._numbers)}"
        self.client.create_queue(name, **options)
        if messages:
            self.fill(name, range(messages))
        return name

    def fill(self, name, numbers):
        self.client.send_many(
            name,
            [b"%d" % number for number in numbers],
            keys=[b"k%d" % (number % 7) for number in numbers],
            headers=[{"n": number} for number in numbers],
        )

    def options(self, name, **more):
        return {"servers": self.url, "queue": name, **more}

    def messages(self, name, keys=None):
        """What the ordinary client reads, by partition and offset."""

        async def read(client):
            return [
                message
                for partition in range(len((await client.describe_queue(name)).partitions))
                async for message in client.reader(
                    name, partition=partition, start="earliest", follow=False, skip_duplicates=False
                )
            ]

        return Connection.resolve(self.url, encryption_keys=keys).call(read)

    def numbers(self, name):
        return [int(message.body) for message in self.messages(name)]

    def expire(self, name):
        """Let retention remove everything that the queue holds."""
        self.client.update_queue(name, retain_seconds=0.001)

        def is_empty():
            partitions = self.client.describe_queue(name).partitions
            return all(each.first_offset == each.next_offset for each in partitions)

        until(is_empty, every=0.02)
        self.client.update_queue(name, retain_seconds=3600)

    def crash_leader(self, name):
        """Kill the leader of partition 0, and start it again once another node has taken over."""
        leader = self.client.describe_queue(name).partitions[0].leader
        self.thread.call(lambda: self.cluster.kill_node(leader))
        until(lambda: self.client.describe_queue(name).partitions[0].leader != leader, every=0.02)
        self.thread.run(self.cluster.start_node(leader))


@contextmanager
def live_cluster(data, nodes=1, *, max_feature_level=FEATURE_LEVEL, **options):
    def config(*arguments, **settings):
        settings["max_feature_level"] = max_feature_level
        settings["tuning"] = replace(DEFAULT_TUNING, expire_us=50_000)
        return NodeConfig(*arguments, **settings)

    cluster = Cluster(nodes, data=data, groups=2, **options)
    with loop_thread() as thread:
        with mock.patch("raftq.embedded.runtime.NodeConfig", config):
            thread.run(cluster.start())
        try:
            with raftq.Client(cluster.url) as client:
                yield LiveCluster(cluster, thread, client)
        finally:
            thread.run(cluster.stop())


def shipped(value):
    return pickle.loads(pickle.dumps(value))


def rows_of(reader, tasks):
    reader, tasks = shipped((reader, tasks))
    return [row for task in tasks for batch in reader.read(task) for row in batch.to_pylist()]


def read(options, schema=live.SCHEMA):
    reader = live.LiveReader(options, schema)
    return rows_of(reader, reader.partitions())


class TaskKilled(Exception):
    """Makes `InProcess` repeat a task, as Spark does."""


class InProcess:
    """Executors that run all tasks concurrently in this process."""

    slots = 2

    def map(self, task, items):
        async def attempts(item):
            try:
                return shipped(await shipped(task)(shipped(item)))
            except TaskKilled:
                return await attempts(item)

        async def run():
            return await asyncio.gather(*map(attempts, items))

        return asyncio.run(run())
