"""Relays a COMMIT whose partitions have moved, or aborts it if they are now in different Raft groups.

In a partition's new group, a guest session stands in for the client's own (see the package's docstring).

Rules:

1. The guest in the transaction's lowest partition stores its reply, so that every attempt finds it.
   Once that guest exists, it is used even in the session's own group.
2. An abort is a nack under the transaction's number, by that guest first. It fails if an attempt was
   applied, and makes later attempts fail.
"""

from collections.abc import Callable
from functools import partial

from raftq.base.ids import GroupId, SessionId
from raftq.base.task_groups import finish_all
from raftq.base.wire import operations as ops
from raftq.base.wire import transactions
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.transactions import Commit
from raftq.broker.queue.commands import layout
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import guest_id
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.relay.sending import Key, RelayCaller, RequestRelay, deleted
from raftq.broker.server.routing.request import Request
from raftq.errors import TransactionAborted
from raftq.log.host import Group


def separated(commit: Commit) -> TransactionAborted:
    return TransactionAborted(
        "a move has put the transaction's partitions into different groups. Nothing of it was "
        "applied; receive again and retry. Queues that were created with colocate_with move together",
        failed=tuple((acks.queue, *item) for acks in commit.acks for item in acks.items),
    )


def was_aborted(machine: QueueMachine, commit: Commit) -> bool:
    """Whether the reply that is stored under the commit's number is a guest session's abort."""
    session = machine.session(commit.session)
    return bool(session and session.guest and session.replies[commit.number][0] == layout.NACK)


class RelayedCommit:
    """One COMMIT request of a client, in a group that a move concerns."""

    def __init__(
        self, relay: RequestRelay, group: Group, request: Request, commit: Commit, published: list[Key]
    ) -> None:
        self._relay = relay
        self._group = group
        self._request = request
        self._commit = commit
        acked = [(acks.queue, item.partition) for acks in commit.acks for item in acks.items]
        self._keys = sorted({*published, *acked})

    def is_local(self) -> bool:
        """Whether it is for the session that it names, and not for a guest of that session."""
        relay, group, machine = self._relay, self._group, machine_of(self._group)
        session = machine.session(self._commit.session)
        if session is None or session.guest or self._commit.number in session.replies:
            return True
        for key in self._keys:
            # The partition is not served here, but the client expects it here because of a move.
            if machine.next_offset(*key) is None and relay.is_from(group, *key):
                return False
        origin = relay.origin(group)  # Identifies this cluster and group in its guests' ids.
        return not any(machine.session_exists(guest_id(origin, session.id, *key)) for key in self._keys[:1])

    async def run(self, commit_here: Callable[[], bool]) -> None:
        """Relay the commit, with retries. Each attempt first tries `commit_here`, which says if it served it."""

        async def attempt() -> None:
            if not commit_here():
                await self._attempt()

        await self._relay.retry(attempt)

    async def _attempt(self) -> None:
        relay, commit, lowest = self._relay, self._commit, self._keys[0]
        # The attachment numbers the session's connection, and fences older ones.
        caller = relay.caller(self._group, commit.session, commit.attachment)
        targets = {key: self._locate(key) for key in self._keys}
        if len(set(targets.values())) > 1 and await self._abort(caller, targets[lowest], lowest):
            acked = {(acks.queue, item.partition) for acks in commit.acks for item in acks.items}
            others = [key for key in self._keys[1:] if key in acked]
            await finish_all(self._abort(caller, targets[key], key) for key in others)
            raise separated(commit)

        async def send(guest: SessionId) -> memoryview:
            relayed = commit._replace(group=targets[lowest], session=guest)
            parts = transactions.encode_commit(relayed)
            return await relay.send(self._request, FrameKind.COMMIT, *parts)

        body = await relay.as_guest(caller, targets[lowest], lowest, send)
        reply = transactions.decode_committed(body)
        if targets[lowest] != commit.group:
            reply = reply._replace(group=targets[lowest])
        self._request.answer(FrameKind.COMMITTED, *transactions.encode_committed(reply))

    def _locate(self, key: Key) -> GroupId:
        if (found := self._relay.locate(self._group, *key)) is None:
            raise deleted(key[0])
        return found

    async def _abort(self, caller: RelayCaller, target: GroupId, key: Key) -> bool:
        """Requeue the transaction's messages in one partition. False if it was committed there."""
        return await self._relay.as_guest(caller, target, key, partial(self._nack, target, key))

    async def _nack(self, target: GroupId, key: Key, guest: SessionId) -> bool:
        commit = self._commit
        items: list[tuple[str, int, int, int]] = [
            (acks.subscription, item.delivery, item.start, item.stop)
            for acks in commit.acks
            for item in acks.items
            if (acks.queue, item.partition) == key
        ]
        fields = ops.ABORT_AS_GUEST(
            group=target, queue=key[0], partition=key[1], session=guest,
            attachment=commit.attachment, number=commit.number, wanted=commit.wanted, items=items,
        )  # fmt: skip
        return (await self._relay.call(fields))["aborted"]
