"""Writes `cases-COMMIT.tar.xz`: what only one release could store, its ledger, receipts and survivors.

With the release as `PYTHONPATH`: python compat_cases.py LEVEL ARCHIVE
"""

import asyncio
import json
import pickle
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from unittest import mock

import compat_pickles
from compat_processes import HERE, clock_set_to, wait_for

import raftq
from raftq.embedded import Node

LEVEL = int(sys.argv[1])
KEYS = [b"%d" % number for number in range(60)]
DAY = 86_400


def receipts(root):
    with tempfile.TemporaryDirectory() as directory:
        values = asyncio.run(compat_pickles.values(directory))
    chosen = [each for each in values if "Receipt" in type(each).__name__ and not isinstance(each, Exception)]
    pairs = [(pickle.dumps(each), compat_pickles.contents(each)) for each in chosen]
    (root / "receipts.pickle").write_bytes(pickle.dumps(pairs))


@contextmanager
def running(data, groups=1, **options):
    with Node(data=data, groups=groups, **options) as node:
        node.ready()
        with node.client(timeout=60) as client:
            wait_for("the level", lambda: client.status()["feature_level"] == LEVEL)
            yield node, client


def ledger(root):
    with running(root / "node") as (node, _), raftq.Client(node.url, ledger=root / "ledger") as client:
        client.create_queue("orders", partitions=2)
        client.send_many("orders", KEYS, keys=KEYS)
        client.send("orders", b"single")


def tenant(root):
    from compat_site import PASSWORD

    with running(root, admin_password=PASSWORD) as (_, client):
        client.create_queue("old")
        with client.producer("old", name="first") as producer:
            producer.send(b"x")


def scopes(root):
    from compat_site import gateway, sqs

    with running(root) as (node, _), gateway(node.url) as endpoint:
        sqs(endpoint, "CreateQueue", QueueName="q.fifo", Attributes={"FifoQueue": "true"})
        fields = {"MessageGroupId": "a", "MessageDeduplicationId": "0", "MessageBody": "a0"}
        return sqs(endpoint, "SendMessage", QueueUrl="q.fifo", **fields)


def subscriptions(root):
    with running(root, groups=2) as (_, client):
        client.create_queue("q", partitions=6)
        client.send_many("q", KEYS, keys=KEYS)
        client.subscribe("q", "lasting", expires_after=3600)
        client.ack(client.receive("q", subscription="partial", wait=30))
        assert sum("partial" in each.subscriptions for each in client.describe_queue("q").partitions) < 6


def packed(root):
    import compat_aged

    with compat_aged.small_files(), running(root) as (_, client):
        client.create_queue("jobs", audit_retention=0, compression="none")
        client.create_queue("events", retain="log")
        client.send("jobs", b"old")
        client.nack(client.receive("jobs", wait=30), reject=True)
        for event in KEYS:
            client.send("events", event)
            for _ in range(3):
                client.send("jobs", bytes(4_000))
                client.ack(client.receive("jobs", wait=30))
        wait_for("packing", lambda: any(root.glob("*/patch-*.log")))


def whole_batches(root):
    import compat_aged
    import compat_split as split

    async def fill(url):
        async with raftq.AsyncClient(url, timeout=60) as client:
            await split.send_jobs(client, "jobs")
            await split.fail_some(client, "jobs")
            await split.fill_log(client, "events")
            await client.create_queue("filler", audit_retention=0, compression="none")
            while not any(split.JOBS[split.DEAD[2] + 1] in each.read_bytes() for each in root.glob("*/*.kept")):
                await split.churn(client, "filler", 20)

    with compat_aged.small_files(), running(root) as (node, _):
        asyncio.run(fill(node.url))


def promoted(root):
    """The standby has the offsets 3 to 6, but no generation that includes them."""
    from raftq.standby import mirror

    async def sync(east, west):
        await mirror.StandbyMirror(east, west, "orders").run(once=True)

    async def lost(self, _):
        self.has_ended = True
        raise raftq.Timeout

    async def fill(east_url, west_url):
        from raftq.standby.run import MirrorRun

        async with raftq.AsyncClient(east_url) as east, raftq.AsyncClient(west_url) as west:
            await east.create_queue("orders", retain="log", index_keys=True)
            for key, body in (b"a", b"placed"), (b"b", b"placed"), (b"a", b"paid"):
                await east.send("orders", body, key=key)
            await sync(east, west)
            for key, body in (b"a", b"shipped"), (b"c", b"placed"), (b"b", b"shipped"), (b"c", b"shipped"):
                await east.send("orders", body, key=key)
            with mock.patch.object(MirrorRun, "_commit", lost):
                try:
                    await sync(east, west)
                except raftq.Timeout:
                    pass
            [row] = await west.cluster.promote("orders")
            assert row["ends"] == [3]
            await west.subscribe("orders", "next", start="earliest")
            await west.unsubscribe("orders", "default")
            assert len([each async for each in west.reader("orders", follow=False)]) == 7

    with tempfile.TemporaryDirectory() as other, running(Path(other)) as (east, _), running(root) as (west, _):
        asyncio.run(fill(east.url, west.url))


def event_store(root):
    import compat_event_store

    with running(root) as (node, _):
        compat_event_store.main(node.url, *range(2, 100, 2))
        compat_event_store.main(node.url, 1, 55, 100)


def heads(root):
    from compat_site import command

    with running(root / "node") as (node, client):
        client.create_queue("orders")
        for number in range(3):
            client.send_many("orders", [b"order"] * 100)
            command(node.url, "archive", root / "archive")
            if number == 0:
                (root / "first-head").write_bytes((root / "archive/archive/head").read_bytes())


def stalled(root):
    import compat_key_order

    with running(root) as (_, client):
        client.create_queue("stalled", ordering="key", partitions=1)
        client.send_many("stalled", [b""] * 70_000, keys=b"busy", delay=7 * DAY)
        client.send("stalled", b"ready", key=b"free")
        compat_key_order.fill_mixed(client, "mixed")
        assert not client.receive("stalled")


def shaped(root):
    import compat_shaped_tasks

    with running(root) as (node, _):
        jobs, tasks = compat_shaped_tasks.application(node.url)
        with closing(jobs):
            return compat_shaped_tasks.keys_and_ids(jobs, tasks)


def unique(root):
    import compat_unique_tasks

    with running(root) as (node, _):
        app = compat_unique_tasks.Application(node.url)
        with closing(app.jobs):
            return app.enqueue_all("bob")


def analysis(root):
    """Twelve messages that are handled late, in an archive of many intervals, with its saved tables."""
    from compat_site import command

    from raftq.spark.analysis import analyze

    with tempfile.TemporaryDirectory() as other, running(Path(other)) as (node, client):
        client.create_queue("jobs", partitions=1)
        for _ in range(12):
            client.send("jobs", b"x")
            time.sleep(1.1)
            client.ack(client.receive("jobs"))
            command(node.url, "archive", root / "archive")
    with mock.patch.object(analyze, "_own_session", lambda _master: nullcontext()):
        analyze.analyze(root / "archive", tables=root / "tables", slo=1)


def readings(root):
    import compat_readings

    with tempfile.TemporaryDirectory() as other, running(Path(other)) as (node, _):
        for group in "plain", "typed":
            stored = compat_readings.send(node.url, "old.", group)
            found = {"stored": stored, "read": compat_readings.read(stored, group)}
            (root / f"{group}.json").write_text(json.dumps(found))


CASES = {
    2: [tenant],
    3: [scopes],
    4: [subscriptions, packed],
    5: [whole_batches, promoted, event_store, heads],
    7: [stalled, shaped, unique, analysis],
    8: [readings],
    9: [readings],
}


def anonymous(member):
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    print(raftq.__file__)
    with tempfile.TemporaryDirectory() as directory:
        root, notes = Path(directory), {}
        receipts(root)
        with clock_set_to(time.time_ns() - 3 * 365 * DAY * 10**9):
            for case in [ledger] * (LEVEL > 1) + CASES.get(LEVEL, []):
                (root / case.__name__).mkdir()
                notes[case.__name__] = {"kept": case(root / case.__name__), "stopped_at_ns": time.time_ns()}
        if LEVEL in (1, 8, 9):
            (root / "survivors").mkdir()
            subprocess.run([sys.executable, HERE / "compat_survivors.py", root / "survivors"], check=True, timeout=120)
        (root / "notes.json").write_text(json.dumps(notes))
        for file in filter(Path.is_file, root.rglob("*")):
            content = file.read_bytes()
            for path in (root, HERE, Path(raftq.__file__).parent, Path(sys.prefix)):
                assert bytes(path) not in content, f"{file} names {path}"
        with tarfile.open(sys.argv[2], "w:xz") as target:
            for entry in sorted(root.iterdir()):
                target.add(entry, entry.name, filter=anonymous)
