"""Routes a federated client's messages to the parts of a queue (one ordinary queue on each of its clusters).

Keyed messages go to their key's cluster, and the others are split evenly. They are rerouted when a cluster is
lost or a part moves.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, overload

from raftq.base.call_errors import combined_error
from raftq.base.placement.federation_layout import Layout, Move
from raftq.base.task_groups import finish_all
from raftq.base.text.shell_commands import raftq_command
from raftq.client.producing.batch_splitting import Results
from raftq.client.producing.producer import DEFAULT_WINDOW
from raftq.client.producing.receipts import Receipt
from raftq.errors import Busy, ClusterMismatch, InvalidArgument, MessageTooLarge, QueueNotFound, RaftqError
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.clusters.stale_records import drop_if_expired
from raftq.federation.member_client import MemberClient, ProducerKey
from raftq.federation.part_producer import EncodedMessages, MovedReceipts, SingleMessages, first_envelope

_TURNS_MAX: Final = 1_000
"""The queues whose round-robin position is remembered. Others begin with a random part."""
_RETRY_SECONDS: Final = 0.05


class FederatedReceipt(Receipt):
    """A `Receipt` with the name of its `cluster`. Partitions and offsets are that cluster's."""

    cluster: str


class _Share(NamedTuple):
    """The messages of one call that go to one cluster; `positions` ascend. Pickled receipts name this class."""

    cluster: str
    fails_over: bool
    positions: Sequence[int]


class FederatedReceipts(Sequence[FederatedReceipt]):
    """One receipt per message, in the order of the messages; built on access."""

    def __init__(self, count: int, shares: list[tuple[_Share, Sequence[Receipt]]]) -> None:
        self._count = count
        self._shares = shares

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, position: int) -> FederatedReceipt: ...

    @overload
    def __getitem__(self, position: slice) -> list[FederatedReceipt]: ...

    def __getitem__(self, position: int | slice) -> FederatedReceipt | list[FederatedReceipt]:
        if isinstance(position, slice):
            return [self[at] for at in range(self._count)[position]]
        position = range(self._count)[position]
        for share, receipts in self._shares:
            at = bisect_left(share.positions, position)
            if at < len(share.positions) and share.positions[at] == position:
                return _on_cluster(receipts[at], share.cluster)
        raise AssertionError("every message has a receipt")


def _on_cluster(original: Receipt, cluster: str) -> FederatedReceipt:
    receipt = FederatedReceipt(*original)
    receipt.sent_batch = original.sent_batch
    receipt.cluster = cluster
    return receipt


def _stored(share: _Share, positions: Sequence[int], receipts: Sequence[Receipt]) -> _Share:
    cluster = receipts.cluster if isinstance(receipts, MovedReceipts) else share.cluster
    return _Share(cluster, share.fails_over, positions)


def _pick(messages: EncodedMessages, positions: Sequence[int]) -> EncodedMessages:
    if isinstance(positions, range):
        return messages.between(positions.start, positions.stop)
    return messages.at(positions)


class _SentShare(NamedTuple):
    """A share that a part's producer has accepted."""

    member: MemberClient
    share: _Share
    key: ProducerKey
    results: Callable[[], Awaitable[Results]]


class SendCall:
    """The state of one send, or of one list of a producer's messages."""

    def __init__(self, queue: str, messages: EncodedMessages, window: int = DEFAULT_WINDOW) -> None:
        self.queue = queue
        self.messages = messages
        self.routes = messages.routes()
        self.window = window
        self.is_resumable = False
        """Set it to allow another `FederatedSender.finish` after a cancelled one."""
        self.is_bounded = True
        """Clear it if no caller waits, so that the timeout starts again while the upload advances."""
        self.in_flight: list[_SentShare] = []
        self.done: list[tuple[_Share, Sequence[Receipt]]] = []
        self.left: list[int] = []
        self.error: RaftqError | None = None
        self.is_final = False
        self.refused: dict[int, RaftqError] = {}
        """By position, the errors that are a single message's own fault. The others go on."""
        self.in_doubt: set[int] = set()
        """The positions of the messages that a failed attempt may have stored."""

    def receipts(self) -> dict[int, FederatedReceipt]:
        """Return the receipts so far, by position."""
        return {
            position: _on_cluster(receipt, share.cluster)
            for share, receipts in self.done
            for position, receipt in zip(share.positions, receipts, strict=True)
        }

    def failure(self, cause: RaftqError) -> RaftqError:
        """Return the error of the whole call, with each message's own result in `by_position`."""
        in_doubt = self.in_doubt.union(*(sent.share.positions for sent in self.in_flight))
        results: dict[int, FederatedReceipt | RaftqError] = {**self.receipts()}
        groups: dict[tuple[RaftqError, bool], list[int]] = {}
        for position in range(len(self.messages.bodies)):
            if position not in results:
                error = self.refused.get(position, cause)
                groups.setdefault((error, position in in_doubt), []).append(position)
        parts = []
        for (error, is_unknown), positions in groups.items():
            part = type(error)(
                str(error),
                outcome="unknown" if is_unknown else "not_applied",
                retry_after=error.retry_after,
                failed=tuple(positions),
                reason=error.reason,
            )
            results.update(dict.fromkeys(positions, part))
            parts.append(part)
        # A timeout can come just as the last message is stored.
        whole = combined_error(parts or [type(cause)(str(cause), outcome="unknown")])
        whole.failed = tuple(sorted(whole.failed))
        whole.by_position = results
        return whole


class FederatedSender:
    """Splits each send among the clusters, and retries or reroutes what fails.

    All sends of a client share it.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._turns: dict[str, int] = {}

    async def finish(self, call: SendCall) -> FederatedReceipts:
        """Send the messages of `call` that are neither stored nor in flight, and wait for all."""
        registry, queue, count = self._registry, call.queue, len(call.messages.bodies)
        left: Sequence[int] = range(count)
        for sent in list(call.in_flight):
            await self._wait(call, sent)
        if call.done or call.refused:
            stored = (share.positions for share, _ in call.done)
            left = sorted(set(left).difference(call.refused, *stored))
        call.left = []
        deadline = registry.now() + registry.timeout
        try:
            if call.is_final and call.error:
                raise call.error
            while True:
                layout = (await registry.lookup(queue)).layout
                shares = self._route(call, layout, left)
                if len(shares) == 1:
                    await self._send(call, layout, shares[0])
                else:
                    await finish_all(self._send(call, layout, share) for share in shares)
                left, call.left = sorted(call.left), []
                if not left and call.refused:
                    raise call.refused[min(call.refused)]
                if not left:
                    return FederatedReceipts(count, call.done)
                if isinstance(call.error, QueueNotFound) and layout.expires:
                    call.is_final = await drop_if_expired(registry, await registry.lookup(queue))
                if call.is_final or registry.now() >= deadline:
                    raise call.error or self._blocked(queue, layout)
                call.error = None
                await asyncio.sleep(_RETRY_SECONDS)
        except RaftqError as error:
            raise call.failure(error) from error

    def _blocked(self, queue: str, layout: Layout) -> RaftqError:
        for member in map(self._registry.member, layout.writable):
            if member.problem is not None:
                return member.unavailable()
        return moving_error(queue, layout)

    def _route(self, call: SendCall, layout: Layout, left: Sequence[int]) -> list[_Share]:
        available, routes = self._registry.available(layout.writable), call.routes
        if not available:
            call.left += left
            return []
        shares, can_fail_over = [], len(available) > 1
        if routes is not None:
            lists: dict[str | None, list[int]] = {None: call.left}
            by_key: dict[bytes | None, list[int]] = {None: []}
            for position in left:
                key = routes[position] or None
                if key is not None and key not in by_key:
                    by_key[key] = lists.setdefault(layout.cluster_for(key, available), [])
                by_key[key].append(position)
            fails_over = can_fail_over and layout.prefer == "availability"
            shares = [_Share(name, fails_over, some) for name, some in lists.items() if name]
            left = by_key[None]
        turn = self._turns.pop(call.queue, 0) or self._registry.outside.entropy.bits(30)
        self._turns[call.queue] = turn + len(left)
        if len(self._turns) > _TURNS_MAX:
            del self._turns[next(iter(self._turns))]
        (size, extra), start = divmod(len(left), len(available)), 0
        for number in range(min(len(left), len(available))):
            stop = start + size + (number < extra)
            name = available[(turn + number) % len(available)]
            shares.append(_Share(name, can_fail_over, left[start:stop]))
            start = stop
        return shares

    async def _send(self, call: SendCall, layout: Layout, share: _Share) -> None:
        member, positions = self._registry.member(share.cluster), share.positions
        key = ProducerKey(layout.parts[share.cluster], share.fails_over, call.window)
        messages = _pick(call.messages, positions)
        was_sent = False
        try:
            producer = await member.part_producer(call.queue, key)
            if len(positions) == 1 and not call.is_resumable:  # Concurrent sends share batches.
                was_sent = True
                envelope = first_envelope(messages)
                try:
                    receipts, at = await producer.send_one_encoded(messages.bodies[0], envelope)
                except asyncio.CancelledError:
                    call.in_doubt.update(positions)
                    raise
                call.done.append((_stored(share, positions, receipts), [receipts[at]]))
                return
            if producer.seems_refused(messages.bodies):
                await member.run(producer.confirm_limit())
            results = producer.try_send(messages, is_bounded=call.is_bounded)
            sent = _SentShare(member, share, key, results)
        except RaftqError as error:
            failed: Results = [(range(len(positions)), error)]
            self._record(call, member, share, key, failed, was_sent=was_sent)
        else:
            call.in_flight.append(sent)
            await self._wait(call, sent)

    async def _wait(self, call: SendCall, sent: _SentShare) -> None:
        results = await sent.results()
        call.in_flight.remove(sent)
        self._record(call, sent.member, sent.share, sent.key, results, was_sent=True)

    def _record(
        self, call: SendCall, member: MemberClient, share: _Share, key: ProducerKey, results: Results, *, was_sent: bool
    ) -> None:
        positions = share.positions
        for within, result in results:
            if isinstance(within, range):
                some = positions[within.start : within.stop]
            else:
                some = [positions[at] for at in within]
            if not isinstance(result, RaftqError):
                call.done.append((_stored(share, some, result), result))
                continue
            if was_sent and result.outcome == "unknown":
                call.in_doubt.update(some)
            is_refusal = isinstance(result, (InvalidArgument, MessageTooLarge))
            if is_refusal and isinstance(call.messages, SingleMessages):
                call.refused.update(dict.fromkeys(some, result))
                continue
            call.left += some
            if isinstance(result, QueueNotFound):
                member.forget_producer(key)
                self._registry.suspect_move(call.queue)
            is_lost = isinstance(result, ClusterMismatch) or (result.retriable and member.problem is not None)
            may_retry = isinstance(result, QueueNotFound) or (is_lost and (share.fails_over or not was_sent))
            if not call.is_final:
                call.error = member.unavailable() if is_lost and member.problem else result
                call.is_final = not may_retry


def republishing_error(queue: str, move: Move) -> Busy:
    """The error about a stored move that publishes the messages again (`moves/legacy.py`)."""
    command = raftq_command("federation move", queue, options=["--from", move.source, "--to", move.target])
    return Busy(
        f"queue {queue!r} is being moved by an earlier release, in a way that this one cannot continue; "
        f"both queues are kept, so if the move was interrupted, finish it with `{command}` of raftq 0.9.0"
    )


def moving_error(queue: str, layout: Layout) -> Busy:
    move = layout.move
    if move and move.source in layout.parts and move.phase != "preparing":
        return republishing_error(queue, move)
    target = move.target if move else "NAME"
    return Busy(
        f"queue {queue!r} is being moved; if the move was interrupted, finish it with "
        f"`{raftq_command('federation move', queue, options=['--to', target])}`"
    )
