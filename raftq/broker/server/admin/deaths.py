"""Serves the operations by which workers report each dead letter once, although none of them saw it die.

The partition's leader gives a page of dead letters to one worker at a time. That claim is only in its memory:
after a change of leader, two workers can report the same page.
"""

from typing import NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION, PartitionNumber, QueueId
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands.reports import (
    AnnounceDeath,
    ListedDeath,
    ReportDeaths,
    encode_announce_death,
    encode_report_deaths,
    read_report_deaths,
)
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.admin.offsets import known_queue
from raftq.broker.server.dead_letters.forwarder import DeadLetterForwarder
from raftq.broker.server.dead_letters.unreported import FoundDeaths, forwarded_deaths, own_deaths
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.executors import check_partitions
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import QueueNotFound


class _Claim(NamedTuple):
    reporter: int
    ends_at: float


class DeathReports:
    """Lists and records the deaths of a queue, on any node and on the partitions' leaders."""

    def __init__(self, forwarder: DeadLetterForwarder) -> None:
        self._forwarder = forwarder
        self._claims: dict[tuple[QueueId, int, QueueId], _Claim] = {}
        """By queue, partition and source."""

    @serves(ops.UNREPORTED_DEATHS)
    async def _unreported(self, call: ServerCall, fields: ops.FindDeaths) -> ops.UnreportedDeaths:
        await call.catch_up_on(fields["name"])
        queue = call.queue(fields["name"])
        target = _dead_letter_queue(call, queue)
        page = await call.cluster.call(ops.GROUP_DEATHS(**_locate(call, fields), start=fields["start"]))
        return {**page, "partitions": len(queue.groups), "forwarded_partitions": len(target.groups) if target else 0}

    @serves(ops.REPORT_DEATHS)
    async def _report(self, call: ServerCall, fields: ops.ReportDeaths) -> ops.Empty:
        where = _locate(call, fields)
        if where["queue"] != fields["id"]:
            raise QueueNotFound(f"the queue that had the dead letters of {fields['name']!r} was replaced")
        deaths = [ListedDeath(offset, died_at, is_reported=True) for offset, died_at in fields["reported"]]
        deaths += [ListedDeath(offset, died_at, is_reported=False) for offset, died_at in fields["left"]]
        partition = PartitionNumber(where["partition"])
        report = ReportDeaths(where["queue"], partition, where["source"], fields["start"], fields["stop"], (*deaths,))
        command = encode_report_deaths(report)
        read_report_deaths(command)  # An invalid one must not reach the log.
        await call.cluster.call(ops.GROUP_REPORT_DEATHS(**where, command=command, keeps_claim=fields["keeps_claim"]))
        return {}

    @serves(ops.ANNOUNCE_DEATH)
    async def _announce(self, call: ServerCall, fields: ops.AnnounceDeath) -> ops.Empty:
        known_queue(call, ops.KnownQueue(name=fields["name"], id=fields["id"]))
        await call.propose(encode_announce_death(AnnounceDeath(*call.partition, fields["offset"])))
        return {}

    @serves(ops.GROUP_DEATHS)
    async def _group_deaths(self, call: ServerCall, fields: ops.GetDeaths) -> ops.DeathPage:
        partition = open_partition(call.machine, *call.partition)
        start = fields["start"]
        found = None if self._is_claimed_by_other(call, fields) else self._find(call, partition, fields)
        if found is None:
            return {"id": partition.queue, "letters": [], "stop": start, "pending": True}
        if found.letters:
            self._claim(call, fields)
        return {"id": partition.queue, "letters": found.letters, "stop": found.stop, "pending": False}

    def _find(self, call: ServerCall, partition: Partition, fields: ops.GetDeaths) -> FoundDeaths | None:
        """Return a page, or None if its dead letters are about to be in the dead-letter queue."""
        start = fields["start"]
        if fields["source"]:
            return forwarded_deaths(call.group, partition, fields["source"], start)
        subscription = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
        if subscription is None:
            return FoundDeaths([], start)
        is_stalled = DEFAULT_SUBSCRIPTION in self._forwarder.problems(call.group, *call.partition)
        if partition.config.dead_letter_queue and not is_stalled:  # Else they would be reported here and there.
            return None if any(subscription.dead.unreported(start)) else FoundDeaths([], start)
        return own_deaths(call.group, partition, subscription.dead, start)

    @serves(ops.GROUP_REPORT_DEATHS)
    async def _group_report(self, call: ServerCall, fields: ops.RecordDeaths) -> ops.Empty:
        await call.propose(fields["command"])
        if not self._is_claimed_by_other(call, fields):
            self._claims.pop(_key(fields), None)
            if fields["keeps_claim"]:
                self._claim(call, fields)
        return {}

    def _is_claimed_by_other(self, call: ServerCall, fields: ops.OfDeaths) -> bool:
        claim = self._claims.get(_key(fields))
        return claim is not None and claim.reporter != fields["reporter"] and claim.ends_at > call.context.loop.time()

    def _claim(self, call: ServerCall, fields: ops.OfDeaths) -> None:
        now = call.context.loop.time()
        self._claims = {key: claim for key, claim in self._claims.items() if claim.ends_at > now}
        self._claims[_key(fields)] = _Claim(fields["reporter"], now + ops.CLAIM_SECONDS)


def _key(fields: ops.OfDeaths) -> tuple[QueueId, int, QueueId]:
    return fields["queue"], fields["partition"], fields["source"]


def _dead_letter_queue(call: ServerCall, queue: Queue) -> Queue | None:
    name = queue.config.get("dead_letter_queue")
    target = call.metadata.queue_by_name(name) if name else None
    return target if target is not None and target.state not in {"creating", "deleting"} else None


def _locate(call: ServerCall, fields: ops.FindDeaths) -> ops.OfDeaths:
    """Return the partition that a request means. Raises: QueueNotFound, InvalidArgument."""
    source = call.queue(fields["name"])
    holder = _dead_letter_queue(call, source) if fields["forwarded"] else source
    if holder is None:
        raise QueueNotFound(f"queue {source.name!r} has no dead-letter queue")
    number = fields["partition"]
    check_partitions(holder, [number])
    return {
        "group": holder.groups[number],
        "queue": holder.queue,
        "partition": number,
        "source": source.queue if fields["forwarded"] else QueueId(0),
        "reporter": fields["reporter"],
    }
