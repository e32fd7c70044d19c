"""What a group's leader does for an operation on a queue: the inner half of `fan_out.py`.

Internal, between nodes: `group_propose` has a queue command applied and returns the numbers of its
reply; the others read the applied state, after making sure that this node still leads.
"""

from collections.abc import Callable, Iterable
from typing import Any

from raftq.errors import Busy, InvalidArgument, ProtocolError
from raftq.host import Group, LogPosition
from raftq.ids import Micros, Partition, QueueId
from raftq.queue.machine import QueueMachine
from raftq.queue.queries import PartitionStats
from raftq.queue.repeats import is_repeat
from raftq.queue.replies import Purged, Redriven
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.subscription_status import subscription_statuses
from raftq.server.context import NodeContext
from raftq.server.dead_letters.forwarder import DeadLetterForwarder
from raftq.server.dead_letters.read import sent_letter
from raftq.server.handlers.read import offset_at
from raftq.server.handlers.receive import ReceiveHandler
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats

Map = dict[str, Any]

LETTERS_BYTES_MAX = 512 * 1024
"""Batches in one answer with dead letters, unless the first one alone has more."""

_LETTERS_LOOKED_AT = 10_000
"""By one question for those of a reason: a few milliseconds."""


class GroupOperations:
    """Handles the internal operations."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        stats: NodeStats,
        receive_handler: ReceiveHandler,
        dead_letter_forwarder: DeadLetterForwarder,
    ) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        self._receive_handler = receive_handler
        self._dead_letter_forwarder = dead_letter_forwarder
        operations.register("group_propose", self._group_propose, Permission.NODE)
        operations.register("group_describe", self._group_describe, Permission.NODE)
        operations.register("group_letters", self._group_letters, Permission.NODE)
        operations.register("group_offsets_at", self._group_offsets_at, Permission.NODE)
        operations.register("group_cursors", self._group_cursors, Permission.NODE)

    def _when_sure(self, request: Request, group: Group, read: Callable[[], Map]) -> None:
        """Answer with `read` once it is certain that no newer leader exists."""
        group.read(answer_map(request, lambda _: read()))

    def _group_propose(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return

        def check_whole() -> None:
            """An operation on all partitions is retried if it leaves out new ones."""
            queue, count = wanted.get("whole", (0, 0))
            if any(each.config.partitions > count for each in _machine(group).partitions_of(queue)):
                raise Busy(
                    f"partitions are being added to queue {queue}",
                    outcome="unknown",
                    retry_after=0.1,
                )

        def counted(reply: object) -> Map:
            check_whole()
            # Every tuple has a method of that name.
            return {"count": reply.count if isinstance(reply, Purged | Redriven) else 0}

        header = wanted["header"]
        if type(header) is not bytes:
            raise ProtocolError("group_propose needs the bytes of a command")
        check_whole()
        done = answer_map(request, counted)

        def confirmed(error: object, position: LogPosition | None) -> None:
            if error is not None or is_repeat(_machine(group), header):
                done(error, position)
            else:
                group.propose(header, b"", done, reserve=True)

        if is_repeat(_machine(group), header):
            group.read(confirmed)
        else:
            group.propose(header, b"", done, reserve=True)

    def _group_describe(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return
        machine = _machine(group)

        def stats_of(number: int) -> PartitionStats:
            stats = machine.describe(QueueId(wanted["queue"]), Partition(number))
            if stats is None:
                raise Busy(f"partition {number} is not open in its group yet", retry_after=0.1)
            return stats

        names: set[str] = set()

        def narrowed(stats: PartitionStats, name: str) -> PartitionStats:
            names.update(each.name for each in stats.subscriptions)
            kept = [at for at, each in enumerate(stats.subscriptions) if each.name == name]
            return stats._replace(
                subscriptions=tuple(stats.subscriptions[at] for at in kept),
                prospects=tuple(stats.prospects[at] for at in kept),
            )

        def read_one_subscription() -> Map:
            """One row for each partition always fits a response."""
            name = wanted["only"]
            found = [narrowed(stats_of(number), name) for number in wanted["partitions"]]
            rows = [self._describe(group, stats) for stats in found]
            for row in rows:
                row["not_forwarded"] = {k: v for k, v in row["not_forwarded"].items() if k == name}
            outlooks = subscription_statuses(
                self._stats.counts, self._receive_handler.waiting, group, found
            )
            return {"partitions": rows, "outlooks": outlooks, "subscriptions": sorted(names)}

        def read() -> Map:
            if "only" in wanted:
                return read_one_subscription()
            after, only = wanted.get("after"), wanted.get("subscription")
            found: Iterable[PartitionStats]
            if after is None or after < 0:
                found = [stats_of(number) for number in wanted["partitions"]]
                outlooks = subscription_statuses(
                    self._stats.counts, self._receive_handler.waiting, group, found
                )
            else:
                found = (stats_of(number) for number in wanted["partitions"] if number > after)
                outlooks = {}
            if after is not None:
                found = take_page(found, lambda each: len(each.subscriptions), PAGE_SUBSCRIPTIONS)
            return {
                "partitions": [self._describe(group, stats) for stats in found],
                "outlooks": {name: each for name, each in outlooks.items() if only in {None, name}},
            }

        self._when_sure(request, group, read)

    def _describe(self, group: Group, stats: PartitionStats) -> Map:
        return {
            "partition": stats.partition,
            "group": group.group,
            "leader": self._context.config.name,
            "first_offset": stats.first_offset,
            "next_offset": stats.next_offset,
            "released": stats.released,
            "subscriptions": {
                counts.name: {
                    "ready": counts.ready,
                    "in_flight": counts.in_flight,
                    "delayed": counts.delayed,
                    "settled": counts.settled,
                    "dead": counts.dead,
                    "discarded": counts.discarded,
                }
                for counts in stats.subscriptions
            },
            "not_forwarded": self._dead_letter_forwarder.problems(
                group, stats.queue, stats.partition
            ),
        }

    def _group_letters(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return
        machine = _machine(group)
        queue, partition = QueueId(wanted["queue"]), Partition(wanted["partition"])

        def read() -> Map:
            if partition in machine.without_subscription(queue, wanted["subscription"]):
                raise InvalidArgument(
                    f"the queue has no subscription {wanted['subscription']!r}; describe it to see "
                    "those it has"
                )
            most = _LETTERS_LOOKED_AT if wanted["reason"] else wanted["limit"]
            looked_at = machine.dead_letters(
                queue, partition, wanted["subscription"], after_offset=wanted["after"], limit=most
            )
            chosen = [each for each in looked_at if wanted["reason"] in ("", each.reason)]
            letters: list[Map] = []
            size = 0
            for letter in chosen:
                found = sent_letter(group, queue, partition, letter)
                size += len(found["batch"])
                if letters and (size > LETTERS_BYTES_MAX or len(letters) == wanted["limit"]):
                    return {"letters": letters, "next": letters[-1]["offset"]}
                letters.append(found)
            return {
                "letters": letters,
                "next": looked_at[-1].offset if len(looked_at) == most else None,
            }

        self._when_sure(request, group, read)

    def _group_offsets_at(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return

        machine, queue = _machine(group), QueueId(wanted["queue"])

        def read() -> Map:
            rows = []
            for number in wanted["partitions"]:
                found = offset_at(group, queue, Partition(number), Micros(wanted["time"]))
                stats = machine.describe(queue, Partition(number))
                assert stats is not None, "it has offsets"
                rows.append([number, *found, found[0] <= stats.first_offset])
            return {"offsets": rows}

        self._when_sure(request, group, read)

    def _group_cursors(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return
        machine, queue = _machine(group), QueueId(wanted["queue"])

        def read() -> Map:
            return {
                "cursors": [
                    [number, cursor, offset]
                    for number in wanted["partitions"]
                    for cursor, offset in machine.cursors(queue, Partition(number)).items()
                ]
            }

        self._when_sure(request, group, read)


def _machine(group: Group) -> QueueMachine:
    assert isinstance(group.machine, QueueMachine)
    return group.machine
