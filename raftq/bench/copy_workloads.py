"""Benchmarks raftq's ways to copy a queue while it is in use: a backup, a partition's move, and a standby.

- A backup is made under a steady sender, and restored under another name. The commands run as users run them, each in
  a process of its own, so their times include Python's start.
- A large partition moves to another Raft group, under a running producer and consumer. The nodes are restarted after
  it is filled. Otherwise the memory that the filling has freed would hide what the move needs.
- A standby's lag is measured under a running producer and consumer, and then its promotion. Both clusters have three
  nodes on this machine, and the mirror, which copies from one to the other, runs in a process of its own.
"""

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import SECOND
from raftq.base.task_groups import race, shielded
from raftq.bench.brokers.broker_processes import ExtraMemory, costs_of, memory_of
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.job_queue import WAIT_SECONDS
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import ParentHandle, child, create_filled, in_batches
from raftq.bench.failover import gaps
from raftq.bench.result_rows import Row, errors_row, percentile
from raftq.client.client import AsyncClient
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.errors import RaftqError

_SAVED: Final = "saved"
_RESTORED: Final = "restored"
_LIVE: Final = "live"
_SENDS_PER_SECOND: Final = 500
_LIVE_BYTES: Final = 100
_SETTLING_SECONDS: Final = 2.0
_BASELINE_SECONDS: Final = 4.0
_BACKUP_POLL_SECONDS: Final = 0.02

_MOVED_QUEUE: Final = "moved"
_PAUSE_SECONDS: Final = 0.005
"""The pause between a client's requests, so that the consumer does not drain the backlog."""
_MOVE_POLL_SECONDS: Final = 0.05
_MARGIN_SECONDS: Final = 1.0
"""The clients run this long before and after the move."""

_STANDBY_QUEUE: Final = "followed"
_PARTITIONS: Final = 3
_SEND_SECONDS: Final = 0.02
_STANDBY_POLL_SECONDS: Final = 0.05
_DELAYED_AT_ONCE: Final = 1_000
_DAY_SECONDS: Final = 86_400


class _TimedSends(NamedTuple):
    """When each send began, by the system-wide monotonic clock, and the seconds that it took."""

    timings: list[tuple[float, float]]
    errors: list[str]

    def p99_ms(self, begin: float, end: float) -> float:
        """Return the 99th percentile of the sends that began in that time. Raises: RaftqError if there are none."""
        seconds = [each for began, each in self.timings if begin <= began < end]
        if not seconds:
            raise RaftqError(f"no send succeeded in {end - begin:.1f} s")
        return round(percentile(seconds, 0.99) * 1_000, 2)


async def _send_steadily(url: str, parent: ParentHandle) -> _TimedSends:
    """Send at a fixed rate. A slow send does not delay the next, so a stall counts for all that it affects."""
    sends, body = _TimedSends([], []), os.urandom(_LIVE_BYTES)

    async def send() -> None:
        began = time.monotonic()
        try:
            await client.send(_LIVE, body)
        except RaftqError as error:
            sends.errors.append(repr(error))
        else:
            sends.timings.append((began, time.monotonic() - began))

    async with AsyncClient(url) as client, asyncio.TaskGroup() as tasks:
        await client.send(_LIVE, body)
        parent.ready()
        due = time.monotonic()
        while not parent.stopped.done():
            tasks.create_task(send())
            due += 1 / _SENDS_PER_SECOND
            await asyncio.sleep(due - time.monotonic())
    return sends


class _CommandCosts(NamedTuple):
    """One command, and what it cost the nodes."""

    begin: float
    end: float
    cpu_seconds: float
    peak_bytes: int
    node_cpu_seconds: float
    node_extra_bytes: int

    def figures(self, name: str, size: int) -> Row:
        seconds = self.end - self.begin
        return {
            f"{name}_seconds": round(seconds, 2),
            f"{name}_megabytes_per_second": round(size / seconds / 1e6, 1),
            f"{name}_rss_megabytes": round(self.peak_bytes / 1e6, 1),
            f"{name}_cpu_seconds": round(self.cpu_seconds, 2),
            f"{name}_node_cpu_seconds": round(self.node_cpu_seconds, 2),
            f"{name}_node_extra_rss_megabytes": round(self.node_extra_bytes / 1e6, 1),
        }


async def _command(nodes: list[int], *arguments: str) -> _CommandCosts:
    """Run `raftq backup`. Raises: RaftqError if it fails."""
    variables = {
        name: value for name, value in os.environ.items() if name == "RAFTQ_EVENT_LOOP" or not name.startswith("RAFTQ_")
    }
    memory, before, spent = ExtraMemory(nodes), costs_of(nodes), _children_seconds()
    begin, peak = time.monotonic(), 0
    with (
        tempfile.TemporaryFile("w+") as output,
        subprocess.Popen(  # noqa: S603, ASYNC220 - our own program.
            [sys.executable, "-m", "raftq", "backup", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=variables,
        ) as process,
    ):
        try:
            while process.poll() is None:
                # `ru_maxrss` would include this process's memory at the fork.
                with suppress(KeyError):  # It has just ended.
                    peak = max(peak, memory_of(process.pid)[1])
                memory.sample()
                await asyncio.sleep(_BACKUP_POLL_SECONDS)
        finally:
            process.kill()
        end = time.monotonic()
        if process.returncode:
            output.seek(0)
            raise RaftqError(f"`raftq backup {arguments[0]}` failed: {output.read()[-500:].strip()}")
    node_seconds = costs_of(nodes).cpu_seconds - before.cpu_seconds
    return _CommandCosts(begin, end, _children_seconds() - spent, peak, node_seconds, memory.bytes)


def _children_seconds() -> float:
    """The CPU time of the children that have ended."""
    times = os.times()
    return times.children_user + times.children_system


async def _measure_backup(broker: Raftq, store: str, messages: int, message_bytes: int, partitions: int) -> Row:
    url, size = broker.url, messages * message_bytes
    async with broker.setup_client() as client:
        # The sender has a partition in every group, and so shares each leader with the backup.
        await client.create_queue(_LIVE, partitions=len((await client.status())["groups"]) - 1)
        await create_filled(client, _SAVED, messages, message_bytes, partitions=partitions)
    await broker.until_balanced()
    await asyncio.to_thread(os.sync)
    command = partial(_command, broker.process_ids())
    async with child(partial(_send_steadily, url)) as sender:
        await asyncio.sleep(_SETTLING_SECONDS + _BASELINE_SECONDS)
        backup = await command("create", store, "--url", url)
        sends = await sender.result()
    again = await command("create", store, "--url", url)
    restore = await command("restore", store, "--to", url, "--queue", _SAVED, "--as", _RESTORED)
    async with broker.setup_client() as client:
        restored = (await client.describe_queue(_RESTORED)).depth
    if restored != messages:
        raise RaftqError(f"{restored:,} of {messages:,} messages were restored")
    quiet = sends.p99_ms(backup.begin - _BASELINE_SECONDS, backup.begin)
    busy = sends.p99_ms(backup.begin, backup.end)
    return {
        "bytes": size,
        "message_bytes": message_bytes,
        "partitions": partitions,
        **backup.figures("backup", size),
        "incremental_seconds": round(again.end - again.begin, 2),
        **restore.figures("restore", size),
        "p99_ms": quiet,
        "p99_during_backup_ms": busy,
        "p99_ratio": round(busy / quiet, 2),
        **errors_row(sends.errors),
    }


async def measure_backup(size: int, message_bytes: int, partitions: int) -> Row:
    """Fill a queue on three fresh nodes with `size` bytes of messages, back it up, and restore it."""
    messages = max(size // message_bytes, 1)
    with tempfile.TemporaryDirectory(prefix="raftq-backups-") as store:
        async with cluster(Raftq()) as broker:
            return await _measure_backup(broker, store, messages, message_bytes, partitions)


class _Traffic(NamedTuple):
    """What one client saw."""

    times: list[float]
    """When each request succeeded, by the system-wide monotonic clock."""
    offsets: list[int]
    errors: list[str]


async def _repeat(request: Callable[[], Awaitable[list[int]]], parent: ParentHandle) -> _Traffic:
    seen = _Traffic([], [], [])
    while not parent.stopped.done():
        try:
            seen.offsets.extend(await request())
            seen.times.append(time.monotonic())
        except RaftqError as error:
            seen.errors.append(repr(error))
        await asyncio.sleep(_PAUSE_SECONDS)
    seen.times.append(time.monotonic())
    return seen


async def _run_move_clients(url: str, message_bytes: int, parent: ParentHandle) -> Sequence[_Traffic]:
    body = os.urandom(message_bytes)

    async def produce() -> list[int]:
        return [(await producer.send(_MOVED_QUEUE, body)).offset]

    async def consume() -> list[int]:
        messages = await consumer.receive(_MOVED_QUEUE, wait=WAIT_SECONDS)
        await consumer.ack(messages)
        return [message.offset for message in messages]

    async with AsyncClient(url) as producer, AsyncClient(url) as consumer:
        await produce()
        await consume()
        parent.ready()
        return await asyncio.gather(_repeat(produce, parent), _repeat(consume, parent))


async def _move(client: AsyncClient, memory: ExtraMemory) -> None:
    """Move the partition to any other group, and wait until both groups have finished."""
    (partition,) = (await client.describe_queue(_MOVED_QUEUE)).partitions
    groups = {each["group"] for each in (await client.status())["groups"]}
    target = min(groups - {METADATA_GROUP, partition.group})
    await client.cluster.move_partition(_MOVED_QUEUE, 0, target, wait=False)
    while True:
        memory.sample()
        (found,) = await client.cluster.partition_moves(_MOVED_QUEUE)
        if found["phase"] == "cancelled":
            raise RaftqError(f"the move was cancelled: {found['note']}")
        if found["finished"]:
            return
        await asyncio.sleep(_MOVE_POLL_SECONDS)


def _irregular(offsets: list[int]) -> int:
    """The offsets that were skipped or repeated."""
    if not offsets:
        return 0
    distinct = len(set(offsets))
    return len(offsets) - distinct + max(offsets) - min(offsets) + 1 - distinct


async def _measure_move(broker: Raftq, messages: int, message_bytes: int) -> Row:
    async with broker.setup_client() as client:
        await create_filled(client, _MOVED_QUEUE, messages, message_bytes, partitions=1)
    await broker.restart()
    await broker.until_balanced()
    async with broker.setup_client() as client, child(partial(_run_move_clients, broker.url, message_bytes)) as clients:
        await asyncio.sleep(_MARGIN_SECONDS)
        elections = (await broker.counters()).elections
        memory, before = ExtraMemory(broker.process_ids()), broker.costs()
        begin = time.monotonic()
        await _move(client, memory)
        end, after = time.monotonic(), broker.costs()
        await asyncio.sleep(_MARGIN_SECONDS)
        memory.sample()
        sent, received = await clients.result()
        elections = (await broker.counters()).elections - elections
    return {
        "bytes": messages * message_bytes,
        "message_bytes": message_bytes,
        "seconds": round(end - begin, 2),
        "megabytes_per_second": round(messages * message_bytes / (end - begin) / 1e6, 1),
        "producer_pause_ms": gaps(sent.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        "consumer_pause_ms": gaps(received.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        **errors_row(sent.errors + received.errors),
        "skipped_or_repeated": _irregular(sent.offsets) + _irregular(received.offsets),
        "extra_rss_megabytes": round(memory.bytes / 1e6, 1),
        "node_cpu_seconds": round(after.cpu_seconds - before.cpu_seconds, 2),
        "elections": elections,
    }


async def measure_move(size: int, message_bytes: int) -> Row:
    """Fill a partition on three fresh nodes with `size` bytes of messages, and move it."""
    async with cluster(Raftq()) as broker:
        return await _measure_move(broker, max(size // message_bytes, 1), message_bytes)


async def _run_mirror(primary: str, standby: str, parent: ParentHandle) -> int:
    async def stopped() -> None:
        await shielded(parent.stopped)

    async with AsyncClient(primary) as source, AsyncClient(standby) as target:
        mirror = StandbyMirror(source, target, _STANDBY_QUEUE)
        await mirror.run(once=True)
        parent.ready()
        await race([mirror.run, stopped])
        return mirror.progress.generations


async def _run_standby_clients(url: str, rate: int, size: int, parent: ParentHandle) -> tuple[int, list[float]]:
    """Produce and consume. Return the number of messages sent, and the seconds that each ack took."""
    body, sent, acks = os.urandom(size), 0, list[float]()

    async def produce() -> None:
        nonlocal sent
        begin = time.monotonic()
        while not parent.stopped.done():
            if due := min(int((time.monotonic() - begin) * rate) - sent, rate):
                await producer.send_many(_STANDBY_QUEUE, [body] * due)
                sent += due
            await asyncio.sleep(_SEND_SECONDS)

    async def consume() -> None:
        while not parent.stopped.done():
            if messages := await consumer.receive(_STANDBY_QUEUE, max_messages=1_000, wait=1):
                begin = time.monotonic()
                await consumer.ack(messages)
                acks.append(time.monotonic() - begin)

    async with AsyncClient(url) as producer, AsyncClient(url) as consumer:
        parent.ready()
        await asyncio.gather(produce(), consume())
    return sent, acks


async def _send_delayed(client: AsyncClient, messages: int) -> None:
    """Send messages that are due in over a day, each at another time."""

    async def send(numbers: range) -> None:
        delays = [_DAY_SECONDS + number * 7_919 % messages for number in numbers]
        await client.send_many(_STANDBY_QUEUE, [b"later"] * len(numbers), delay=delays)

    await in_batches(send, messages, batch=_DELAYED_AT_ONCE)


async def measure_standby(seconds: float, rate: int, size: int, delayed: int) -> Row:
    """Send `rate` messages of `size` bytes a second to a queue that has `delayed` messages."""
    async with (
        cluster(Raftq()) as source,
        cluster(Raftq()) as target,
        source.setup_client() as primary,
        target.setup_client() as standby,
    ):
        await primary.create_queue(_STANDBY_QUEUE, partitions=_PARTITIONS)
        await _send_delayed(primary, delayed)
        lags = []
        async with child(partial(_run_mirror, source.url, target.url)) as mirror:
            async with child(partial(_run_standby_clients, source.url, rate, size)) as clients:
                until = time.monotonic() + seconds
                while time.monotonic() < until:
                    (row,) = await standby.cluster.standbys()
                    lags.append((row["lag_us"] or 0) / SECOND)
                    await asyncio.sleep(_STANDBY_POLL_SECONDS)
                sent, acks = await clients.result()
            generations = await mirror.result()
        await StandbyMirror(primary, standby, _STANDBY_QUEUE).run(once=True)
        begin = time.monotonic()
        await standby.cluster.promote(_STANDBY_QUEUE, while_copying=True)  # Leaves out the wait for a quiet mirror.
        promotion = time.monotonic() - begin
        ours, theirs = [await each.describe_queue(_STANDBY_QUEUE) for each in (primary, standby)]
    return {
        "messages_per_second": round(sent / seconds),
        "message_bytes": size,
        "delayed": delayed,
        "generations": generations,
        "lag_median_seconds": round(percentile(lags, 0.5), 2),
        "lag_max_seconds": round(max(lags), 2),
        "ack_p99_ms": round(1_000 * percentile(acks or [0.0], 0.99), 1),
        "promotion_seconds": round(promotion, 2),
        "differing_messages": abs(ours.depth - theirs.depth) + abs(ours.counts.settled - theirs.counts.settled),
    }
