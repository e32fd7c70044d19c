"""Caches the latest version of recently used aggregates, so that an `eventsourcing` save needs no read.

Each aggregate is one key of a log queue, and its *head* describes its latest message. The head's *token* is the
key's version in raftq, for compare-and-set. "Version" here always means the library's number of an event.

Rules:

1. A head is only a guess. A save appends on the condition that the token is unchanged, so a stale head
   costs a conflict, and never lets a wrong write through. Threads may therefore store heads in any order.
2. A token counts only in its own queue. A log that was created again or restored uses the same tokens for
   other histories, so a head has the id of its queue, and the append expects that too.
3. Below feature level 10, a forced recovery of a Raft group keeps the queue's id and uses tokens again, so
   a head from before it could let a version be saved twice. It restarts a node, so all heads are
   forgotten when a connection breaks. The client may not notice that, so they are also forgotten once the
   log has not responded for `SILENCE_SECONDS`, which is shorter than the outage before a recovery.
"""

from typing import Final, NamedTuple

from raftq import Client
from raftq.base.env.clock import monotonic_seconds
from raftq.client.internal.logs import connection_epoch

SILENCE_SECONDS: Final = 3.0
GENERATION_KEYS: Final = 4_096


class KeyHead(NamedTuple):
    """The end of one key's history."""

    queue_id: int | None
    """None if the key has no message."""
    token: int | None
    highest: int | None
    """The highest version among its events; in a tracking log, the position."""
    is_ascending: bool = False
    """Whether the events are known to be stored in the order of their versions."""

    def is_below(self, version: int) -> bool:
        return self.highest is None or self.highest < version


UNWRITTEN: Final = KeyHead(queue_id=None, token=None, highest=None, is_ascending=True)


class RecentHeads:
    """The heads of one log's last `GENERATION_KEYS` keys, and of at most as many before them.

    It has no lock, which a forked child could inherit in a held state. A race can only lose heads.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._newer: dict[bytes, KeyHead] = {}
        self._older: dict[bytes, KeyHead] = {}
        self._responded_at = monotonic_seconds()
        self._epoch = connection_epoch(self._client)

    def __len__(self) -> int:
        return len(self._newer) + len(self._older)

    def recall(self, key: bytes) -> KeyHead | None:
        self._forget_after_outage()
        head = self._newer.get(key)
        return self._older.get(key) if head is None else head

    def remember(self, key: bytes, head: KeyHead) -> None:
        """Store a head that the log has just reported or confirmed."""
        self._forget_after_outage()
        self._responded_at = monotonic_seconds()
        if head.token is not None and head.queue_id is None:  # See rule 2.
            return
        if len(self._newer) >= GENERATION_KEYS:
            self._older = self._newer
            self._newer = {}
        self._newer[key] = head

    def _forget_after_outage(self) -> None:
        epoch = connection_epoch(self._client)
        is_silent = monotonic_seconds() - self._responded_at > SILENCE_SECONDS
        if is_silent or epoch is not self._epoch:
            self._newer = {}
            self._older = {}
            self._epoch = epoch
