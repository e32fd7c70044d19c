"""Each part of a queue notes the subscriptions that every part has, for when one of them is down.

A note is a cursor. It is written after the last part has got the subscription, and dropped in all parts
before any of them gets or loses it. So one note proves that no change was interrupted. Its name depends
on the queue's parts, so it proves nothing about a part that is added later, or about a restored copy.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from xxhash import xxh3_64_hexdigest

from raftq.errors import AccessDenied, RaftqError
from raftq.federation.member import MemberClient
from raftq.placement.federation import SUBSCRIBED_PREFIX, Layout
from raftq.task_groups import together
from raftq.wire import operations as ops

_CROWDED: Final = 120
"""A part with this many cursors gets no more notes, because older nodes never give their room to readers."""


class SubscriptionNote:
    """The note of one subscription."""

    def __init__(self, queue: str, subscription: str, layout: Layout) -> None:
        self._queue = queue
        self._prefix = f"{SUBSCRIBED_PREFIX}{xxh3_64_hexdigest(subscription.encode())}-"
        parts = ",".join(f"{cluster}={part}" for cluster, part in sorted(layout.parts.items()))
        self._cursor = self._prefix + xxh3_64_hexdigest(parts.encode())

    async def is_in_any(self, members: Sequence[MemberClient]) -> bool:
        """A part that does not respond counts as one without the note."""
        for member in members:
            with suppress(RaftqError):
                if self._cursor in await member.run(member.cursors(self._queue)):
                    return True
        return False

    async def write(self, members: Sequence[MemberClient]) -> None:
        """A failure is ignored: without the note, `subscribe` only needs every part."""

        async def write_in(member: MemberClient) -> None:
            cursors = await member.cursors(self._queue)
            notes = self._notes_among(cursors)
            if self._cursor not in notes and len(cursors) < _CROWDED:
                await member.call(
                    ops.COMMIT_CURSOR(name=self._queue, cursor=self._cursor, partition=0, offset=0)
                )
            for outdated in sorted(notes - {self._cursor}):
                await member.drop_cursor(self._queue, outdated)

        for each in members:
            with suppress(RaftqError):
                await each.run(write_in(each))

    async def drop(self, members: Sequence[MemberClient]) -> None:
        """Raises: RaftqError."""

        async def drop_in(member: MemberClient) -> None:
            try:
                notes = self._notes_among(await member.cursors(self._queue))
            except AccessDenied:  # A user who may only manage the queue cannot list its cursors.
                notes = {self._cursor}
            for cursor in sorted(notes):
                with suppress(AccessDenied):  # An older node does not let that user drop one.
                    await member.drop_cursor(self._queue, cursor)

        await together(map(drop_in, members))

    def _notes_among(self, cursors: Iterable[str]) -> set[str]:
        """This note, and the outdated ones that were written when the queue had other parts."""
        return {name for name in cursors if name.startswith(self._prefix)}
