"""Writes a log archive with a given number of attempts, as input for measuring Spark's analysis.

    python -m bench.attempts DIRECTORY [--attempts N] [--per-batch N]

The queue "jobs" has one partition, keys, and messages of 20 B. Each batch is published, delivered and
settled together. Every tenth batch is nacked once before it is acked. The intervals have the archiver's
default limits. It prints the true counts, and needs the tests' simulated cluster for the queue's metadata.
"""

import argparse
import asyncio
import json
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from pathlib import Path
from typing import cast

from raftq.archive.chain import read_chain
from raftq.archive.group_writer import GroupWriter, IntervalSizes
from raftq.archive.journal import Journal, JournalPace
from raftq.archive.record_format import CatalogUpdated, GroupListing
from raftq.archive.repository import ArchiveRepository
from raftq.base import batch
from raftq.base.env.clock import RealClock
from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, SessionId
from raftq.broker.queue import commands
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.sessions import session_id
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.log.raft.entry import COMMANDS, Command, Entry, build
from raftq.past.cluster import LiveLog
from raftq.past.recorded_log import BEGINNING, ReplayableRange, Start
from raftq.sim.backups.copy_sites import MemoryStore

ROOT = Path(__file__).resolve().parent.parent
GROUP = GroupId(1)
PARTITION = PartitionNumber(0)
BODY = bytes(20)
KEYS = [b"customer-%d" % number for number in range(1_000)]
MICROS_PER_MESSAGE = 2_000
"""The mean time between two entries, for each message of a batch."""


def empty_cluster() -> ArchiveRepository:
    """The archive of a cluster that has just created the queue."""
    sys.path.append(str(ROOT / "tests"))
    store = MemoryStore()
    with import_module("support.server_world").ServerCluster("n1", groups=1) as world:
        helpers = import_module("support.archive_world")
        helpers.work(world, 0, partitions=1, backoff=None)  # The generated retries come at once.
        helpers.archive(world, store)
    return ArchiveRepository(store)


def job_commands(
    queue: QueueId, session: SessionId, attempts: int, width: int, truth: Counter[str]
) -> Iterator[Command]:
    """The commands of `attempts` deliveries. `truth` counts the messages and the outcomes."""
    draw = random.Random(1)
    delivery = 0
    while attempts:
        count = min(width, attempts)
        start = truth["messages"]
        truth["messages"] += count
        keys = draw.choices(KEYS, k=count)
        data = batch.encode([BODY] * count, queue=queue, partition=PARTITION, keys=keys)
        yield Command(batch.encode_stamp(queue, PARTITION, Offset(start), count), data)
        fails = draw.random() < 0.1 and attempts >= 2 * count
        for outcome in ("nacked", "acked") if fails else ("acked",):
            delivery += 1
            attempts -= count
            truth[outcome] += count
            receive, settle = (commands.CommandSender(session, 0, n, n) for n in (2 * delivery - 1, 2 * delivery))
            taker = commands.DeliverRequest(*receive, queue, "default", count)
            yield Command(commands.encode_deliver([taker]))
            items = [(queue, PARTITION, "default", delivery, start, start + count)]
            if outcome == "acked":
                yield Command(commands.encode_ack(settle, items))
            else:
                yield Command(commands.encode_nack(settle, items, reason="TimeoutError: billing"))


class GeneratedLog:
    """Stands in for a cluster's log. It makes its entries anew for each reader, and so holds none."""

    def __init__(self, first_entries: list[Entry], queue: QueueId, attempts: int, width: int) -> None:
        self._first_entries = first_entries
        self._queue = queue
        self._attempts = attempts
        self._width = width
        self.truth = Counter[str]()

    def _all_entries(self) -> Iterator[Entry]:
        yield from self._first_entries
        last = self._following(self._first_entries[-1], Command(commands.encode_open_session()), 1)
        yield last
        self.truth = Counter()
        session = SessionId(session_id(last.index, 0) + last.log_time)
        draw = random.Random(2)
        for command in job_commands(self._queue, session, self._attempts, self._width, self.truth):
            pause = draw.expovariate(1 / (MICROS_PER_MESSAGE * self._width))
            last = self._following(last, command, round(pause))
            yield last

    @staticmethod
    def _following(last: Entry, command: Command, pause_us: int) -> Entry:
        return build(
            previous_chain=last.chain,
            index=Index(last.index + 1),
            term=last.term,
            kind=COMMANDS,
            log_time=Micros(last.log_time + pause_us),
            commands=[command],
        )

    async def extent(self) -> ReplayableRange:
        since = self._first_entries[0].log_time
        last = max(entry.index for entry in self._all_entries())
        return ReplayableRange(GROUP, (BEGINNING,), since=since, last=last, until=since)

    async def entries(self, start: Start, _stop: int) -> AsyncIterator[Entry]:
        for entry in self._all_entries():
            if entry.index > start.index:
                yield entry


async def write(directory: Path, seed: ArchiveRepository, attempts: int, width: int) -> Counter[str]:
    contents = read_chain(seed).contents()
    (queue,) = contents.queues
    intervals = contents.logs[GROUP].intervals
    first_entries = [entry for interval in intervals for entry in seed.entries(interval)]
    log = GeneratedLog(first_entries, queue, attempts, width)
    repository = ArchiveRepository(DirectoryStore(directory))
    journal = Journal(
        repository,
        read_chain(repository),
        contents.origin,
        writer="",
        pace=JournalPace(),
        clock=RealClock(),
        warn=print,
    )
    journal.add(CatalogUpdated(groups=contents.groups, queues=contents.queues, forgotten=()))

    async def commit_later() -> None:
        """A benchmark's archive need not survive a kill."""

    writer = GroupWriter(
        repository, journal, GROUP, cast("LiveLog", log), QueueMachine, sizes=IntervalSizes(), commit=commit_later
    )
    await writer.copy(await log.extent(), Micros(0))
    journal.contents.listing = GroupListing(journal.contents.logs[GROUP].until, followed=(GROUP,))
    await journal.commit(is_final=True)
    return log.truth


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--attempts", type=int, default=1_000_000)
    parser.add_argument("--per-batch", type=int, default=100, help="messages that share an entry")
    arguments = parser.parse_args()
    if arguments.directory.exists():
        parser.error(f"{arguments.directory} exists")
    if min(arguments.attempts, arguments.per_batch) < 1:
        parser.error("--attempts and --per-batch must be at least 1")
    seed = empty_cluster()
    truth = asyncio.run(write(arguments.directory, seed, arguments.attempts, arguments.per_batch))
    print(json.dumps(truth))


if __name__ == "__main__":
    main()
