"""Queues that have aged: a release has passed their old messages, and the records between those are folded.

They need nodes with small files.
"""

import asyncio
import time
from unittest import mock

from compat_features import YEARS
from compat_processes import WAIT_SECONDS
from compat_site import DAY, numbered, settle, take

import raftq
from raftq.log.host.tuning import Sizes, Tuning

SEGMENT_BYTES = 65_536
SNAPSHOT_ENTRIES = 50
SMALL_FILES = f"""
import runpy
from raftq.base import limits
limits.SEGMENT_BYTES_FIRST = limits.SEGMENT_BYTES_MAX = {SEGMENT_BYTES}
limits.SNAPSHOT_EVERY_ENTRIES = {SNAPSHOT_ENTRIES}
runpy.run_module("raftq", run_name="__main__")
"""
"""The program of a node process that compacts after kilobytes of traffic."""

KINDS = {
    "plain": {},
    "keyed": {"ordering": "key"},
    "timed": {"ordering": "timestamp", "reorder_window": 0.001},
    "ranked": {"priorities": 3},
    "fair": {"fair": True},
}
"""Each of these orderings stores other values for each message."""
DEAD = [b"first dead letter", b"second dead letter"]
READY = [b"a", b"b", b"c"]
EVENTS = [b"event %d" % number for number in range(6)]
JOBS = [b"job" * 700] * 4


def small_files():
    """A context in which the nodes of this process are tuned as by `SMALL_FILES`."""
    sizes = Sizes(segment_bytes_first=SEGMENT_BYTES, segment_bytes_max=SEGMENT_BYTES)
    tuning = Tuning(snapshot_entries=SNAPSHOT_ENTRIES, sizes=sizes)
    return mock.patch("raftq.embedded.runtime.read_tuning", return_value=tuning)


def is_folded(url, queue):
    """Whether the record of the queue's duplicate is folded, which mirrors are told."""

    async def ask():
        async with raftq.AsyncClient(url, timeout=WAIT_SECONDS) as client:
            request = {"do": "unsettled", "name": queue, "partition": 0, "start": 0}
            return await client._call(request)

    return "folded" in asyncio.run(ask())


def _reminders(queue):
    """A queue that is ordered by timestamp takes no delays."""
    return 0 if queue.endswith("timed") else 1


def _send(client, queue, keys, bodies=None, priorities=None):
    """The keys are also the dedup ids and the bodies, unless there are `bodies`."""
    options = {} if bodies else {"dedup_id": [key.decode() for key in keys]}
    if queue.endswith("ranked") and priorities:
        options["priority"] = priorities
    if queue.endswith("timed"):  # With the present time, a slow send would arrive late.
        options["timestamp"] = time.time() + 600
    client.send_many(queue, bodies or keys, keys=keys, **options)


def _reject(client, queue, body, priority):
    _send(client, queue, [body], priorities=[priority])
    client.nack(take(client, queue, 1), reject=True, reason="broken")


def _run_jobs(client, queue):
    _send(client, queue, numbered(range(len(JOBS))), bodies=JOBS)
    settle(client, queue, len(JOBS))


def fill(client, url, prefix, *, beside=None, after_round=lambda: None):
    """Returns the number of jobs that each queue has settled. They are colocated with the queue `beside`.

    The offsets of a queue are a dead letter, perhaps a reminder, jobs, the second dead letter,
    a duplicate of that, more jobs, and the ready messages.
    """
    log = f"{prefix}-events"
    queues = [f"{prefix}-{kind}" for kind in KINDS]
    shared = {"audit_retention": 0, "compression": "none", "dedup_window": DAY}
    client.create_queue(log, retain="log", colocate_with=beside, **shared)
    client.send_many(log, EVENTS[:3])
    client.send_many(log, EVENTS[3:])
    for queue, options in zip(queues, KINDS.values(), strict=True):
        client.create_queue(queue, colocate_with=log, **shared, **options)
        _reject(client, queue, DEAD[0], priority=0)
        if _reminders(queue):
            client.send(queue, b"reminder", key=b"reminder", delay=YEARS)
        _run_jobs(client, queue)
        _reject(client, queue, DEAD[1], priority=2)
        _send(client, queue, [DEAD[1]])
        after_round()
    settled, deadline = len(JOBS), time.monotonic() + WAIT_SECONDS
    while not all(is_folded(url, queue) for queue in queues):
        assert time.monotonic() < deadline, "timed out waiting for the queues to be folded"
        for queue in queues:
            _run_jobs(client, queue)
        settled += len(JOBS)
        after_round()
    for queue in queues:
        _send(client, queue, READY, priorities=[0, 2, 1])
    return settled


def check(client, prefix, settled):
    """Finds all that `fill` has left, in its queues or in copies, and consumes it."""
    assert [each.body for each in client.reader(f"{prefix}-events", follow=False)] == EVENTS
    for kind in KINDS:
        queue = f"{prefix}-{kind}"
        lasting = {"delayed": _reminders(queue), "discarded": 1}
        counts = raftq.SubscriptionCounts(ready=3, dead=2, settled=settled, **lasting)
        assert client.describe_queue(queue).counts == counts, queue
        letters = [(each.body, each.error) for each in client.dead_letters(queue)]
        assert letters == [(body, "broken") for body in DEAD], queue
        client.redrive(queue)
        bodies = settle(client, queue, 5)
        assert sorted(bodies) == sorted(DEAD + READY), queue
        if kind == "ranked":
            assert bodies == [DEAD[1], b"b", b"c", DEAD[0], b"a"]
        if kind == "timed":
            assert bodies == DEAD + READY
        _send(client, queue, [DEAD[0]], bodies=[b"new"])
        assert settle(client, queue, 1) == [b"new"]
        counts = raftq.SubscriptionCounts(settled=settled + 6, **lasting)
        assert client.describe_queue(queue).counts == counts, queue
