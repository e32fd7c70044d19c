"""The group leader's side of the node-to-node requests that `fan_out.py` sends.

`group_propose` applies a queue command and returns the number of affected messages. The others are
linearizable reads of the applied state.

A command for one partition follows that partition, because its sender's metadata may be older than a
move. A read of several is refused with Busy instead, so that the caller plans it again.
"""

from collections.abc import Callable, Iterable

from raftq import levels
from raftq.errors import Busy, InvalidArgument, ProtocolError
from raftq.host import Done, Group, LogPosition
from raftq.ids import Micros, Partition, QueueId
from raftq.limits import MAX_RECONFIGURED_MESSAGES
from raftq.queue.administration.queries import PartitionStats, describe_partition
from raftq.queue.commands import Purge, PurgeDead, Redrive, Subscribe, Unsubscribe
from raftq.queue.commands.holds import SetHold
from raftq.queue.commands.offsets import Cancel, SetCursor
from raftq.queue.commands.reader import decode
from raftq.queue.commands.sweep import Sweep
from raftq.queue.repeats import is_repeat
from raftq.queue.replies import Purged, Redriven, Swept
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.subscription_status import subscription_statuses
from raftq.server.context import NodeContext, machine_of
from raftq.server.dead_letters.forwarder import DeadLetterForwarder
from raftq.server.dead_letters.read import dead_letter_reply
from raftq.server.handlers.read import PartitionKey, offset_at
from raftq.server.handlers.receive import ReceiveHandler
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import check_available, frozen
from raftq.server.stats.presence import NodeStats
from raftq.wire import operations as ops

DEAD_PAGE_BYTES = 512 * 1024
"""The total size of the batches in one page of dead letters. The first batch may exceed it."""

_SCANNED_MAX = 2_000
"""Dead letters scanned by one request that filters by reason; this takes about ten milliseconds."""

_OF_PARTITION = (
    Cancel,
    Purge,
    PurgeDead,
    Redrive,
    SetCursor,
    SetHold,
    Subscribe,
    Sweep,
    Unsubscribe,
)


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
        operations.register(ops.GROUP_PROPOSE, self._group_propose)
        operations.register(ops.GROUP_SWEEP, self._group_sweep)
        operations.register(ops.GROUP_BACKLOG, self._group_backlog)
        operations.register(ops.GROUP_DESCRIBE, self._group_describe)
        operations.register(ops.GROUP_LETTERS, self._group_letters)
        operations.register(ops.GROUP_OFFSETS_AT, self._group_offsets_at)
        operations.register(ops.GROUP_CURSORS, self._group_cursors)

    def _read(self, request: Request[Reply], group: Group, read: Callable[[], Reply]) -> None:
        """Respond with `read()` once a quorum has confirmed this node's leadership."""
        group.read(answer_map(request, lambda _: read()))

    def _lead(self, request: Request, planned: int, key: PartitionKey | None) -> Group | None:
        """Like `Router.lead_partition`. A partition that this node does not know is in group `planned`."""
        known = None if key is None else self._context.metadata.group_of(*key)
        if key is None or known is None:
            return self._router.lead_or_forward(request, planned)
        return self._router.lead_partition(request, known, *key)

    def _partition_of(self, header: bytes) -> PartitionKey | None:
        """The partition of an operator's command, in a cluster whose partitions can move."""
        if type(header) is not bytes:
            raise ProtocolError("group_propose needs the bytes of a command")
        metadata = self._context.metadata.machine
        command = (
            decode(header)
            if metadata is not None and levels.PARTITION_MOVES.at(metadata.level)
            else None
        )
        return (command.queue, command.partition) if isinstance(command, _OF_PARTITION) else None

    def _unless_fenced(
        self, request: Request, group: Group, key: PartitionKey | None, done: Done
    ) -> Done:
        """A command that a fence has overtaken starts over, so that its siblings' counts are kept."""

        def applied(reply: object, position: LogPosition | None) -> None:
            is_refused = isinstance(reply, Busy) and reply.outcome == "not_applied"
            is_known = key is not None and self._context.metadata.group_of(*key) is not None
            if is_refused and key and is_known and machine_of(group).unavailable(*key):
                self._router.handle(request)
            else:
                done(reply, position)

        return applied

    def _group_propose(self, request: Request[ops.Count], fields: ops.Propose) -> None:
        header = fields["header"]
        key = self._partition_of(header)
        group = self._lead(request, fields["group"], key)
        if group is None:
            return

        def counted(reply: object) -> ops.Count:
            _check_partition_count(group, fields)
            # Not getattr: every reply is a tuple, and has a `count` method.
            return {"count": reply.count if isinstance(reply, Purged | Redriven) else 0}

        _check_partition_count(group, fields)
        done = self._unless_fenced(request, group, key, answer_map(request, counted))

        def confirmed(error: object, position: LogPosition | None) -> None:
            if error is not None or is_repeat(machine_of(group), header):
                done(error, position)
            else:
                group.propose(header, b"", done, reserve=True)

        if is_repeat(machine_of(group), header):
            group.read(confirmed)
        else:
            group.propose(header, b"", done, reserve=True)

    def _group_sweep(self, request: Request[ops.Swept], fields: ops.Propose) -> None:
        key = self._partition_of(fields["header"])
        group = self._lead(request, fields["group"], key)
        if group is None:
            return

        def progress(reply: object) -> ops.Swept:
            _check_partition_count(group, fields)
            if not isinstance(reply, Swept):
                raise ProtocolError("group_sweep needs a SWEEP command")
            return {"done": reply.is_done, "counts": reply.counts}

        if not levels.SWEEPS.at(machine_of(group).level):
            raise Busy("the feature level is being activated", retry_after=0.1)
        _check_partition_count(group, fields)
        done = self._unless_fenced(request, group, key, answer_map(request, progress))
        group.propose(fields["header"], b"", done, reserve=True)

    def _group_backlog(self, request: Request[ops.Count], fields: ops.InGroup) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return

        def count() -> ops.Count:
            check_available(machine_of(group), fields["queue"], fields["partitions"])
            most = MAX_RECONFIGURED_MESSAGES + 1
            return {"count": machine_of(group).reconfigured_backlog(fields["queue"], most)}

        self._read(request, group, count)

    def _group_describe(self, request: Request[ops.GroupPart], fields: ops.DescribeInGroup) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return
        machine = machine_of(group)

        def stats_of(number: int) -> PartitionStats:
            stats = machine.describe(fields["queue"], Partition(number))
            if stats is None and (found := frozen(machine, fields["queue"], Partition(number))):
                stats = describe_partition(found)
            if stats is None:
                check_available(machine, fields["queue"], [number])
                raise Busy(f"partition {number} is not open in its group yet", retry_after=0.1)
            return stats

        names: set[str] = set()

        def narrowed(stats: PartitionStats, name: str) -> PartitionStats:
            names.update(each.name for each in stats.subscriptions)
            kept = [at for at, each in enumerate(stats.subscriptions) if each.name == name]
            return stats._replace(
                subscriptions=tuple(stats.subscriptions[at] for at in kept),
                statuses=tuple(stats.statuses[at] for at in kept),
            )

        def read_one_subscription() -> ops.GroupPart:
            """One row for each partition always fits a response."""
            name = fields["only"]
            found = [narrowed(stats_of(number), name) for number in fields["partitions"]]
            rows = [self._describe(group, stats) for stats in found]
            for row in rows:
                row["not_forwarded"] = {k: v for k, v in row["not_forwarded"].items() if k == name}
            statuses = self._statuses(group, found)
            return {"partitions": rows, "outlooks": statuses, "subscriptions": sorted(names)}

        def read() -> ops.GroupPart:
            if "only" in fields:
                return read_one_subscription()
            after, only = fields.get("after"), fields.get("subscription")
            found: Iterable[PartitionStats]
            if after is None or after < 0:
                found = [stats_of(number) for number in fields["partitions"]]
                statuses = self._statuses(group, found)
            else:
                found = (stats_of(number) for number in fields["partitions"] if number > after)
                statuses = {}
            if after is not None:
                found = take_page(found, lambda each: len(each.subscriptions), PAGE_SUBSCRIPTIONS)
            return {
                "partitions": [self._describe(group, stats) for stats in found],
                "outlooks": {name: each for name, each in statuses.items() if only in {None, name}},
            }

        self._read(request, group, read)

    def _statuses(
        self, group: Group, partitions: Iterable[PartitionStats]
    ) -> dict[str, ops.SubscriptionStatus]:
        stats, waiting = self._stats, self._receive_handler.waiting
        return subscription_statuses(stats.counts, stats.lease_activity, waiting, group, partitions)

    def _describe(self, group: Group, stats: PartitionStats) -> ops.PartitionStatus:
        row: ops.PartitionStatus = {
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
        transit = machine_of(group).transit(stats.queue, stats.partition)
        if transit is not None and transit.standby is None:
            row["moving"] = True
        return row

    def _group_letters(self, request: Request[ops.LetterPage], fields: ops.GetLetters) -> None:
        queue, partition = fields["queue"], Partition(fields["partition"])
        group = self._lead(request, fields["group"], (queue, partition))
        if group is None:
            return
        machine = machine_of(group)

        def read() -> ops.LetterPage:
            check_available(machine, queue, [partition])
            if partition in machine.without_subscription(queue, fields["subscription"]):
                raise InvalidArgument(
                    f"the queue has no subscription {fields['subscription']!r}; describe the queue to "
                    "list its subscriptions"
                )
            limit = _SCANNED_MAX if fields["reason"] else fields["limit"]
            scanned = machine.dead_letters(
                queue, partition, fields["subscription"], after_offset=fields["after"], limit=limit
            )
            chosen = [each for each in scanned if fields["reason"] in ("", each.reason)]
            letters: list[ops.Letter] = []
            size = 0
            for letter in chosen:
                found = dead_letter_reply(group, queue, partition, letter)
                size += len(found["batch"])
                if letters and (size > DEAD_PAGE_BYTES or len(letters) == fields["limit"]):
                    return {"letters": letters, "next": letters[-1]["offset"]}
                letters.append(found)
            return {
                "letters": letters,
                "next": scanned[-1].offset if len(scanned) == limit else None,
            }

        self._read(request, group, read)

    def _group_offsets_at(self, request: Request[ops.GroupOffsets], fields: ops.AtTime) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return

        machine, queue = machine_of(group), fields["queue"]

        def read() -> ops.GroupOffsets:
            check_available(machine, queue, fields["partitions"])
            rows: list[ops.GroupOffset] = []
            for number in fields["partitions"]:
                found = offset_at(group, queue, Partition(number), Micros(fields["time"]))
                stats = machine.describe(queue, Partition(number))
                assert stats is not None, "it has offsets"
                rows.append((number, *found, found[0] <= stats.first_offset))
            return {"offsets": rows}

        self._read(request, group, read)

    def _group_cursors(self, request: Request[ops.GroupCursors], fields: ops.InGroup) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return
        machine, queue = machine_of(group), fields["queue"]

        def read() -> ops.GroupCursors:
            check_available(machine, queue, fields["partitions"])
            return {
                "cursors": [
                    (number, cursor, offset)
                    for number in fields["partitions"]
                    for cursor, offset in machine.cursors(queue, Partition(number)).items()
                ]
            }

        self._read(request, group, read)


def _check_partition_count(group: Group, fields: ops.Propose) -> None:
    """Make the caller retry a queue-wide operation that would miss new partitions."""
    queue, count = fields.get("whole", (QueueId(0), 0))
    if any(each.config.partitions > count for each in machine_of(group).partitions_of(queue)):
        raise Busy(
            f"partitions are being added to queue {queue}", outcome="unknown", retry_after=0.1
        )
