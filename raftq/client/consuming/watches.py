"""Sends watches: receives that deliver nothing, and return READY when a Raft group has a message for them.

Receivers use watches to wait for messages without taking any. The leader notifies one watch per message. A
client that will not receive after a READY passes it on, so that the message does not wait for the leader's timer.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from raftq.base.ids import GroupId, PartitionNumber, SessionId
from raftq.base.wire import requests
from raftq.base.wire.errors import WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.client.transport.connection import HANDSHAKE_SECONDS, Connection
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import RaftqError


class _Watch(NamedTuple):
    identity: object
    cancel: Callable[[], object]


class ReadinessWatches:
    """Keeps at most one watch in each group, for one subscription.

    `on_ready` is called for every READY, even of a cancelled watch. `on_end` is called when a watch
    that was not cancelled ends in another way: with its error, or with None if its time was up.
    """

    def __init__(
        self,
        router: Router,
        info: QueueInfo,
        subscription: str,
        *,
        on_ready: Callable[[GroupId], None],
        on_end: Callable[[GroupId, WireError | None], None],
        placement: int,
        partitions: tuple[PartitionNumber, ...],
    ) -> None:
        self._partitions = partitions
        self._placement = placement  # The version of the assignment of partitions to groups.
        self._router = router
        self._info = info
        self._subscription = subscription
        self._on_ready = on_ready
        self._on_end = on_end
        self._connections: dict[GroupId, Connection] = {}
        self.standing: dict[GroupId, _Watch] = {}

    async def connect(self, groups: list[GroupId], seconds: float) -> None:
        """Connect to the groups' leaders. Raises: RaftqError."""
        for group in groups:
            connection = await self._router.to_leader(group, seconds)
            await self._router.check_queue(connection, self._info, seconds)
            self._connections[group] = connection

    def send(self, group: GroupId, wait_us: int, *, session: int = 0, messages: int = 1, workers: int = 0) -> None:
        """Watch the group for a consumer that could take this many messages. Raises: RaftqError.

        A gateway states how many `workers` wait behind the watch, so that the node can count them.
        """
        connection = self._router.open_to(group)
        if connection is None or not self._router.is_checked(connection, self._info):
            connection = self._connections[group]
        self._connections[group] = connection
        # A watch without a wait would ask the node to create a missing subscription.
        watch = self._request(group, session, messages, max(wait_us, 1))
        if workers:
            watch = watch._replace(number=workers)
        # The node responds with Moved once the queue has more partitions than this.
        watch = watch._replace(prefetch=True, wanted=len(self._info.groups))
        identity = object()
        if connection.takes_long_poll or not connection.is_open:
            self._send_on(connection, watch, identity)
        else:
            task = asyncio.create_task(self._send_on_overflow(connection, watch, identity))
            self.standing[group] = _Watch(identity, task.cancel)

    def _send_on(self, connection: Connection, watch: requests.Receive, identity: object) -> None:
        responded = partial(self._responded, watch.group, identity)
        parts = requests.encode_receive(watch)
        stream = connection.send(FrameKind.RECEIVE, parts, responded, "long poll")
        self.standing[watch.group] = _Watch(identity, partial(connection.cancel, stream))

    async def _send_on_overflow(self, main: Connection, watch: requests.Receive, identity: object) -> None:
        seconds = self._router.allow_network(HANDSHAKE_SECONDS)
        try:
            self._send_on(await self._router.for_long_poll(main, seconds), watch, identity)
        except RaftqError as error:
            self._responded(watch.group, identity, error)

    def _responded(self, group: GroupId, identity: object, reply: Frame | WireError) -> None:
        is_current = group in self.standing and self.standing[group].identity is identity
        if is_current:
            del self.standing[group]
        if not isinstance(reply, Frame):
            if is_current:
                self._router.note_failure(group, reply)
                self._on_end(group, reply)
        elif reply.kind == FrameKind.READY:
            self._on_ready(group)
        elif is_current:
            self._on_end(group, None)

    def cancel(self) -> None:
        standing, self.standing = self.standing, {}
        for watch in standing.values():
            watch.cancel()

    def pass_on(self, group: GroupId) -> None:
        """Let the group notify another watch in place of this one."""
        parts = requests.encode_receive(self._request(group, 0, 0, 0))
        with suppress(RaftqError):
            self._connections[group].send(FrameKind.RECEIVE, parts, lambda _: None)

    def _request(self, group: GroupId, session: int, messages: int, wait_us: int) -> requests.Receive:
        return requests.Receive(
            group, SessionId(session), 0, 0, 0, self._info.id, self._subscription, messages, 1, 0,
            wait_us, notify_only=True, existing=True, placement=self._placement,
            partitions=self._partitions,
        )  # fmt: skip
