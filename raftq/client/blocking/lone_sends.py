"""Decides when a blocking client's sends run directly on the caller's thread, and not on its event loop.

A direct send (`producing/direct.py`) saves two thread switches. For that, the caller borrows the producer's
connection from the event loop.

Rules:

1. The connection is borrowed after a run of sends to one queue, with no other call of the client between them.
2. Any other call stops the direct sends, so none of them overtakes a message that was submitted before it.
3. Borrowing costs about as much as a few direct sends save. If it was refused or hardly used, the next run
   must be twice as long. So concurrent, rare and slow sends stay with the loop, where they share batches.
4. A greenlet must let the others run while it waits, so it never sends directly.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.env.threads import current_hub, is_patched
from raftq.client import tracing
from raftq.client.blocking.bridge import Bridge
from raftq.client.client import BaseClient
from raftq.client.producing.direct import DirectProducer, OneMessage
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.receipts import Receipt, receipt_in
from raftq.errors import ConnectionFailed, InvalidArgument, QueueNotFound

RUN_MIN: Final = 4
_RUN_MAX: Final = 256
"""At this length, attempts to borrow cost less than 1% of the time of a client that never gains from them."""


class _BorrowedProducer(NamedTuple):
    producer: DirectProducer
    queue: str
    bridge: Bridge
    calls: int
    """How many calls `bridge` had passed to the event loop, including the one that borrowed the connection."""


class DirectSendPolicy:
    """Counts a client's runs of sends, and sends directly once a run is long enough.

    Any thread may call it. Threads that race can only miscount a run.
    """

    def __init__(self, client: BaseClient[Any]) -> None:
        self._lend = client._lend_producer  # noqa: SLF001 - a part of the client, outside its public API.
        self._lent: _BorrowedProducer | None = None
        self._queue = ""
        self._calls = 0
        """What `bridge.calls` will be at the next send, if no other call comes between."""
        self._run = 0
        self._run_needed = RUN_MIN

    def send(self, bridge: Bridge, queue: str, message: Callable[[], OneMessage]) -> Receipt | None:
        """Return the receipt, or None if nothing is stored and the caller must send through the loop.

        Raises: RaftqError, as an ordinary send.
        """
        if tracing.is_enabled or current_hub() is not None:
            return None
        lent = self._lent
        if lent is None or (lent.queue, lent.bridge, lent.calls) != (queue, bridge, bridge.calls):
            lent = self._count_run(bridge, queue)
        if lent is None or not bridge.takes_calls:
            return None
        result = lent.producer.send(message())
        if isinstance(result, OutgoingBatch):
            return _finish(lent, result)
        return result

    def _count_run(self, bridge: Bridge, queue: str) -> _BorrowedProducer | None:
        """Count a send that has no borrowed connection, and borrow one if the run is long enough."""
        last, self._lent = self._lent, None
        calls = bridge.calls
        is_in_run = (queue, calls) == (self._queue, self._calls)
        self._queue = queue
        self._calls = calls + 1
        self._run = self._run + 1 if is_in_run else 0
        if last is not None:
            self._adjust_run_needed(last.producer.sends)
        if self._run < self._run_needed or is_patched():
            return None
        self._run = 0
        producer = bridge.call(partial(self._lend, queue))
        if producer is None:
            self._adjust_run_needed(0)
            return None
        lent = self._lent = _BorrowedProducer(producer, queue, bridge, calls + 1)
        return lent if bridge.calls == lent.calls else None

    def _adjust_run_needed(self, direct_sends: int) -> None:
        """Set the length of the next run by how much the last borrowed connection was used (rule 3)."""
        has_paid = direct_sends >= RUN_MIN
        self._run_needed = RUN_MIN if has_paid else min(2 * self._run_needed, _RUN_MAX)


def _finish(lent: _BorrowedProducer, batch: OutgoingBatch) -> Receipt | None:
    try:
        if not lent.bridge.run(lent.producer.finish(batch)):
            return None
    except ConnectionFailed, InvalidArgument:
        if lent.bridge.is_running:
            raise  # A signal handler has raised it.
        # Another thread has closed the client, which may have waited for the batch first.
        if not batch.is_done:
            problem = "the client was closed during the call"
            raise ConnectionFailed(problem, outcome="unknown") from None
    try:
        return receipt_in(batch, 0)
    except QueueNotFound as error:
        if error.outcome != "not_applied":
            raise
        return None  # An ordinary send looks for a new queue of this name, or uses the fallback.
