"""Operations on the contents of a queue: describe, purge, list and redrive dead letters."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import takewhile

from raftq import levels
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.ids import METADATA_GROUP, Partition
from raftq.metadata import Queue
from raftq.queue import commands
from raftq.queue.commands import sweep
from raftq.server.admin.fan_out import SESSIONLESS, FanOut, by_group
from raftq.server.admin.group_operations import DEAD_PAGE_BYTES
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.queues import stored_config
from raftq.server.admin.subscription_status import joined_by_name
from raftq.server.admin.sweep import Selection, SweepCall
from raftq.server.context import NodeContext
from raftq.server.metadata_view import is_arriving
from raftq.server.routing.executors import check_partitions
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats
from raftq.wire import control
from raftq.wire import operations as ops


class MessageOperations:
    """Handles operations that span all partitions of a queue."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        fan_out: FanOut,
        stats: NodeStats,
    ) -> None:
        self._context = context
        self._router = router
        self._fan_out = fan_out
        self._stats = stats
        operations.register(ops.DESCRIBE_QUEUE, self._describe_queue)
        operations.register(ops.PURGE_QUEUE, partial(self._purge, dead=False))
        operations.register(ops.PURGE_DEAD, partial(self._purge, dead=True))
        operations.register(ops.DEAD_LETTERS, self._dead_letters)
        operations.register(ops.REDRIVE, self._redrive)

    def _describe_queue(self, request: Request[ops.Described], fields: ops.Describe) -> None:
        queue = self._context.metadata.queue(fields["name"])
        if is_arriving(queue):  # Federated clients of release 0.2.0 then ask the source.
            raise QueueNotFound(f"queue {queue.name!r} is still arriving from another cluster")
        after, subscription = fields.get("after"), fields.get("subscription")

        def join(replies: list[ops.GroupPart]) -> ops.Described:
            rows = {row["partition"]: row for reply in replies for row in reply["partitions"]}
            described: ops.Described = {
                "name": queue.name,
                "id": queue.queue,
                "config": stored_config(queue),
                "state": self._context.metadata.state_of(queue),
                "open_partitions": self._stats.elastic.open_partitions(queue),
                "partitions": [rows[number] for number in sorted(rows)],
                "outlooks": joined_by_name(reply["outlooks"] for reply in replies),
            }
            now = self._context.environment.clock.wall()
            if lag := self._context.metadata.standby_fields(queue, now):
                described["standby_lag_us"] = lag["standby_lag_us"]
            if backup := self._context.metadata.restoring_from(queue):
                described["restoring_from"] = backup
            if after is None:
                return described
            # A group may have cut its rows short, so the page ends at the first gap.
            numbers = takewhile(rows.__contains__, range(after + 1, len(queue.groups)))
            page = take_page(
                map(rows.__getitem__, numbers),
                lambda row: len(row["subscriptions"]),
                PAGE_SUBSCRIPTIONS,
            )
            last = after + len(page)
            following = last if last + 1 < len(queue.groups) else None
            return described | {"partitions": page, "next": following}

        if queue.queue in self._context.metadata.restoring:
            # Its groups have no state to describe. Another node may not know yet that they have.
            if self._router.leading(METADATA_GROUP) is None:
                self._router.forward(request, METADATA_GROUP)
            else:
                request.answer_map(join([{"partitions": self._empty_rows(queue), "outlooks": {}}]))
            return
        parts = [
            ops.GROUP_DESCRIBE(**part, after=after, subscription=subscription)
            for part in by_group(queue)
        ]
        self._fan_out.respond(request, parts, join)

    def _empty_rows(self, queue: Queue) -> list[ops.PartitionStatus]:
        return [
            {
                "partition": Partition(number),
                "group": group,
                "leader": self._router.leader_node(group) or "",
                "first_offset": 0,
                "next_offset": 0,
                "released": 0,
                "subscriptions": {},
                "not_forwarded": {},
                "moving": True,
            }
            for number, group in enumerate(queue.groups)
        ]

    def _sweep(
        self,
        request: Request,
        fields: ops.LongCall,
        queue: Queue,
        subscription: str,
        action: int,
        reply: Callable[[dict[str, int]], Mapping[str, object]],
        *,
        reason: str = "",
        selection: Selection | None = None,
    ) -> None:
        call = fields.get("call")
        number = call or self._context.environment.entropy.bits(64) or 1
        phase = sweep.START if call else sweep.START_ANONYMOUS
        command = sweep.Sweep(
            queue.queue, Partition(0), subscription, number, action, phase, reason
        )

        def done(counts: dict[str, int], is_running: bool) -> None:
            request.answer_map({**reply(counts), "running": True} if is_running else reply(counts))

        wait_us = fields.get("wait_us") if call else None
        SweepCall(
            self._context, self._router, request, queue, command, selection, done, wait_us=wait_us
        ).send_round()

    def _purge(
        self,
        request: Request[ops.Purged],
        fields: ops.PurgeQueue | ops.PurgeDead,
        *,
        dead: bool,
    ) -> None:
        queue = self._context.metadata.queue(fields["name"])
        subscription = fields.get("subscription") or control.DEFAULT_SUBSCRIPTION
        if levels.SWEEPS.at(self._router.metadata().level):
            self._sweep(
                request,
                fields,
                queue,
                subscription,
                sweep.PURGE_DEAD if dead else sweep.PURGE,
                lambda counts: {"purged": sum(counts.values())},
            )
            return
        self._fan_out.each_partition(
            request,
            queue,
            lambda queue, partition: commands.encode_purge(
                *SESSIONLESS,
                queue=queue,
                partition=partition,
                subscription=subscription,
                dead=dead,
            ),
            lambda replies: {"purged": sum(reply["count"] for reply in replies)},
            writes=True,
        )

    def _redrive(self, request: Request[ops.Redriven], fields: ops.Redrive) -> None:
        queue = self._context.metadata.queue(fields["name"])
        chosen: dict[int, list[tuple[int, int]]] = {}
        for partition, offset in fields.get("offsets") or ():
            chosen.setdefault(partition, []).append((offset, offset + 1))
        only = fields.get("partition")
        check_partitions(queue, [*chosen, *([] if only is None else [only])])
        reason = _checked_reason(fields.get("reason"))
        selection = {
            number: tuple(sorted(chosen.get(number, ())))
            for number in range(len(queue.groups))
            if (not chosen or number in chosen) and only in (None, number)
        }

        def total(counts: dict[str, int]) -> ops.Redriven:
            return {"redriven": sum(counts.values()), "by_reason": counts}

        if selection and levels.SWEEPS.at(self._router.metadata().level):
            action = sweep.COUNT_DEAD if fields["dry_run"] else sweep.REDRIVE
            name = fields["subscription"]
            self._sweep(
                request, fields, queue, name, action, total, reason=reason, selection=selection
            )
            return
        reasons = (reason,) if reason else control.REASONS
        parts = []
        labels: list[str] = []
        for number, ranges in selection.items():
            for reason in reasons:
                header = commands.encode_redrive(
                    *SESSIONLESS,
                    queue=queue.queue,
                    partition=Partition(number),
                    subscription=fields["subscription"],
                    reason=reason,
                    ranges=ranges,
                    dry_run=fields["dry_run"],
                )
                parts.append(ops.GROUP_PROPOSE(group=queue.groups[number], header=header))
                labels.append(reason)

        def join(replies: list[ops.Count]) -> None:
            by_reason: dict[str, int] = {}
            for label, reply in zip(labels, replies, strict=True):
                if reply["count"]:
                    by_reason[label] = by_reason.get(label, 0) + reply["count"]
            request.answer_map(total(by_reason))

        self._fan_out.gather(request, parts, join, writes=not fields["dry_run"])

    def _dead_letters(self, request: Request[ops.Letters], fields: ops.ListLetters) -> None:
        queue = self._context.metadata.queue(fields["name"])
        only, after = fields.get("partition"), fields.get("after_offset")
        check_partitions(queue, [] if only is None else [only])
        parts: list[ops.GetLetters] = [
            {
                "group": group,
                "queue": queue.queue,
                "partition": number,
                "subscription": fields["subscription"],
                "reason": _checked_reason(fields.get("reason")),
                "after": -1 if after is None else after,
                "limit": fields["limit"],
            }
            for number, group in enumerate(queue.groups)
            if only in (None, number)
        ]

        def join(replies: list[ops.LetterPage]) -> ops.Letters:
            letters: list[ops.Letter] = []
            more: list[list[int]] = []
            size = 0
            for part, reply in zip(parts, replies, strict=True):
                seen = part["after"]
                # Once a partition has more pages, later partitions wait, to keep the order.
                for letter in () if more else reply["letters"]:
                    size += len(letter["batch"])
                    if letters and (size > DEAD_PAGE_BYTES or len(letters) == fields["limit"]):
                        more.append([part["partition"], seen])
                        break
                    letters.append(letter)
                    seen = letter["offset"]
                else:
                    rest = seen if more else reply["next"]
                    if rest is not None:
                        more.append([part["partition"], rest])
            return {"letters": letters, "more": more}

        self._fan_out.respond(request, [ops.GROUP_LETTERS(**part) for part in parts], join)


def _checked_reason(reason: str | None) -> str:
    """Empty means any. Raises: InvalidArgument, since a misspelt reason would match nothing."""
    if not reason or reason in control.REASONS:
        return reason or ""
    raise InvalidArgument(
        f"unknown dead-letter reason {reason!r}; choose from {', '.join(control.REASONS)}"
    )
