"""Records that all parts of a federated queue (its queues on single clusters) have a subscription, so that
`subscribe` can succeed while one of them is down.

The marker is a cursor in each part. It is written after the last part has got the subscription, and dropped
in all parts before any of them gets or loses it. So one marker proves that no change was interrupted. Its
name depends on the queue's parts, so it proves nothing about a part that is added later, or about a restored
copy.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from xxhash import xxh3_64_hexdigest

from raftq.base.placement.federation import Layout, subscription_note_prefix
from raftq.base.security.permissions import names_subscription
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.transport.paging import fetch_pages
from raftq.errors import AccessDenied, RaftqError
from raftq.federation.member import MemberClient

_CURSORS_MAX: Final = 120
"""A part with this many cursors gets no more markers, so that the remaining ones are left to its readers."""


class SubscriptionMarker:
    """The marker cursor of one subscription."""

    def __init__(self, queue: str, subscription: str, layout: Layout) -> None:
        self._queue = queue
        self._subscription = subscription
        self._prefix = subscription_note_prefix(subscription)
        parts = ",".join(f"{cluster}={part}" for cluster, part in sorted(layout.parts.items()))
        self._cursor = self._prefix + xxh3_64_hexdigest(parts.encode())

    async def is_in_any(self, members: Sequence[MemberClient]) -> bool:
        """Whether any of these parts has the marker. A part that does not respond counts as one without it."""
        for member in members:
            with suppress(RaftqError):
                scope = await member.run(self._scope(member))
                if self._cursor in await member.run(self._cursors(member, scope)):
                    return True
        return False

    async def write(self, members: Sequence[MemberClient]) -> None:
        """Write the marker to all parts. A failure is ignored: without it, `subscribe` only needs every part."""

        async def write_in(member: MemberClient) -> None:
            scope = await self._scope(member)
            cursors = await self._cursors(member, scope)
            notes = self._notes_among(cursors)
            if self._cursor not in notes and len(cursors) < _CURSORS_MAX:
                await member.call(
                    ops.COMMIT_CURSOR(name=self._queue, cursor=self._cursor, partition=0, offset=0, **scope)
                )
            for outdated in sorted(notes - {self._cursor}):
                await member.call(ops.DROP_CURSOR(name=self._queue, cursor=outdated, **scope))

        for each in members:
            with suppress(RaftqError):
                await each.run(write_in(each))

    async def drop(self, members: Sequence[MemberClient]) -> None:
        """Drop the marker, and its outdated versions, from all parts. Raises: RaftqError."""

        async def drop_in(member: MemberClient) -> None:
            scope = await self._scope(member)
            try:
                notes = self._notes_among(await self._cursors(member, scope))
            except AccessDenied:  # A user who may only manage the queue cannot list its cursors.
                notes = {self._cursor}
            for cursor in sorted(notes):
                await member.call(ops.DROP_CURSOR(name=self._queue, cursor=cursor, **scope))

        await together(map(drop_in, members))

    async def _scope(self, member: MemberClient) -> ops.OfNotes:
        """The field that a grant on a subscription needs. A cluster without such grants may not know it."""
        user = await member.whoami()
        if any(names_subscription(each.queues) for each in user.grants):
            return {"notes_of": self._subscription}
        return {}

    async def _cursors(self, member: MemberClient, scope: ops.OfNotes) -> set[str]:
        pages = await fetch_pages(member.call, ops.CURSORS(name=self._queue, **scope))
        return {name for page in pages for name in page["cursors"]}

    def _notes_among(self, cursors: Iterable[str]) -> set[str]:
        """Return this marker, and the outdated ones that were written when the queue had other parts."""
        return {name for name in cursors if name.startswith(self._prefix)}
