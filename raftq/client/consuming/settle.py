"""Sends acks, nacks and extensions: it turns messages into offset ranges, with one command per Raft group.

Clients and consumers both settle through this. A target (`Target`) is the subscription and session that
received a message. Stale receipts are raised last, after all other messages have been settled.
"""

from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Unpack

from raftq.base.failures import cut_to
from raftq.base.ids import Offset
from raftq.base.limits import LAZY_ACK_US, MAX_ACK_RANGES, MAX_REASON_BYTES, SESSION_REPLIES, VISIBILITY_US_MAX
from raftq.base.outcomes import combined
from raftq.base.task_groups import together
from raftq.base.text.parsing import Duration, duration_us
from raftq.base.text.plurals import counted
from raftq.base.wire.requests import ACK, EXTEND, NACK, SettleItem
from raftq.client.consuming.claims import ClaimBlock, nack_kind
from raftq.client.consuming.confirmations import SettleAttempt, record_extension
from raftq.client.message import (
    BaseMessage,
    BatchSource,
    DeliveryReceipt,
    NackOptions,
    Settler,
    Target,
    copy_error,
)
from raftq.client.ports import Outside
from raftq.client.transport.retry import Renewal, RetryDeadline
from raftq.client.transport.session import Sessions
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError, StaleReceipt

RangesByTarget = dict[Target, list[SettleItem]]
STALE_SHOWN: Final = 3
LAZY_REQUESTS_MAX: Final = SESSION_REPLIES // 4
"""An ack that the leader defers uses one of its session's command numbers, which receives need too."""
NACK_RANGES: Final = 500
"""Ranges in one nack request, which a node applies in one step."""


class SourceRange(NamedTuple):
    """Messages of one batch and delivery (`source`) with consecutive offsets: [start, stop)."""

    source: BatchSource
    start: int
    stop: int


class SettleAction(NamedTuple):
    """An ack, nack, extend or start (which logs that a handler begins), with `Settling.settle`'s arguments."""

    kind: int
    time_us: int
    counts: bool
    reason: str
    reject: bool


def is_failure(error: BaseException | None) -> bool:
    """Whether the message may have caused the error, as opposed to an interrupt or an outage."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_failure, error.exceptions))
    if isinstance(error, RaftqError):
        return not error.retriable
    return isinstance(error, Exception)


def ranges_of(messages: Iterable[BaseMessage]) -> list[SourceRange]:
    """Group the messages into consecutive offset ranges, in order.

    Raises: InvalidArgument for a reader's message, a pickled copy, or an object that is not a message.
    """
    ranges: list[SourceRange] = []
    source: BatchSource | None = None
    start = stop = -1
    for message in _checked(messages):
        try:
            origin, offset = message.source, message.offset
        except AttributeError:
            raise InvalidArgument(f"{message!r:.100} is not a received message") from None
        if origin is source and offset == stop:
            stop += 1
            continue
        if source is not None:
            ranges.append(SourceRange(source, start, stop))
        source, start, stop = origin, offset, offset + 1
        if source.is_pickled:
            raise copy_error()
        if not source.delivery_count:
            raise InvalidArgument("this message came from a reader: there is nothing to settle")
    if source is not None:
        ranges.append(SourceRange(source, start, stop))
    return ranges


def runs_of(messages: Iterable[BaseMessage]) -> RangesByTarget:
    """Return the messages' offset ranges by target. Raises: InvalidArgument, as `ranges_of` does."""
    return by_target(ranges_of(messages))


def _checked(messages: Iterable[BaseMessage]) -> Iterable[BaseMessage]:
    if not isinstance(messages, Iterable):
        raise InvalidArgument(f"expected received messages, not {messages!r:.100}")
    return messages


def by_target(ranges: Iterable[SourceRange]) -> RangesByTarget:
    """Group offset ranges by target. Those that only a batch boundary divides become one."""
    runs: RangesByTarget = {}
    joint = None
    for source, start, stop in ranges:
        items = runs.setdefault(source.target, [])
        partition, delivery = source.partition, source.delivery
        if joint == (start, partition, delivery, source.delivery_count, source.target):
            start = items.pop().start
        items.append(SettleItem(partition, delivery, Offset(start), Offset(stop)))
        joint = (stop, partition, delivery, source.delivery_count, source.target)
    return runs


def by_batch(ranges: Iterable[SourceRange]) -> RangesByTarget:
    """Group offset ranges by target, with each within one batch as it was sent. For the application's nacks.

    A range fails as a whole: its messages share one backoff jitter, and each counts as failed. None is just
    requeued behind the first message of its key.
    """
    runs: RangesByTarget = {}
    for source, start, stop in ranges:
        step = 1 if source.is_merged else stop - start
        runs.setdefault(source.target, []).extend(
            SettleItem(source.partition, source.delivery, Offset(at), Offset(at + step))
            for at in range(start, stop, step)
        )
    return runs


def nack_parts(target: Target, items: list[SettleItem]) -> list[list[SettleItem]]:
    """Split a large nack into requests of about `NACK_RANGES`.

    With ordering by key a delivery stays in one request: a nack also requeues the delivery's later
    messages of the same key, and a second request would report those as stale.
    """
    if len(items) <= NACK_RANGES:
        return [items]
    if not target.is_by_key:
        return [items[at : at + NACK_RANGES] for at in range(0, len(items), NACK_RANGES)]
    by_delivery: dict[int, list[SettleItem]] = {}
    for item in items:
        by_delivery.setdefault(item.delivery, []).append(item)
    parts: list[list[SettleItem]] = []
    for same in by_delivery.values():
        if not parts or len(parts[-1]) + len(same) > NACK_RANGES:
            parts.append([])
        parts[-1] += same
    return parts


def _request_parts(target: Target, items: list[SettleItem], kind: int) -> list[list[SettleItem]]:
    """Split the ranges into those of single requests."""
    return [
        part[at : at + MAX_ACK_RANGES]
        for part in (nack_parts(target, items) if kind == NACK else [items])
        for at in range(0, len(part), MAX_ACK_RANGES)
    ]


def unapplied_items(error: RaftqError, items: list[SettleItem]) -> list[SettleItem]:
    """Return the ranges of a request that its error is about."""
    if isinstance(error, QueueNotFound) and error.failed:
        # Partitions leave a cluster one by one, so the request was applied to the last ones.
        return [items[at] for at in error.failed]
    return items


def error_about(error: RaftqError, failed: Iterable[object]) -> RaftqError:
    """Return a copy of the error that lists `failed`. Other calls may have got the same error object."""
    own = combined([error])
    own.failed = tuple(failed)
    return own


def settle_error(errors: Sequence[RaftqError]) -> RaftqError:
    """Combine the errors of a call's parts. It is StaleReceipt only if no message is left to retry."""
    whole = combined(sorted(errors, key=lambda error: isinstance(error, StaleReceipt)))
    if isinstance(whole, StaleReceipt) and len(errors) > 1:
        whole.args = stale_error(whole.failed).args
    return whole


def receipts_of(target: Target, items: Iterable[SettleItem]) -> list[DeliveryReceipt]:
    """Return one receipt per message of the ranges."""
    queue, _, subscription, group, session, *_ = target
    return [
        DeliveryReceipt(queue, subscription, group, session, partition, delivery, Offset(offset))
        for partition, delivery, start, stop in items
        for offset in range(start, stop)
    ]


def stale_error(failed: Sequence[DeliveryReceipt]) -> StaleReceipt:
    """Return the error that lists the messages that could not be settled."""
    shown = ", ".join(f"{each.partition}/{each.offset}" for each in failed[:STALE_SHOWN])
    more = f" and {len(failed) - STALE_SHOWN} more" if len(failed) > STALE_SHOWN else ""
    return StaleReceipt(
        f"{counted(len(failed), 'message')} of {failed[0].queue!r} "
        f"{'has a stale receipt' if len(failed) == 1 else 'have stale receipts'} ({shown}{more}): "
        "their delivery expired or was settled; another consumer may have them. "
        "A client can settle only messages that it received itself",
        failed=tuple(failed),
    )


def requeue(sessions: Sessions, runs: RangesByTarget, rejected: str = "", *, delay_us: int = 0) -> None:
    """Requeue in the background without counting a failure. If that fails, the deliveries expire.

    With a reason in `rejected`, the messages become dead letters instead.
    """
    for target, items in runs.items():
        session = sessions.of(target.group)
        session.requeue(target.queue_id, target.subscription, items, rejected, delay_us)


def notify_settled(messages: Sequence[BaseMessage], ranges: Iterable[SourceRange]) -> None:
    """Notify the messages' settlers that they are settled. `ranges` are the messages' ranges."""
    for settler in dict.fromkeys(each.source.settler for each in ranges):
        settler.settled(messages)


class Settling:
    """Settles messages through a client's sessions. `hurry` makes the leaders commit their deferred acks."""

    def __init__(self, sessions: Sessions, outside: Outside, seconds: float, hurry: Callable[[], None]) -> None:
        self.hurry = hurry
        self.clock = outside.clock
        self._lazy_requests = 0
        self._sessions = sessions
        self.allow = sessions.allow
        self._seconds = seconds
        self.reattached = sessions.reattached

    def requeue(self, runs: RangesByTarget, delay_us: int = 0) -> None:
        requeue(self._sessions, runs, delay_us=delay_us)

    async def ack_lazily(self, runs: RangesByTarget) -> None:
        """Ack, and let the leader wait for another log entry until `hurry`. Raises as `settle` does."""
        # Several targets are sent by tasks, which `hurry` could overtake.
        may_defer = self._lazy_requests < LAZY_REQUESTS_MAX and len(runs) == 1
        self._lazy_requests += 1
        try:
            await self.settle(runs, ACK, time_us=LAZY_ACK_US if may_defer else 0, is_patient=True)
        finally:
            self._lazy_requests -= 1

    async def ack(self, messages: Iterable[BaseMessage], renewal: Renewal | None = None) -> None:
        """Acknowledge the messages, and tell their consumers. Raises: StaleReceipt with `failed`, RaftqError."""
        done: Sequence[BaseMessage] = list(_checked(messages))
        ranges = ranges_of(done)
        with ClaimBlock(self._own(ranges), "acknowledged") as claims:
            if claims.refused:
                done = claims.granted(done)
                ranges = ranges_of(done)
            try:
                with SettleAttempt(self._own(ranges)):
                    await self.settle(by_target(ranges), ACK, renewal=renewal)
            finally:
                self._notify(done, ranges)

    async def nack(
        self, messages: Iterable[BaseMessage], *, delay: Duration, reason: str, count: bool, reject: bool
    ) -> None:
        check_nack(delay=delay, reason=reason, reject=reject)
        delay_us = duration_us(delay, "delay")
        failed: Sequence[BaseMessage] = list(_checked(messages))
        ranges = ranges_of(failed)
        with ClaimBlock(self._own(ranges), nack_kind(count=count, reject=reject)) as claims:
            if claims.refused:
                failed = claims.granted(failed)
                ranges = ranges_of(failed)
            try:
                with SettleAttempt(self._own(ranges)):
                    await self.settle(
                        by_batch(ranges), NACK, time_us=delay_us, count=count, reason=reason, reject=reject
                    )
            finally:
                # Whatever the outcome: if the nack failed, the visibility timeout requeues them.
                self._notify(failed, ranges)

    def _notify(self, messages: Sequence[BaseMessage], ranges: Sequence[SourceRange]) -> None:
        """Tell the consumers of this client's messages that those are settled.

        Another client's messages were not settled, so their consumer must go on tracking them.
        """
        own = self._own(ranges)
        if len(own) < len(ranges):
            messages = [each for each in messages if self._owns(each.source.target)]
        notify_settled(messages, own)

    @contextmanager
    def committing(self, acked: Iterable[BaseMessage]) -> Iterator[None]:
        """The block in which a transaction commits these acks. Raises: TransactionAborted if one is settled."""
        own = self._own(ranges_of(acked))
        with ClaimBlock(own, "in a commit", is_atomic=True), SettleAttempt(own, is_atomic=True):
            yield

    def _own(self, ranges: Iterable[SourceRange]) -> list[SourceRange]:
        return [each for each in ranges if self._owns(each.source.target)]

    def _owns(self, target: Target) -> bool:
        return self._sessions.owns(target.group, target.session)

    async def extend(self, messages: Iterable[BaseMessage], seconds: Duration) -> None:
        time_us = duration_us(seconds, "seconds", high_us=VISIBILITY_US_MAX)
        if not time_us:
            raise InvalidArgument("seconds must be above 0; to requeue messages, nack them")
        ranges = ranges_of(messages)
        await self.extend_ranges(by_target(ranges), self._own(ranges), time_us)

    async def extend_ranges(
        self, runs: RangesByTarget, tracked: Sequence[SourceRange], time_us: int, *, seconds: float | None = None
    ) -> None:
        """Extend the runs, and record the result for those that are `tracked`. Raises as `settle` does."""
        # Counted from the response, the deadline could be later than the group's.
        deadline_us = self.clock.monotonic() + time_us
        try:
            await self.settle(runs, EXTEND, time_us=time_us, seconds=seconds)
        except RaftqError as error:
            record_extension(tracked, deadline_us, error)
            raise
        record_extension(tracked, deadline_us)

    async def settle(
        self,
        runs: RangesByTarget,
        action: int,
        *,
        time_us: int = 0,
        count: bool = True,
        reason: str = "",
        reject: bool = False,
        seconds: float | None = None,
        is_patient: bool = False,
        renewal: Renewal | None = None,
    ) -> None:
        """Settle all runs concurrently within `seconds`, and raise only when all have finished.

        `is_patient` extends the deadline for a consumer's own requests, whose responses queue behind its prefetch.

        Raises: RaftqError, whose `failed` lists every message that was not confirmed.
        """
        deadline = self._sessions.deadline(self._seconds if seconds is None else seconds, is_patient=is_patient)
        deadline.renewal = renewal
        how = SettleAction(action, time_us, count, reason, reject)
        calls = [self._send_parts(deadline, target, items, how) for target, items in runs.items()]
        # Without a task of its own, a consumer's ack is written together with its next receive.
        results = [await calls[0]] if len(calls) == 1 else await together(calls)
        if any(results):
            raise settle_error([error for errors in results for error in errors])

    async def _send_parts(
        self, deadline: RetryDeadline, target: Target, items: list[SettleItem], action: SettleAction
    ) -> list[RaftqError]:
        """Send one target's requests in turn until one fails. Return errors for what was not confirmed."""
        if action.reason:
            action = action._replace(reason=self._stored_reason(target, action.reason))
        errors: list[RaftqError] = []
        parts = iter(_request_parts(target, items, action.kind))
        for part in parts:
            try:
                stale = await self.send(deadline, target, part, action)
            except RaftqError as error:
                unsent = [item for later in parts for item in later]
                failed = receipts_of(target, unapplied_items(error, part) + unsent)
                return [*errors, error_about(error, failed)]
            if stale:
                errors.append(stale_error(receipts_of(target, stale)))
                if deadline.unknown and target.session != self._sessions.of(target.group).id:
                    # The response to an earlier attempt has expired with its session.
                    errors[-1].outcome = "unknown"
        return errors

    def _stored_reason(self, target: Target, reason: str) -> str:
        """Encrypt a reason if its messages are. It is cut, so that a long or invalid text does not fail the nack."""
        if target.error_key is not None:
            reason = self._sessions.seal_error(target.error_key, reason)
        return cut_to(reason, MAX_REASON_BYTES)

    async def send(
        self, deadline: RetryDeadline, target: Target, items: list[SettleItem], action: SettleAction
    ) -> list[SettleItem]:
        """Send one request, and return its stale ranges."""
        return await self._sessions.of(target.group).settle(
            deadline,
            session=target.session,
            queue=target.queue_id,
            name=target.queue,
            subscription=target.subscription,
            action=action.kind,
            items=items,
            time_us=action.time_us,
            count=action.counts,
            reason=action.reason,
            reject=action.reject,
        )


class DirectSettler:
    """A `Settler` that sends each request immediately and raises its error."""

    def __init__(self, settling: Settling) -> None:
        self._settling = settling

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        await self._settling.ack(messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        await self._settling.nack(messages, **how)

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._settling.extend(messages, seconds)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: called when messages are settled. This class keeps no record of them."""

    def ack_nowait(self, message: BaseMessage) -> bool:
        """Internal: acks are not deferred here."""
        del message
        return False


class SettlerProxy:
    """Forwards to `settler`: the consumer while it is open, and a direct settler afterwards.

    This breaks a reference cycle. Messages are not tracked by the garbage collector, so a closed
    consumer and the messages that it still holds would otherwise never be freed.
    """

    def __init__(self, settler: Settler) -> None:
        self.settler = settler

    def settle_ack(self, messages: Sequence[BaseMessage]) -> Coroutine[Any, Any, None]:
        return self.settler.settle_ack(messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        await self.settler.settle_nack(messages, **how)

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self.settler.settle_extend(messages, seconds)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        self.settler.settled(messages)

    def ack_nowait(self, message: BaseMessage) -> bool:
        return self.settler.ack_nowait(message)


def check_nack(*, delay: Duration, reason: object, reject: bool) -> None:
    """Validate the arguments of a nack. Raises: InvalidArgument."""
    if reject and delay:
        raise InvalidArgument("reject cannot be combined with delay: a rejected message is not redelivered")
    if not isinstance(reason, str):
        raise InvalidArgument(f"reason must be text, not {reason!r:.100}")
