"""Maps a replayed message back to the recorded one and its attempts, so that a simulated consumer can repeat them.

This runs in the tasks of `raftq replay --consumers`. The target is the cluster that is replayed into.

A replayed message is left as it was, so it cannot carry its origin. But each source partition has a
producer of its own, which numbers its messages to each target partition (a `ReplayFlow`). The publisher notes
what it sends under each number, and the acknowledgement of a batch says at which offset those numbers begin:

    target offset --stored--> producer and sequence number --sent--> source offset --> attempts

There is a row for every message, so the tables are in a temporary SQLite file, which is deleted on close.
"""

import pickle
import sqlite3
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.spark.pipeline.consumers.scripts import RecordedAttempt
from raftq.spark.pipeline.replaying.publish_listener import NumberedMessage, ReplayFlow

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
CREATE TABLE attempts (queue, subscription, partition, position, outcome, sent, due, delivered, ended,
                       error, started, handling);
CREATE TABLE sent (flow, sequence, position, delay, PRIMARY KEY (flow, sequence)) WITHOUT ROWID;
CREATE TABLE stored (queue, partition, start, stop, source_partition, sequence,
                     PRIMARY KEY (queue, partition, start)) WITHOUT ROWID;
"""
"""`position` is an offset, which SQL has as a keyword."""


class SentMessage(NamedTuple):
    """A message's offset in its source partition, and the delay with which it was published."""

    offset: int
    delay_us: int


def pack(queue: str, subscription: str, attempts: Iterable[RecordedAttempt]) -> bytes:
    """A block of attempts for `MessageOrigins`, with the fields that scripts need."""
    rows = [
        (
            queue, subscription, attempt.partition, attempt.offset, attempt.outcome, attempt.sent,
            attempt.due, attempt.delivered, attempt.ended, attempt.error, attempt.started, attempt.handling,
        )
        for attempt in attempts
    ]  # fmt: skip
    return pickle.dumps(rows)


class MessageOrigins:
    """The mapping for the queues of one task. `blocks` come from `pack`, in any order."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._flow_numbers: dict[ReplayFlow, int] = {}
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        for block in blocks:
            rows = pickle.loads(block)  # noqa: S301 - from our tasks.
            self._database.executemany("INSERT INTO attempts VALUES (?,?,?,?,?,?,?,?,?,?,?,?)", rows)
        self._database.execute("CREATE INDEX by_message ON attempts (queue, subscription, partition, position)")

    def close(self) -> None:
        self._database.close()

    def attempts(self, queue: str, subscription: str, partition: int, offset: int) -> list[RecordedAttempt]:
        """What happened to a message of the source, in order."""
        rows = self._database.execute(
            "SELECT outcome, sent, due, delivered, ended, error, started, handling FROM attempts "
            "WHERE queue = ? AND subscription = ? AND partition = ? AND position = ? "
            "ORDER BY coalesce(delivered, ended) IS NULL, coalesce(delivered, ended), due",
            (queue, subscription, partition, offset),
        )
        return [
            RecordedAttempt(
                partition, offset, outcome, sent, due, delivered, ended, error,
                started=started, handling=handling,
            )
            for outcome, sent, due, delivered, ended, error, started, handling in rows
        ]  # fmt: skip

    def offsets(self, queue: str, subscription: str, partition: int, among: range) -> list[int]:
        """The offsets of the source that have attempts."""
        rows = self._database.execute(
            "SELECT DISTINCT position FROM attempts "
            "WHERE queue = ? AND subscription = ? AND partition = ? AND position >= ? AND position < ?",
            (queue, subscription, partition, among.start, among.stop),
        )
        return [offset for (offset,) in rows]

    def note_sent(self, first: NumberedMessage, messages: Iterable[SentMessage]) -> None:
        flow = self._flow_numbers.setdefault(first.flow, len(self._flow_numbers))
        rows = (
            (flow, sequence, message.offset, message.delay_us)
            for sequence, message in enumerate(messages, first.sequence)
        )
        self._database.executemany("INSERT INTO sent VALUES (?,?,?,?)", rows)

    def note_stored(self, first: NumberedMessage, offsets: range) -> None:
        flow = first.flow
        row = (
            flow.queue, flow.target_partition, offsets.start, offsets.stop, flow.source_partition,
            first.sequence,
        )  # fmt: skip
        self._database.execute("INSERT OR IGNORE INTO stored VALUES (?,?,?,?,?,?)", row)

    def numbered(self, queue: str, partition: int, offset: int) -> NumberedMessage | None:
        """The sequence number of a message in the target, or None if no batch that was noted as stored has it."""
        row = self._database.execute(
            "SELECT start, stop, source_partition, sequence FROM stored "
            "WHERE queue = ? AND partition = ? AND start <= ? ORDER BY start DESC LIMIT 1",
            (queue, partition, offset),
        ).fetchone()
        if row is None:
            return None
        start, stop, source_partition, sequence = row
        if offset >= stop:
            return None
        flow = ReplayFlow(queue, source_partition=source_partition, target_partition=partition)
        return NumberedMessage(flow, sequence + offset - start)

    def sent(self, message: NumberedMessage) -> SentMessage | None:
        """What was sent under a number, or None if the publisher has not come that far, as after a task's retry."""
        row = self._database.execute(
            "SELECT position, delay FROM sent WHERE flow = ? AND sequence = ?",
            (self._flow_numbers.get(message.flow), message.sequence),
        ).fetchone()
        return None if row is None else SentMessage(*row)
