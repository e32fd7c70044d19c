"""A client that remembers what it was asked, and answers what it was told to."""

import logging

from raftq.base.batch import Batch, encode
from raftq.base.wire.read_requests import StoredBatch
from raftq.client.message import BatchSource, Message, Target, messages_of
from raftq.client.producing.receipts import Receipt
from raftq.client.results import (
    DeadLetter,
    Lag,
    Outlook,
    PartitionDescription,
    QueueDescription,
    QueueSummary,
    Reason,
    Redriven,
    SubscriptionCounts,
)
from raftq.errors import AccessDenied, QueueFull, QueueNotFound

SUMMARY = QueueSummary("orders", 3, {"partitions": 2}, 2, "active")
DESCRIPTION = QueueDescription(
    "orders",
    3,
    {"partitions": 1},
    "default",
    (
        PartitionDescription(
            0,
            1,
            "n2",
            5,
            9,
            {"default": SubscriptionCounts(ready=3, settled=1)},
            0,
            {"default": "not forwarded to graveyard: no room"},
        ),
    ),
    Outlook(2, 35.2, 1_700_000_000.0),
    lags={"default": Lag(37.0, 3)},
)
REASONS = [
    Reason("no_credit", "3 messages are ready, and 1 consumer is connected without credit", {"ready": 3}),
    Reason("replica_damaged", "the replica of group 1 on n2: it is being repaired", {"node": "n2"}),
]
LETTER = DeadLetter(
    "orders",
    0,
    7,
    b"\xff",
    b"key",
    {"a": 1},
    1.5,
    6,
    "delivery_limit",
    "boom",
    1_700_000_032.0,
    (
        [40, 9, 1_700_000_000_000_000, 1_700_000_030_500_000, "expired", ""],
        [41, 9, 1_700_000_031_000_000, 1_700_000_032_000_000, "nacked", "boom"],
    ),
)
LOAD = {
    "age_us": 2_400_000,
    "connections": 5,
    "consumers": 2,
    "leads": 3,
    "free_bytes": 3 << 30,
    "is_full": 0,
    "late_us": 12_000,
    "published": 1200.0,
    "delivered": 0.4,
    "settled": 0.0,
}
NODE = {"client": None, "replacement": False, "max_feature_level": 10, "rack": None, "state": "active"}
STATUS = {
    **{name: [] for name in ("warnings", "log_leases", "slow", "cut_links", "placement", "changing", "dead_groups")},
    **{name: [] for name in ("lost", "void", "moved_aside")},
    "feature_level": 10,
    "state": "running",
    "replication_factor": 3,
    "partitions": 1,
    "secured": False,
    "cluster": "ab" * 16,
    "node": "n1",
    "version": "1",
    "queues": 1,
    "problem": None,
    "nodes": [
        NODE | {"name": "n1", "peer": "h:1", "up": True, "load": LOAD},
        NODE | {"name": "n2", "peer": "h:2", "up": False, "load": LOAD | {"age_us": 9_000_000}},
        NODE | {"name": "n3", "peer": "h:3", "up": False, "load": None},
    ],
    "busiest": [{"queue": "orders", "partition": 1, "published": 1100.0, "delivered": 0.4, "settled": 0.0}],
    "groups": [
        {
            "group": 0,
            "leader": "n1",
            "role": "leader",
            "term": 2,
            "commit_index": 5,
            "applied_index": 5,
            "quarantined": None,
            "health": "",
            "last_index": 6,
            **{name: [] for name in ("holes", "repaired", "damage")},
            "may_vote": True,
            "is_writable": True,
            "is_incomplete": False,
            "replicas": [{"node": "n2", "replica": 2, "voter": True, "match_index": 4, "silent_us": 1}],
        }
    ],
}


class Settler:
    async def settle_ack(self, messages):
        raise AssertionError("the commands settle through the client")


def make_messages(bodies, *, keys=None, headers=None):
    data = encode(bodies, queue=3, partition=0, keys=keys, headers=headers, times=2_000_000)
    stored = StoredBatch(0, 10, 1, data)
    target = Target("orders", 3, "default", 1, 1)
    source = BatchSource(target, Settler(), Batch(data), stored, 1, 1, 10, 10 + len(bodies))
    return messages_of(source, Message)


class FakeClient:
    """`calls` is what was asked: name, arguments, options."""

    def __init__(self, messages=()):
        self.calls = []
        self.room = 1_000
        """So many messages are taken; the others find a full queue."""
        self.messages = list(messages)
        self.acked = []
        self.committed = []
        self.servers = None

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        return None

    def _asked(self, name, *arguments, **options):
        self.calls.append((name, arguments, options))
        if "missing" in arguments:
            raise QueueNotFound("no queue is called 'missing'; create it first")

    async def create_queue(self, name, **options):
        self._asked("create_queue", name, **options)
        return SUMMARY

    async def update_queue(self, name, **options):
        self._asked("update_queue", name, **options)
        return SUMMARY

    async def pause_queue(self, name, **options):
        self._asked("pause_queue", name, **options)
        return SUMMARY

    async def resume_queue(self, name, **options):
        self._asked("resume_queue", name, **options)
        return SUMMARY

    async def _call(self, request):
        raise AccessDenied("this client lists nothing")

    async def get_queue(self, name):
        return SUMMARY

    async def list_queues(self):
        self._asked("list_queues")
        return [SUMMARY, QueueSummary("a", 4, {}, 1, "creating")]

    async def describe_queue(self, name, *, subscription="default"):
        self._asked("describe_queue", name, subscription=subscription)
        return DESCRIPTION

    async def why(self, name, *, subscription):
        self._asked("why", name, subscription=subscription)
        return REASONS

    async def delete_queue(self, name, *, force):
        self._asked("delete_queue", name, force=force)

    async def trim(self, name, before, **options):
        self._asked("trim", name, before, **options)

    async def delete_key(self, name, key, before, *, dead_letters):
        self._asked("delete_key", name, key, before)
        if not dead_letters:
            logging.getLogger("raftq.client").warning("it has left 2 dead letters")
        return 4

    async def purge_queue(self, name, *, subscription):
        self._asked("purge_queue", name, subscription=subscription)
        return 12

    async def _each_dead_letter(self, name, **options):
        self._asked("dead_letters", name, **options)
        yield LETTER

    async def redrive(self, name, **options):
        self._asked("redrive", name, **options)
        return Redriven(2, {"delivery_limit": 2})

    async def cancel(self, name, places, **options):
        self._asked("cancel", name, places, **options)
        return 1

    async def subscribe(self, name, subscription, **options):
        self._asked("subscribe", name, subscription, **options)

    async def unsubscribe(self, name, subscription, *, force):
        self._asked("unsubscribe", name, subscription, force=force)

    async def cursors(self, name):
        self._asked("cursors", name)
        return {"audit": {1: 7, 0: 5}}

    async def drop_cursor(self, name, cursor):
        self._asked("drop_cursor", name, cursor)

    async def purge_dead(self, name, *, subscription):
        self._asked("purge_dead", name, subscription=subscription)
        return 4

    async def status(self):
        self._asked("status")
        return STATUS

    async def replace_node(self, name):
        self._asked("replace_node", name)
        return [0, 4]

    async def send_many(self, queue, bodies, **options):
        self._asked("send_many", queue, bodies=bodies, **options)
        if self.room < len(bodies):
            raise QueueFull("no room", failed=tuple(range(self.room, len(bodies))))
        return [receipt(offset, options) for offset in range(len(bodies))]

    def producer(self, queue):
        return FakeProducer(self, queue)

    async def receive(self, queue, *, max_messages, **options):
        self._asked("receive", queue, max_messages=max_messages, **options)
        taken, self.messages = self.messages[:max_messages], self.messages[max_messages:]
        return taken

    async def ack(self, messages):
        self.acked += messages

    def reader(self, queue, **options):
        self._asked("reader", queue, **options)
        return FakeReader(self)


def receipt(offset, options):
    is_known = "dedup_id" in options and offset == 0
    return Receipt(0, offset, 1, 2, b"\x01" * 16, "quorum", is_known, 3)


class FakeProducer:
    """Each message has its own receipt, or error."""

    def __init__(self, client, queue):
        self.client = client
        self.queue = queue
        self.count = 0

    async def open(self):
        return self

    async def submit(self, body, **options):
        self.client._asked("submit", self.queue, body=body, **options)
        self.count += 1
        return self._answer(self.count - 1, options)

    async def flush(self):
        pass

    async def _answer(self, offset, options):
        if offset >= self.client.room:
            raise QueueFull("no room")
        return receipt(offset, options)


class FakeReader:
    """Gives all messages of the client; remembers how many were committed."""

    def __init__(self, client):
        self.client = client
        self.left = list(client.messages)

    async def open(self):
        return self

    async def close(self):
        pass

    def __aiter__(self):
        return self

    async def __anext__(self):
        if not self.left:
            raise StopAsyncIteration
        return self.left.pop(0)

    async def commit(self):
        self.client.committed.append(len(self.client.messages) - len(self.left))
