"""Checks the arguments of `seek`, and runs it."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import cast

from raftq.base.limits import MAX_PARTITIONS, OFFSET_MAX, SECOND
from raftq.base.text.parsing import parse_timestamp_us, shown
from raftq.base.text.units import is_recent_time, parse_seek_target
from raftq.base.wire import operations as ops
from raftq.base.wire.control import check_queue_name, check_subscription
from raftq.base.wire.refusals import seek_refusal
from raftq.client.options import SeekTarget, Start, read_start
from raftq.client.results import SeekResult
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueFull


def read_target(to: SeekTarget, partition: int | None, now: int) -> tuple[Start, int | None]:
    """Return the position and the partition to move, if only one. An age counts from `now`. Raises: InvalidArgument."""
    if isinstance(to, str):
        to, partition = _without_partition(to, partition)
        to = parse_seek_target(to)
    if partition is not None and (type(partition) is not int or not 0 <= partition < MAX_PARTITIONS):
        raise InvalidArgument(f"partition must be the number of a partition, not {shown(partition)}")
    if isinstance(to, timedelta):
        if to < timedelta(0):
            raise InvalidArgument(f"an age cannot be negative, as {to} is")
        to = datetime.fromtimestamp(max(now / SECOND - to.total_seconds(), 0), UTC)
    if isinstance(to, float) and not is_recent_time(to):
        raise InvalidArgument(
            f"to={to} is ambiguous: give an age with its unit, like '90s', a time as a datetime, or an offset as an int"
        )
    if isinstance(to, (float, datetime)):
        if parse_timestamp_us(to, "to") > now + SECOND:
            raise InvalidArgument("to is in the future; use 'latest' to go on with the next message")
    elif not isinstance(to, str) and not (type(to) is int and 0 <= to <= OFFSET_MAX):
        raise InvalidArgument(f"to must be 'earliest', 'latest', an age, a time or an offset, not {shown(to)}")
    return cast("Start", to), partition


def _without_partition(text: str, partition: int | None) -> tuple[str, int | None]:
    """Take the partition out of a position like 0/17."""
    number, _, offset = text.strip().partition("/")
    if not (number.isdecimal() and offset.isdecimal()):
        return text, partition
    if partition not in (None, int(number)):
        raise InvalidArgument(f"the position {text} is not in partition {shown(partition)}")
    return f"offset:{offset}", int(number)


def combined_result(parts: Sequence[SeekResult]) -> SeekResult:
    """Add up the results in the parts of a federated queue."""
    return SeekResult(
        repeated=sum(each.repeated for each in parts),
        skipped=sum(each.skipped for each in parts),
        dead=sum(each.dead for each in parts),
        offsets=parts[0].offsets if len(parts) == 1 else {},
        fits=all(each.fits for each in parts),
    )


def check_planned(queue: str, subscription: str, planned: SeekResult, *, force: bool) -> None:
    """Refuse a seek after its dry run, as a node would. Raises: QueueNotEmpty, QueueFull."""
    if refusal := seek_refusal(queue, subscription, skipped=planned.skipped, fits=planned.fits, force=force):
        raise refusal


async def seek(
    router: Router,
    seconds: float,
    queue: str,
    subscription: str,
    *,
    to: SeekTarget,
    partition: int | None,
    force: bool,
    dry_run: bool,
) -> SeekResult:
    """Every attempt has the same target and the same random number, so that it moves once. Raises: RaftqError."""
    check_queue_name(queue)
    check_subscription(subscription)
    target, partition = read_target(to, partition, router.outside.clock.wall())
    request = ops.SEEK(
        name=queue,
        subscription=subscription,
        to=read_start(target),
        call=router.outside.entropy.bits(62) + 1,
        partition=partition,
        force=bool(force),
        dry_run=bool(dry_run),
    )
    reply = await router.call(request, seconds, no_retry=(QueueFull,))
    return SeekResult(
        repeated=reply["repeated"],
        skipped=reply["skipped"],
        dead=reply["dead"],
        offsets=dict(reply["targets"]),
        fits=reply["fits"],
    )
