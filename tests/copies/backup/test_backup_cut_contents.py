"""What the reference says that a cut holds, for a backup and for a standby.

Clients work while the cut is taken, and record when each call began and was confirmed. The groups freeze and
capture far apart, so that what passes the freeze shows.
"""

import asyncio
from itertools import count
from random import Random
from typing import NamedTuple

import pytest
from support.backup_world import new_repository
from support.server_moves import groups_of, move
from support.standby_world import Sites, following, numbered, sync

from raftq.base.limits import SECOND
from raftq.broker.server import backup_operations
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.create import create
from raftq.copies.backup.cut import ConsistentCut
from raftq.copies.backup.restore import restore

GROUPS = {"a": 1, "b": 2}


class Call(NamedTuple):
    """A send, an ack or a transaction. `messages` are the queue and offset of each that it sent or acked."""

    kind: str
    began: int
    confirmed: int
    messages: list[tuple[str, int]]


class Clients:
    """Sends to each queue, acks in each, and runs transactions, all at once."""

    def __init__(self, client, now, seed):
        self.calls = []
        self._client = client
        self._now = now
        self._random = Random(seed)

    async def prepare(self):
        for name, group in GROUPS.items():
            await self._client.create_queue(name)
            if await groups_of(self._client, name) != [group]:
                await move(self._client, name, group=group)
            await self._client.send_many(name, numbered(200))
        await self._client.create_queue("results", colocate_with="a")

    async def work(self):
        steps = [(self._transact, "a")]
        steps += [(step, name) for step in (self._send, self._ack) for name in GROUPS]
        await asyncio.gather(*(self._repeat(step, name) for step, name in steps))

    async def _repeat(self, step, name):
        while True:
            await asyncio.sleep(self._random.uniform(0.01, 0.05))
            await step(name)

    async def _send(self, name):
        began = self._now()
        receipts = await self._client.send_many(name, numbered(2))
        messages = [(name, each.offset) for each in receipts]
        self.calls.append(Call("send", began, self._now(), messages))

    async def _ack(self, name):
        [message] = await self._client.receive(name, max_messages=1, wait=5)
        began = self._now()
        await message.ack()
        self.calls.append(Call("ack", began, self._now(), [(name, message.offset)]))

    async def _transact(self, name):
        [message] = await self._client.receive(name, max_messages=1, wait=5)
        result = sum(each.kind == "transaction" for each in self.calls)
        began = self._now()
        async with self._client.transaction() as transaction:
            await transaction.ack(message)
            await transaction.send("results", message.body)
        messages = [(name, message.offset), ("results", result)]
        self.calls.append(Call("transaction", began, self._now(), messages))


async def is_copied(client, call):
    """Whether the copy has the call's effect, which it must have whole or not at all."""
    effects = set()
    for name, offset in call.messages:
        [status] = await client.message_status(name, [(0, offset)])
        is_sent = call.kind == "send" or name == "results"
        has_send = status.state != "unknown" and status.reason != "failover"
        effects.add(has_send if is_sent else status.state == "acked")
    [effect] = effects
    return effect


async def by_backup(east, west):
    repository = new_repository()
    await create(east, repository)
    await restore(west, repository, repository.manifest())
    return repository.manifest().cut_at


async def by_standby(east, west):
    await sync(east, west)
    [cut_at] = {row["cut_at"] for row in await west.cluster.promote("*")}
    return cut_at


def clock_of(site):
    """The wall clock of the site's only node. Each machine's is wrong by its own amount."""
    [name] = site.names
    return site.machines[name].clock.wall


def delay_second_group(monkeypatch, step):
    original = getattr(ConsistentCut, step)

    async def delayed(self, group, *arguments):
        await asyncio.sleep(0.3 if group == 2 else 0)
        await original(self, group, *arguments)

    monkeypatch.setattr(ConsistentCut, step, delayed)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("copy", [by_backup, by_standby])
def test_a_cut_holds_the_operations_that_a_backup_or_standby_promises(monkeypatch, copy, seed):
    async def scenario(east, west):
        clients = Clients(east, clock_of(sites.east if copy is by_backup else sites.west), seed)
        await clients.prepare()
        working = asyncio.ensure_future(clients.work())
        await asyncio.sleep(0.2)
        cut_at = await copy(east, west)
        await asyncio.sleep(0.2)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        copied = [each for each in clients.calls if await is_copied(west, each)]
        return cut_at, copied, [each for each in clients.calls if each not in copied]

    delay_second_group(monkeypatch, "_hold")
    delay_second_group(monkeypatch, "_capture")
    with Sites(seed=seed) as sites:
        cut_at, copied, missing = sites.run(scenario)

    kinds = {"send", "ack", "transaction"}
    assert {each.kind for each in copied} == {each.kind for each in missing} == kinds
    first_missing = min(each.confirmed for each in missing)
    # It has all that was confirmed before its time.
    assert first_missing >= cut_at
    # With an ack or a transaction, it has all that was confirmed before that began.
    assert first_missing >= max(each.began for each in copied if each.kind != "send")
    # It has each partition's messages up to some offset.
    for name in GROUPS:
        last = max(each.messages for each in copied if is_send_to(each, name))
        assert last < min(each.messages for each in missing if is_send_to(each, name))
    # Only a standby may have a send without an earlier one to another partition.
    last_send = max(each.began for each in copied if each.kind == "send")
    assert (last_send > first_missing) == (copy is by_standby)
    # Only a standby may have a call that began after its time.
    assert any(each.began > cut_at for each in copied) == (copy is by_standby)


def is_send_to(call, name):
    return call.kind == "send" and call.messages[0][0] == name


def test_the_time_of_an_idle_standby_advances_and_never_passes_a_missing_send():
    async def scenario(east, west):
        now = clock_of(sites.west)
        await east.create_queue("q")
        async with following(east, west) as mirror:
            await mirror.caught_up()
            idle_since = now()
            await asyncio.sleep(10)
            for sent in range(10):
                await east.send("q", b"m")
                confirmed = now()
                while (row := (await west.cluster.standbys())[0])["ends"] == [sent]:
                    assert idle_since + 5 * SECOND < row["cut_at"] <= confirmed
                    await asyncio.sleep(0.02)
                await asyncio.sleep(0.3 * sent)

    with Sites() as sites:
        sites.run(scenario)


def test_a_queue_that_a_catalog_of_many_pages_lacks_is_newer_than_its_time(monkeypatch):
    call, numbers, created = ClusterRequests.call, count(), {}

    async def creating_between_pages(self, request, *arguments):
        reply = await call(self, request, *arguments)
        name = f"q{next(numbers)}"
        await self.client.create_queue(name)
        created[name] = clock_of(sites.east)()
        return reply

    async def scenario(client):
        await client.create_queue("first")
        return await ClusterRequests(client).catalog()

    monkeypatch.setattr(backup_operations, "_PAGE_BYTES", 100)
    monkeypatch.setattr(ClusterRequests, "call", creating_between_pages)
    with Sites() as sites:
        found, time = sites.run(scenario, sites.east)
    assert [each["name"] for each in found["queues"]] == ["first"]
    assert len(created) > 1
    assert time <= min(created.values())
