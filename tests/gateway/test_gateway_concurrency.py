"""Seeded random SQS calls from many tasks at once, each checked against what it would get alone.

Senders and workers of three users share two gateway workers. Callers disconnect, send bad messages and use
bad handles, and a leader is killed. Every stored message must reach each subscription's live polls once, or
twice if a worker lets it time out. A third receive would make it a dead letter.
"""

import asyncio
import random
from collections import Counter, defaultdict
from itertools import count

import pytest
from gateway_world import Gateway, now, run

from raftq.base.task_groups import together
from raftq.client.consuming.delivery_leases import LeaseSource
from raftq.gateway.sqs import handle_changes, polling, publishing

pytestmark = pytest.mark.simulation

FOR_EVER = 3_600
BRIEF = 2
"""The visibility timeout of the polls whose workers may let a message time out."""
CLOCK_ERROR = 0.1
"""Deadlines are in log time, which follows the clocks of the nodes."""
DRAIN_SECONDS = 30
URLS = {"jobs": ("jobs", "jobs~billing"), "jobs.fifo": ("jobs.fifo",)}
MAX_BYTES = 1024


class Run:
    def __init__(self, gateway, seed, *, sends):
        self.gateways = [gateway, Gateway(gateway.cluster, gateway.clients)]
        self.choose = random.Random(seed)
        self.sends = sends
        self.numbers = count()
        self.sent = {queue: {} for queue in URLS}
        """The user and the earliest time of delivery of each valid message, by its body."""
        self.ids = defaultdict(set)
        """By a message's body, or the dedup id that several have, the MessageIds that were reported."""
        self.receives = defaultdict(Counter)
        self.deleted = defaultdict(set)
        self.hidden_until = {}
        self.busy_groups = set()
        self.last_in_group = defaultdict(str)
        self.seen = Counter()
        self.is_over = False

    @property
    def gateway(self):
        return self.gateways[0 if self.choose.randrange(4) else 1]

    def happens(self, one_in):
        return not self.choose.randrange(one_in)

    async def run(self):
        admin = self.gateway.admin
        for queue in URLS:
            options = {"semantics": "sqs", "max_message_bytes": MAX_BYTES}
            if queue.endswith(".fifo"):
                options |= {"ordering": "key", "dedup_window": 300}
            await admin.create_queue(f"dead-{queue}", **options)
            options |= {"visibility_timeout": FOR_EVER, "delivery_limit": 2, "partitions": 2}
            await admin.create_queue(queue, dead_letter_queue=f"dead-{queue}", **options)
        await admin.subscribe("jobs", "billing")
        workers = [self.work(queue, url) for queue in URLS for url in URLS[queue] for _ in range(5)]
        await together([self.send_and_drain(), *workers])
        for queue, urls in URLS.items():
            for url in urls:
                assert self.deleted[url] == self.sent[queue].keys(), "a message stays hidden"
        assert all(len(ids) == 1 for ids in self.ids.values()), "a caller got another's MessageId"

    async def send_and_drain(self):
        await together([self.kill_leader(), *(self.send(q) for q in URLS for _ in range(6))])
        deadline = now() + DRAIN_SECONDS
        while now() < deadline and any(  # noqa: ASYNC110
            len(self.deleted[url]) < len(self.sent[queue]) for queue in URLS for url in URLS[queue]
        ):
            await asyncio.sleep(0.5)
        self.is_over = True

    async def kill_leader(self):
        cluster = self.gateway.cluster
        await asyncio.sleep(self.choose.uniform(0, 0.05))
        leader = cluster.leader(self.choose.choice((1, 2)))
        if leader and len(cluster.nodes) > 1:
            cluster.loop.call_soon(cluster.kill, leader)
            cluster.loop.call_later(0.1, cluster.restart, leader)

    # --- Senders ------------------------------------------------------------------------------

    def entry(self, queue, user):
        body = f"message {next(self.numbers)}"
        if self.happens(8):
            return {"MessageBody": body.ljust(MAX_BYTES + 1)}
        entry = {"MessageBody": body}
        if queue.endswith(".fifo"):
            entry["MessageGroupId"] = self.choose.choice("abcd")
        elif self.happens(5):
            entry["DelaySeconds"] = self.choose.choice((0, 1))
        if user != "worker":
            self.sent[queue][body] = (user, now() + entry.get("DelaySeconds", 0))
        return entry

    async def send(self, queue):
        for _ in range(self.sends):
            await asyncio.sleep(self.choose.choice((0, 0, 0.005)))
            user = self.choose.choice(("sender", "sender", "sender", "admin", "worker"))
            entries = [self.entry(queue, user) for _ in range(self.choose.choice((1, 1, 1, 3)))]
            for number, entry in enumerate(entries):
                entry["Id"] = str(number)
                if queue.endswith(".fifo"):
                    entry.setdefault("MessageGroupId", "a")
                    entry["MessageDeduplicationId"] = entry["MessageBody"].split()[1]
            is_repeated = queue.endswith(".fifo") and self.happens(3)
            await together(self.send_batch(queue, user, entries) for _ in range(1 + is_repeated))

    async def send_batch(self, queue, user, entries):
        reply = await self.gateway.call("SendMessageBatch", queue, user=user, Entries=entries)
        valid = [each for each in entries if len(each["MessageBody"]) <= MAX_BYTES]
        if user == "worker" and valid:
            assert reply == {"Error": "AccessDenied"}, "a user has another's permissions"
            return
        assert "Error" not in reply, "a user has another's permissions"
        assert [each["Id"] for each in reply["Successful"]] == [each["Id"] for each in valid]
        for entry, result in zip(valid, reply["Successful"], strict=True):
            self.ids[entry["MessageBody"]].add(result["MessageId"])
        if queue.endswith(".fifo"):
            numbers = defaultdict(list)
            for entry, result in zip(valid, reply["Successful"], strict=True):
                numbers[entry["MessageGroupId"]].append(result["SequenceNumber"])
            assert all(each == sorted(each) for each in numbers.values()), "a group is reordered"

    # --- Workers ------------------------------------------------------------------------------

    async def work(self, queue, url):
        while not self.is_over:
            is_quiet = len(self.deleted[url]) == len(self.sent[queue])
            if self.happens(15):
                reply = await self.gateway.call("ReceiveMessage", url, user="sender")
                assert reply == {"Error": "AccessDenied"}, "a user has another's permissions"
            messages, visibility = await self.poll(queue, url)
            await self.handle(queue, url, messages, visibility)
            if not messages:
                await asyncio.sleep(self.choose.uniform(0, 1 if is_quiet else 0.3))

    async def poll(self, queue, url):
        wait, most = self.choose.choice((0, 1, 1, 2)), self.choose.choice((1, 1, 2, 10))
        visibility = BRIEF if queue == "jobs" and self.happens(4) else None
        began, gone = now(), asyncio.Event()
        if self.happens(3):
            asyncio.get_running_loop().call_later(self.choose.uniform(0, 0.004), gone.set)
        messages = await self.gateway.receive(
            url, user="worker", gone=gone, WaitTimeSeconds=wait, MaxNumberOfMessages=most, VisibilityTimeout=visibility
        )
        assert len(messages) <= most
        assert messages or gone.is_set() or now() >= began + wait - 0.001, "a poll ended early"
        for message in messages:
            body, attributes = message["Body"], message["Attributes"]
            user, due = self.sent[queue][body]
            self.ids[body].add(message["MessageId"])
            self.receives[url][body] += 1
            assert attributes["SenderId"] == user
            earliest = max(due, self.hidden_until.get((url, body), 0))
            assert now() >= earliest - CLOCK_ERROR, "it came too early"
            self.hidden_until[url, body] = began + (visibility or FOR_EVER)
            counted = int(attributes["ApproximateReceiveCount"])
            assert counted == self.receives[url][body], "a poll that had gone was counted"
        return messages, visibility

    async def handle(self, queue, url, messages, visibility):
        if queue.endswith(".fifo"):
            groups = {each["Attributes"]["MessageGroupId"] for each in messages}
            assert groups.isdisjoint(self.busy_groups), "two workers have one group"
            for attributes in (each["Attributes"] for each in messages):
                group, number = attributes["MessageGroupId"], attributes["SequenceNumber"]
                assert number > self.last_in_group[group], "a group is reordered"
                self.last_in_group[group] = number
            self.busy_groups |= groups
            await asyncio.sleep(self.choose.uniform(0, 0.003))
            self.busy_groups -= groups
        await together(self.settle(url, message, visibility) for message in messages)

    async def settle(self, url, message, visibility):
        body, handle = message["Body"], message["ReceiptHandle"]
        if visibility == BRIEF and self.receives[url][body] == 1 and self.happens(2):
            self.seen["timeouts"] += 1
            return
        forged = {"ReceiptHandle": handle[:-4] + ("AAAA" if handle[-4:] != "AAAA" else "BBBB")}
        attempts = [
            (forged, "worker", {"Error": "ReceiptHandleIsInvalid"}),
            (message, "sender", {"Error": "AccessDenied"}),
        ]
        attempts = [each for each in attempts if self.happens(4)]
        replies = await together(self.gateway.delete(url, m, user=user) for m, user, _ in attempts)
        assert replies == [reply for _, _, reply in attempts], "a caller got another's result"
        change = {"user": "worker", "ReceiptHandle": handle, "VisibilityTimeout": FOR_EVER}
        if self.happens(3):
            assert await self.gateway.call("ChangeMessageVisibility", url, **change) == {}
        copies = self.choose.choice((1, 1, 1, 2))
        deletions = (self.gateway.delete(url, message, user="worker") for _ in range(copies))
        assert await together(deletions) == [{}] * copies, "a caller got another's result"
        if self.happens(4):
            assert "Error" in await self.gateway.call("ChangeMessageVisibility", url, **change)
        self.deleted[url].add(body)


def check(seed, monkeypatch, *, nodes, sends):
    """Returns how often the rare situations occurred."""
    requeue, requeued = LeaseSource.requeue, []

    async def counted_requeue(source, handles):
        requeued.append(handles)
        await requeue(source, handles)

    async def scenario(gateway):
        calls = Run(gateway, seed, sends=sends)
        await calls.run()
        return calls.seen

    monkeypatch.setattr(LeaseSource, "requeue", counted_requeue)
    return run(scenario, seed=seed, nodes=nodes) + Counter(requeues=len(requeued))


def test_concurrent_calls_get_what_they_would_get_alone(monkeypatch):
    seeds = range(1, 6)
    assert any(check(seed, monkeypatch, nodes=3, sends=6)["requeues"] for seed in seeds)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 30))
def test_many_concurrent_calls_get_what_they_would_get_alone(seed, monkeypatch):
    assert check(seed, monkeypatch, nodes=3, sends=30)["timeouts"]


def without_client(module):
    """A planted bug: calls of different users share a request."""
    group_of = module._batching_group_of

    def careless(*arguments):
        lane = group_of(*arguments)
        return lane[1:] if isinstance(lane, tuple) else lane

    return module, "_batching_group_of", careless


async def _forget(_source, _handles):
    pass


async def _time_out(source, handles):
    timeouts = [(handle, 0) for handle in handles]
    client = source._client
    await client.set_lease_timeouts(source._queue, timeouts, subscription=source._subscription)


def _ignore_visibility(client, subscription, _poll):
    return object() if subscription.queue.is_fifo else (client, subscription.name)


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("bug", "complaint"),
    [
        ((LeaseSource, "requeue", _time_out), "had gone was counted"),
        (without_client(publishing), "another's permissions"),
        soak((LeaseSource, "requeue", _forget), "stays hidden|had gone was counted"),
        soak(without_client(polling), "another's permissions|AccessDenied"),
        soak(without_client(handle_changes), "another's result|AccessDenied"),
        soak((polling, "_batching_group_of", _ignore_visibility), "stays hidden|too early"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, bug, complaint):
    def search():
        for seed in range(1, 11):
            check(seed, monkeypatch, nodes=1, sends=6)

    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=complaint):
        search()
