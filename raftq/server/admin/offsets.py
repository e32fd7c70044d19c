"""Operations on offsets: lookup by time, subscriptions, cursors and cancellation (see `fan_out.py`)."""

from typing import Any

from raftq.errors import OffsetOutOfRange
from raftq.ids import Partition
from raftq.metadata import Queue
from raftq.queue import commands
from raftq.queue.commands.offsets import encode_cancel, encode_set_cursor
from raftq.server.admin.fan_out import SESSIONLESS, FanOut, by_group
from raftq.server.admin.paging import PAGE_CURSOR_PARTITIONS
from raftq.server.context import NodeContext
from raftq.server.routing.executors import check_partitions
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.wire import control
from raftq.wire import operations as ops


class OffsetOperations:
    """Handles operations on subscriptions, cursors and single offsets."""

    def __init__(self, context: NodeContext, operations: Operations, fan_out: FanOut) -> None:
        self._context = context
        self._fan_out = fan_out
        operations.register(ops.SUBSCRIBE, self._subscribe)
        operations.register(ops.UNSUBSCRIBE, self._unsubscribe)
        operations.register(ops.CANCEL, self._cancel)
        operations.register(ops.OFFSETS_AT, self._offsets_at)
        operations.register(ops.CURSORS, self._cursors)
        operations.register(ops.COMMIT_CURSOR, self._commit_cursor)
        operations.register(ops.DROP_CURSOR, self._drop_cursor)

    def _offsets_at(self, request: Request[ops.FoundOffsets], fields: ops.FindOffsets) -> None:
        queue = self._context.metadata.queue(fields["name"])
        parts = [ops.GROUP_OFFSETS_AT(**part, time=fields["time"]) for part in by_group(queue)]
        self._fan_out.respond(
            request, parts, lambda replies: {"offsets": [row[:3] for row in offsets_in(replies)]}
        )

    def _subscribe(self, request: Request[ops.Empty], fields: ops.Subscribe) -> None:
        queue = self._context.metadata.queue(fields["name"])
        name = control.check_subscription(fields["subscription"])

        def propose(starts: list[Any]) -> None:
            self._fan_out.each_partition(
                request,
                queue,
                lambda queue, partition: commands.encode_subscribe(
                    *SESSIONLESS,
                    queue=queue,
                    partition=partition,
                    subscription=name,
                    start=starts[partition],
                    expires_us=fields.get("expires_after") or 0,
                ),
                lambda _: {},
            )

        start = fields["start"]
        if isinstance(start, dict):
            parts = [ops.GROUP_OFFSETS_AT(**part, time=start["time"]) for part in by_group(queue)]
            # The first offset may advance before the command applies, so propose "earliest".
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

            def checked(replies: list[ops.GroupPart]) -> None:
                # Check first: if one partition refused, the others would keep the subscription.
                _check_start(
                    queue, name, start, [row for each in replies for row in each["partitions"]]
                )
                propose([start] * len(queue.groups))

            self._fan_out.gather(
                request, [ops.GROUP_DESCRIBE(**part) for part in by_group(queue)], checked
            )
        else:
            propose([start] * len(queue.groups))

    def _unsubscribe(self, request: Request[ops.Empty], fields: ops.OfSubscription) -> None:
        queue = self._context.metadata.queue(fields["name"])
        self._fan_out.each_partition(
            request,
            queue,
            lambda queue, partition: commands.encode_unsubscribe(
                *SESSIONLESS,
                queue=queue,
                partition=partition,
                subscription=fields["subscription"],
            ),
            lambda _: {},
        )

    def _cancel(self, request: Request[ops.Cancelled], fields: ops.Cancel) -> None:
        queue = self._context.metadata.queue(fields["name"])
        chosen: dict[int, list[int]] = {}
        for partition, offset in fields["offsets"]:
            chosen.setdefault(partition, []).append(offset)
        check_partitions(queue, chosen)
        parts = [
            ops.GROUP_PROPOSE(
                group=queue.groups[partition],
                header=encode_cancel(
                    *SESSIONLESS, queue=queue.queue, partition=Partition(partition), offsets=offsets
                ),
            )
            for partition, offsets in chosen.items()
        ]
        self._fan_out.respond(
            request, parts, lambda replies: {"cancelled": sum(reply["count"] for reply in replies)}
        )

    def _cursors(self, request: Request[ops.Cursors], fields: ops.GetCursors) -> None:
        queue, after = self._context.metadata.queue(fields["name"]), fields.get("after")
        parts, found = by_group(queue), ops.Cursors(cursors={})
        if after is not None:
            last = after + PAGE_CURSOR_PARTITIONS
            found["next"] = last if last + 1 < len(queue.groups) else None
            for part in parts:
                part["partitions"] = [each for each in part["partitions"] if after < each <= last]

        def join(replies: list[ops.GroupCursors]) -> ops.Cursors:
            rows = [row for reply in replies for row in reply["cursors"]]
            for partition, cursor, offset in sorted(rows):
                found["cursors"].setdefault(cursor, []).append([partition, offset])
            return found

        self._fan_out.respond(
            request, [ops.GROUP_CURSORS(**part) for part in parts if part["partitions"]], join
        )

    def _commit_cursor(self, request: Request[ops.Empty], fields: ops.CommitCursor) -> None:
        queue = self._context.metadata.queue(fields["name"])
        partition = Partition(fields["partition"])
        check_partitions(queue, [partition])
        header = encode_set_cursor(
            *SESSIONLESS,
            queue=queue.queue,
            partition=partition,
            cursor=fields["cursor"],
            offset=fields["offset"],
        )
        part = ops.GROUP_PROPOSE(group=queue.groups[partition], header=header)
        self._fan_out.respond(request, [part], lambda _: {})

    def _drop_cursor(self, request: Request[ops.Empty], fields: ops.DropCursor) -> None:
        self._fan_out.each_partition(
            request,
            self._context.metadata.queue(fields["name"]),
            lambda queue, partition: encode_set_cursor(
                *SESSIONLESS, queue=queue, partition=partition, cursor=fields["cursor"], offset=None
            ),
            lambda _: {},
        )


def _check_start(
    queue: Queue, subscription: str, start: int, partitions: list[ops.PartitionStatus]
) -> None:
    """Raises: OffsetOutOfRange unless `start` fits each partition that lacks the subscription."""
    for row in partitions:
        first, end = row["first_offset"], row["next_offset"]
        if subscription not in row["subscriptions"] and not first <= start <= end:
            raise OffsetOutOfRange(
                f"partition {row['partition']} of queue {queue.name!r} has offsets {first} to "
                f"{end}: a subscription cannot start at {start} in every partition; use a "
                "time, 'earliest' or 'latest'"
            )


def offsets_in(replies: list[ops.GroupOffsets]) -> list[ops.GroupOffset]:
    return sorted(row for reply in replies for row in reply["offsets"])
