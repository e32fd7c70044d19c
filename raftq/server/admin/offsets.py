"""Operations about single offsets of a queue: where a moment lies, where subscriptions begin, how far
readers are, what is cancelled.

They are split and joined as all operations on a queue are: see `fan_out.py`.
"""

from typing import Any

from raftq.errors import OffsetOutOfRange
from raftq.ids import Partition
from raftq.metadata import Queue
from raftq.queue import commands
from raftq.queue.commands.offsets import encode_cancel, encode_set_cursor
from raftq.server.admin.fan_out import (
    BY,
    FanOut,
    Map,
    check_partitions,
    describing,
)
from raftq.server.admin.paging import PAGE_CURSOR_PARTITIONS
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.wire import control


class OffsetOperations:
    """Handles operations on subscriptions, cursors and single offsets."""

    def __init__(self, context: NodeContext, operations: Operations, fan_out: FanOut) -> None:
        self._context = context
        self._fan_out = fan_out
        operations.register("subscribe", self._subscribe, Permission.RECEIVE)
        operations.register("unsubscribe", self._unsubscribe, Permission.MANAGE)
        operations.register("cancel", self._cancel, Permission.SEND)
        operations.register("offsets_at", self._offsets_at, Permission.RECEIVE)
        operations.register("cursors", self._cursors, Permission.RECEIVE)
        operations.register("commit_cursor", self._commit_cursor, Permission.RECEIVE)
        operations.register("drop_cursor", self._drop_cursor, Permission.RECEIVE)

    def _offsets_at(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        parts = self._fan_out.each_group(queue, "group_offsets_at", time=wanted["time"])
        self._fan_out.ask(
            request, parts, lambda replies: {"offsets": [row[:3] for row in offsets_in(replies)]}
        )

    def _subscribe(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        name = control.check_subscription(wanted["subscription"])

        def propose(starts: list[Any]) -> None:
            self._fan_out.each_partition(
                request,
                queue,
                lambda queue, partition: commands.encode_subscribe(
                    *BY,
                    queue=queue,
                    partition=partition,
                    subscription=name,
                    start=starts[partition],
                    expires_us=wanted.get("expires_after") or 0,
                ),
                lambda _: {},
            )

        start = wanted["start"]
        if isinstance(start, dict):
            parts = self._fan_out.each_group(queue, "group_offsets_at", time=start["time"])
            # An offset that is the earliest now may have been settled when it is asked for.
            self._fan_out.gather(
                request,
                parts,
                lambda replies: propose(
                    [
                        "earliest" if is_earliest else offset
                        for _, offset, _, is_earliest in offsets_in(replies)
                    ]
                ),
            )
        elif isinstance(start, int):

            def checked(replies: list[Map]) -> None:
                # One partition that refused would leave the subscription in the others.
                _check_start(
                    queue, name, start, [row for each in replies for row in each["partitions"]]
                )
                propose([start] * len(queue.groups))

            self._fan_out.gather(request, describing(queue), checked)
        else:
            propose([start] * len(queue.groups))

    def _unsubscribe(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        self._fan_out.each_partition(
            request,
            queue,
            lambda queue, partition: commands.encode_unsubscribe(
                *BY,
                queue=queue,
                partition=partition,
                subscription=wanted["subscription"],
            ),
            lambda _: {},
        )

    def _cancel(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        chosen: dict[int, list[int]] = {}
        for partition, offset in wanted["offsets"]:
            chosen.setdefault(partition, []).append(offset)
        check_partitions(queue, chosen)
        parts: list[Map] = [
            {
                "do": "group_propose",
                "group": queue.groups[partition],
                "header": encode_cancel(
                    *BY, queue=queue.queue, partition=Partition(partition), offsets=offsets
                ),
            }
            for partition, offsets in chosen.items()
        ]
        self._fan_out.ask(
            request, parts, lambda replies: {"cancelled": sum(reply["count"] for reply in replies)}
        )

    def _cursors(self, request: Request, wanted: Map) -> None:
        queue, after = self._context.metadata.queue(wanted["name"]), wanted.get("after")
        parts, paging = self._fan_out.each_group(queue, "group_cursors"), {}
        if after is not None:
            last = after + PAGE_CURSOR_PARTITIONS
            paging["next"] = last if last + 1 < len(queue.groups) else None
            for part in parts:
                part["partitions"] = [each for each in part["partitions"] if after < each <= last]

        def join(replies: list[Map]) -> Map:
            found: dict[str, list[list[int]]] = {}
            rows = [row for reply in replies for row in reply["cursors"]]
            for partition, cursor, offset in sorted(rows):
                found.setdefault(cursor, []).append([partition, offset])
            return {"cursors": found, **paging}

        self._fan_out.ask(request, [part for part in parts if part["partitions"]], join)

    def _commit_cursor(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        partition = Partition(wanted["partition"])
        check_partitions(queue, [partition])
        header = encode_set_cursor(
            *BY,
            queue=queue.queue,
            partition=partition,
            cursor=wanted["cursor"],
            offset=wanted["offset"],
        )
        part = {"do": "group_propose", "group": queue.groups[partition], "header": header}
        self._fan_out.ask(request, [part], lambda _: {})

    def _drop_cursor(self, request: Request, wanted: Map) -> None:
        self._fan_out.each_partition(
            request,
            self._context.metadata.queue(wanted["name"]),
            lambda queue, partition: encode_set_cursor(
                *BY, queue=queue, partition=partition, cursor=wanted["cursor"], offset=None
            ),
            lambda _: {},
        )


def _check_start(queue: Queue, subscription: str, start: int, partitions: list[Map]) -> None:
    """Whether a subscription can start at this offset in each partition where it does not exist.

    Raises: OffsetOutOfRange.
    """
    for row in partitions:
        first, end = row["first_offset"], row["next_offset"]
        if subscription not in row["subscriptions"] and not first <= start <= end:
            raise OffsetOutOfRange(
                f"partition {row['partition']} of queue {queue.name!r} has offsets {first} to "
                f"{end}: a subscription cannot start at {start} in every partition; use a "
                "time, 'earliest' or 'latest'"
            )


def offsets_in(replies: list[Map]) -> list[list[Any]]:
    """[partition, offset, whether all since then is held, whether a subscription begins there at the
    earliest] of all partitions, in order.
    """
    return sorted(row for reply in replies for row in reply["offsets"])
