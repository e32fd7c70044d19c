"""Benchmarks `raftq backup`: backs up a queue under a steady sender, and restores it under another name.

The commands run as users run them, each in a process of its own, so their times include Python's start.
"""

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import ExtraMemory, costs_of, memory_of
from raftq.bench.child import ParentHandle, child
from raftq.bench.clusters import cluster
from raftq.bench.results import Row, errors_row, percentile
from raftq.bench.tasks import create_filled
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

_SAVED: Final = "saved"
_RESTORED: Final = "restored"
_LIVE: Final = "live"
_SENDS_PER_SECOND: Final = 500
_LIVE_BYTES: Final = 100
_SETTLING_SECONDS: Final = 2.0
_BASELINE_SECONDS: Final = 4.0
_POLL_SECONDS: Final = 0.02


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
                await asyncio.sleep(_POLL_SECONDS)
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


async def _measure(broker: Raftq, store: str, messages: int, message_bytes: int, partitions: int) -> Row:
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


async def measure(size: int, message_bytes: int, partitions: int) -> Row:
    """Fill a queue on three fresh nodes with `size` bytes of messages, back it up, and restore it."""
    messages = max(size // message_bytes, 1)
    with tempfile.TemporaryDirectory(prefix="raftq-backups-") as store:
        async with cluster(Raftq()) as broker:
            return await _measure(broker, store, messages, message_bytes, partitions)
