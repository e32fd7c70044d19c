"""Operations on the contents of a queue: describe, purge, list and redrive dead letters."""

from itertools import takewhile

from raftq.errors import InvalidArgument
from raftq.ids import Partition
from raftq.queue import commands
from raftq.server.admin.fan_out import BY, FanOut, Map, check_partitions, describing
from raftq.server.admin.group_operations import LETTERS_BYTES_MAX
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.subscription_status import joined_by_name
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.stats.presence import NodeStats
from raftq.wire import control


class MessageOperations:
    """Handles operations that span all partitions of a queue."""

    def __init__(
        self, context: NodeContext, operations: Operations, fan_out: FanOut, stats: NodeStats
    ) -> None:
        self._context = context
        self._fan_out = fan_out
        self._stats = stats
        operations.register("describe_queue", self._describe_queue, Permission.AUTHENTICATED)
        operations.register("purge_queue", self._purge_queue, Permission.MANAGE)
        operations.register("purge_dead", self._purge_dead, Permission.MANAGE)
        operations.register("dead_letters", self._dead_letters, Permission.RECEIVE)
        operations.register("redrive", self._redrive, Permission.MANAGE)

    def _describe_queue(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        after, subscription = wanted.get("after"), wanted.get("subscription")

        def join(replies: list[Map]) -> Map:
            rows = {row["partition"]: row for reply in replies for row in reply["partitions"]}
            described = {
                "name": queue.name,
                "id": queue.queue,
                "config": queue.config,
                "state": queue.state,
                "open_partitions": self._stats.elastic.open_partitions(queue),
                "partitions": [rows[number] for number in sorted(rows)],
                "outlooks": joined_by_name(reply["outlooks"] for reply in replies),
            }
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

        fields = {"after": after, "subscription": subscription}
        self._fan_out.ask(request, [part | fields for part in describing(queue)], join)

    def _purge_queue(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        self._fan_out.each_partition(
            request,
            queue,
            lambda queue, partition: commands.encode_purge(
                *BY,
                queue=queue,
                partition=partition,
                subscription=wanted.get("subscription") or control.DEFAULT_SUBSCRIPTION,
            ),
            lambda replies: {"purged": sum(reply["count"] for reply in replies)},
        )

    def _purge_dead(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        self._fan_out.each_partition(
            request,
            queue,
            lambda queue, partition: commands.encode_purge(
                *BY,
                queue=queue,
                partition=partition,
                subscription=wanted["subscription"],
                dead=True,
            ),
            lambda replies: {"purged": sum(reply["count"] for reply in replies)},
        )

    def _redrive(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        chosen: dict[int, list[tuple[int, int]]] = {}
        for partition, offset in wanted.get("offsets") or ():
            chosen.setdefault(partition, []).append((offset, offset + 1))
        only = wanted.get("partition")
        check_partitions(queue, [*chosen, *([] if only is None else [only])])
        reason = _checked_reason(wanted.get("reason"))
        reasons = (reason,) if reason else control.REASONS
        parts: list[Map] = []
        labels: list[str] = []
        for number, group in enumerate(queue.groups):
            if (chosen and number not in chosen) or only not in (None, number):
                continue
            for reason in reasons:
                header = commands.encode_redrive(
                    *BY,
                    queue=queue.queue,
                    partition=Partition(number),
                    subscription=wanted["subscription"],
                    reason=reason,
                    ranges=sorted(chosen.get(number, ())),
                    dry_run=wanted["dry_run"],
                )
                parts.append({"do": "group_propose", "group": group, "header": header})
                labels.append(reason)

        def join(replies: list[Map]) -> Map:
            by_reason: dict[str, int] = {}
            for label, reply in zip(labels, replies, strict=True):
                if reply["count"]:
                    by_reason[label] = by_reason.get(label, 0) + reply["count"]
            return {"redriven": sum(by_reason.values()), "by_reason": by_reason}

        self._fan_out.ask(request, parts, join)

    def _dead_letters(self, request: Request, wanted: Map) -> None:
        queue = self._context.metadata.queue(wanted["name"])
        only, after = wanted.get("partition"), wanted.get("after_offset")
        check_partitions(queue, [] if only is None else [only])
        parts: list[Map] = [
            {
                "do": "group_letters",
                "group": group,
                "queue": queue.queue,
                "partition": number,
                "subscription": wanted["subscription"],
                "reason": _checked_reason(wanted.get("reason")),
                "after": -1 if after is None else after,
                "limit": wanted["limit"],
            }
            for number, group in enumerate(queue.groups)
            if only in (None, number)
        ]

        def join(replies: list[Map]) -> Map:
            letters: list[Map] = []
            more: list[list[int]] = []
            size = 0
            for part, reply in zip(parts, replies, strict=True):
                seen = part["after"]
                # Behind a partition with more to come all others wait, so that the order is kept.
                for letter in () if more else reply["letters"]:
                    size += len(letter["batch"])
                    if letters and (size > LETTERS_BYTES_MAX or len(letters) == wanted["limit"]):
                        more.append([part["partition"], seen])
                        break
                    letters.append(letter)
                    seen = letter["offset"]
                else:
                    rest = seen if more else reply["next"]
                    if rest is not None:
                        more.append([part["partition"], rest])
            return {"letters": letters, "more": more}

        self._fan_out.ask(request, parts, join)


def _checked_reason(reason: str | None) -> str:
    """A reason that there is, or "" for any.

    Raises: InvalidArgument: a misspelt one would choose nothing, and look like good news.
    """
    if not reason or reason in control.REASONS:
        return reason or ""
    raise InvalidArgument(
        f"unknown dead-letter reason {reason!r}; choose from {', '.join(control.REASONS)}"
    )
