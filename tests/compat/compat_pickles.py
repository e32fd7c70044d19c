"""Pickles the values that the importable raftq returns to programs: `compat_pickles.py FILE`.

The file holds a list of (pickle, contents), where contents are plain values.
"""

import asyncio
import dataclasses
import pickle
import sys
import tempfile
import time
from pathlib import Path

import raftq
import raftq.embedded
from raftq.errors import TABLE
from raftq.past.cluster import Cluster
from raftq.past.lives import history
from raftq.past.states import queue_at


def contents(value):
    """The class names and public fields of a value, recursively, as dictionaries."""
    if isinstance(value, Exception):
        names = ["args", "outcome", "retry_after", "failed"]
    elif dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    else:
        names = getattr(value, "_fields", None) or getattr(value, "__struct_fields__", None)
    if names:
        fields = {name: contents(getattr(value, name)) for name in names}
        return {"class": type(value).__name__, **fields}
    if isinstance(value, dict):
        return {key: contents(each) for key, each in value.items()}
    if hasattr(value, "__len__") and not isinstance(value, str | bytes):
        return dict(enumerate(map(contents, value)))
    return value


async def first_release(client, url):
    yield await client.create_queue("jobs")
    yield await client.send("jobs", b"dead", key=b"k", headers={"n": 1})
    yield await client.send_many("jobs", [b"a", b"b"])
    [message] = await client.receive("jobs", wait=30)
    yield message.receipt
    await message.nack(reject=True, reason="bad")
    try:
        await message.ack()
    except raftq.StaleReceipt as error:
        yield error
    yield await client.describe_queue("jobs")
    yield await client.why("jobs")
    yield await client.dead_letters("jobs")
    yield await client.redrive("jobs", dry_run=True)
    yield await client.status()
    async with Cluster(url) as source:
        yield await history(source, "jobs", 0)
        yield await queue_at(source, "jobs", time=time.time())
    for error in TABLE.values():
        yield error("text", outcome="unknown", retry_after=1.5, failed=(1, 2))


async def second_release(client, url):
    yield await client.queue_stats()
    [lease] = await client.lease("jobs")
    yield lease._replace(message=None)  # A message refers to its client, so it cannot be pickled.
    async with raftq.AsyncFederatedClient(url) as federation:
        yield await federation.add_cluster("east", url)
        yield await federation.create_queue("split")
        yield await federation.send("split", b"x")
        yield await federation.send_many("split", [b"x", b"y"])
        yield await federation.describe_queue("split")
    await client.create_user("admin", "a long password")
    async with raftq.AsyncClient(url, user="admin", password="a long password") as admin:
        await admin.create_user("shop")
        await admin.grant("shop", ["send"], "jobs")
        await admin.set_quota("shop", connections=5)
        yield await admin.list_users()
        yield await admin.list_quotas()
        yield await admin.create_token("shop")
        key = await admin.create_access_key("shop")
        yield key
        yield await admin.signing_key(key.id, date="20260101", region="local")


async def third_release(client):
    await client.create_queue("fair", fair=True)
    await client.send("fair", b"x", key=b"k")
    yield await client.largest_keys("fair")
    yield await client.describe_queue("fair")


async def eighth_release(client):
    await client.create_queue("topic")
    await client.subscribe("topic", "billing", filter={"type": "paid"})
    yield await client.update_subscription("topic", "billing", filter={"type": "refunded"})


async def values(data):
    async with raftq.embedded.Cluster(1, data=data) as cluster, cluster.client() as client:
        found = [each async for each in first_release(client, cluster.url)]
        if hasattr(client, "largest_keys"):  # Before the cluster has users.
            found += [each async for each in third_release(client)]
        if hasattr(client, "update_subscription"):
            found += [each async for each in eighth_release(client)]
        if hasattr(client, "lease"):
            found += [each async for each in second_release(client, cluster.url)]
    return found


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        pairs = [(pickle.dumps(each), contents(each)) for each in asyncio.run(values(directory))]
    Path(sys.argv[1]).write_bytes(pickle.dumps(pairs))
