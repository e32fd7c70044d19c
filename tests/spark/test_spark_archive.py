"""Faults planted across the boundary of a log archive's intervals."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_compacted import Leader
from spark_replicas import LOG_TIME, QUEUE, Author
from support.both_engines import on_both_engines

from raftq.archive.chain import read_chain
from raftq.archive.group_writer import GroupWriter, IntervalSizes
from raftq.archive.journal import Journal, JournalPace
from raftq.archive.record_format import ArchiveOrigin, GroupListing
from raftq.archive.repository import ArchiveRepository
from raftq.base.env.clock import RealClock
from raftq.broker.queue import commands
from raftq.broker.queue.consuming import deliver
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.log.raft.entry import Command
from raftq.past.recorded_log import BEGINNING, ReplayableRange
from raftq.spark.run import audit

PRODUCER = {"producer": 9, "epoch": 0}


class Archived:
    """A log with two messages in flight, archived and audited. `extend` adds an interval."""

    def __init__(self, path):
        self.path = path
        self.leader = leader = Leader(partitions=1)
        leader.add(Command(commands.encode_open_session()))
        self.session = leader.replies[0].session
        self.extend(leader.command([b"a", b"b", b"c"], sequence=0, **PRODUCER), self.delivery(1))
        assert audit(path).verdict == "passed"

    def delivery(self, number):
        taker = commands.DeliverRequest(self.session, 0, number, 1, QUEUE, "default", 2)
        return Command(commands.encode_deliver([taker]))

    def extend(self, *added):
        for each in added:
            Author.add(self.leader, each)
        asyncio.run(self.copy())

    async def copy(self):
        repository = ArchiveRepository(DirectoryStore(self.path))
        journal = Journal(
            repository,
            read_chain(repository),
            ArchiveOrigin(clusters=("1",), owner="1"),
            writer="",
            pace=JournalPace(),
            clock=RealClock(),
            warn=pytest.fail,
        )
        writer = GroupWriter(repository, journal, 1, self, QueueMachine, sizes=IntervalSizes(), commit=AsyncMock())
        await writer.copy(await self.extent(), 0)
        journal.contents.listing = GroupListing(journal.contents.logs[1].until, followed=(1,))
        await journal.commit(is_final=True)

    async def extent(self):
        last = self.leader.last
        return ReplayableRange(1, (BEGINNING,), LOG_TIME, last.index, last.log_time)

    async def entries(self, start, stop):
        for entry in self.leader.entries[start.index : stop]:
            yield entry

    def failed(self):
        """The audits that fail, from the first interval's saved result as from a full read."""
        reports = [audit(self.path), audit(self.path), audit(self.path, full=True)]
        assert [each.archive.audited for each in reports] == [1, 0, 2]
        [names] = {frozenset(one.name for one in each.audits if not one.passed) for each in reports}
        assert bool(reports[0].proven) != bool(names)
        for each in reports:
            assert [span.state for span in each.archive.spans] == ["audited", "failed"][: 1 + bool(names)]
        return names


@pytest.fixture
def log(tmp_path):
    return Archived(tmp_path)


def test_a_correct_continuation_passes(log):
    log.extend(log.leader.command([b"d"], sequence=3, **PRODUCER), log.delivery(2))
    assert log.failed() == set()


def test_a_loss_is_found(log):
    log.extend(log.leader.command([b"e"], offset=4, sequence=4, **PRODUCER))
    assert "offsets" in log.failed()


def test_a_duplicate_is_found(log):
    log.extend(log.leader.command([b"c"], sequence=2, **PRODUCER))
    assert "duplicates" in log.failed()


def test_a_double_delivery_is_found(log, monkeypatch):
    log.extend(log.delivery(2))
    take = deliver.take_messages

    def take_again(*arguments, **options):
        taken = take(*arguments, **options)
        return taken if taken[0][0].start == 0 else ([MessageSpan(0, 2, 1, 0, ())], 0, 0)

    monkeypatch.setattr(deliver, "take_messages", take_again)
    assert "deliveries" in log.failed()


def test_both_engines_find_a_loss_and_a_duplicate(log, spark):
    log.extend(log.leader.command([b"c"], offset=4, sequence=2, **PRODUCER))
    work = ["raftq.spark.audits.archives.interval_results.check_interval"]
    report = on_both_engines(spark, work, log.path, full=True)
    assert (report.messages, report.archive.audited) == (4, 2)
    assert {each.name for each in report.audits if not each.passed} >= {"offsets", "duplicates"}


def test_auto_counts_only_the_intervals_without_a_saved_result(log, monkeypatch):
    monkeypatch.setattr("raftq.spark.audits.archives.archive_audit.SMALL_BYTES", 1)
    monkeypatch.setattr("raftq.spark.run.session", Mock(side_effect=RuntimeError("Spark starts")))
    assert audit(log.path).engine == "in-process"
    with pytest.raises(RuntimeError, match="Spark starts"):
        audit(log.path, full=True)
