"""Fetches pages for `read_key`. Concurrent reads of a partition share a request of `read_keys` (`base/sharing.py`).

Rules:

1. A read joins only a request that has not started, so it sees every write that was acknowledged before it.
2. A response may cover only the first reads. The others are sent again, and never count as empty.
3. After a response with few pages, the others are sent one by one. Their pages are large, or one of them
   fails, and sharing would make them wait for each other.
4. A read of only a key's version is sent by itself, because the others may have to wait for the key index.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import PartitionNumber
from raftq.base.sharing import MEMBERS_MAX, RequestCoalescer, Resend, SharedCall
from raftq.base.wire import operations as ops
from raftq.client.reading.requests import QueueReads

_FEW_PAGES: Final = 8
"""In a full response with fewer pages, each has over 100 KiB, so a request for each costs little (rule 3)."""

assert MEMBERS_MAX <= ops.KEY_READS_MAX


class _KeyPageRequest(NamedTuple):
    queue: QueueReads
    fields: ops.ReadKey


class _UnlimitedCapacity:
    def take(self, _read: _KeyPageRequest) -> bool:
        return True


class _KeyReadSender:
    def new_capacity(self) -> _UnlimitedCapacity:
        return _UnlimitedCapacity()

    async def send_alone(self, read: _KeyPageRequest, _waited_us: int) -> ops.KeyPage:
        partition = PartitionNumber(read.fields["partition"])
        return await read.queue.key_page(partition, ops.READ_KEY(**read.fields))

    async def send_together(self, members: Sequence[SharedCall[_KeyPageRequest, ops.KeyPage]]) -> Resend | None:
        queue, first = members[0].item
        request = ops.READ_KEYS(
            name=first["name"],
            id=first["id"],
            partition=first["partition"],
            reads=ops.pack_key_reads([member.item.fields for member in members]),
        )
        reply = await queue.key_page(PartitionNumber(first["partition"]), request)
        for member, page in zip(members, reply["pages"], strict=False):
            member.succeed(page)
        return Resend.ALONE if len(reply["pages"]) < _FEW_PAGES else Resend.TOGETHER


class KeyPages:
    """Coalesces the key reads of one client."""

    def __init__(self, clock: Clock) -> None:
        self._reads = _KeyReadSender()
        self._sharing = RequestCoalescer(self._reads, clock)

    async def read(self, queue: QueueReads, fields: ops.ReadKey) -> ops.KeyPage:
        """Fetch one page of a key's messages, in a shared request if possible. Raises: RaftqError."""
        read = _KeyPageRequest(queue, fields)
        if not fields["limit"]:
            return await self._reads.send_alone(read, 0)
        return await self._sharing.call((fields["id"], fields["partition"]), read)
