"""The state of a queue's messages at an earlier log index or time."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftq.client.options import Moment, moment_us
from raftq.errors import InvalidArgument, MomentOutOfRange
from raftq.ids import GroupId, Index, Micros, Partition, QueueId
from raftq.limits import SECOND
from raftq.metadata.history import MOVES_KEPT
from raftq.past.lease import holding
from raftq.past.lives import partition_of
from raftq.past.moves import Guests, Stay, begun_by, state_of, stays
from raftq.past.record import Source, Told, replay_to, utc
from raftq.past.replay import Replay
from raftq.queue.administration.queries import (
    Standing,
    SubscriptionStats,
    describe_partition,
    standings,
)
from raftq.queue.machine import QueueMachine

__all__ = ["STATES", "PartitionThen", "Standing", "queue_at"]

STATES: Final = ("ready", "in_flight", "delayed", "dead", "settled", "discarded")
"""The states that are counted, in display order."""

FENCED: Final = "fenced"
AWAY: Final = "away"


class PartitionThen(NamedTuple):
    """The state of one partition after the log entry at `index`.

    Attributes:
        partition: The partition's number.
        group: The Raft group that hosted it then.
        index: The last entry of that group's log that was applied.
        log_time: When that entry was appended, in microseconds since 1970.
        next_offset: The end of the partition, or None if it did not exist then.
        subscriptions: Each subscription's message counts.
        standings: By subscription, ascending ranges of messages in the same state.
        transit: "fenced" while a move had paused it, "away" if it was not in this group; else empty.
    """

    partition: Partition
    group: GroupId
    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    log_time: Micros
    next_offset: int | None
    subscriptions: tuple[SubscriptionStats, ...]
    standings: dict[str, list[Standing]]
    transit: str = ""

    def only(self, subscription: str) -> "PartitionThen":
        """Return the same state for one subscription.

        Args:
            subscription: The name of the subscription.

        Raises:
            InvalidArgument: The subscription did not exist then.
        """
        if self.next_offset is not None and subscription not in self.standings:
            raise InvalidArgument(
                f"partition {self.partition} had no subscription {subscription!r} then; it had "
                f"{', '.join(self.standings)}"
            )
        return self._replace(
            subscriptions=tuple(each for each in self.subscriptions if each.name == subscription),
            standings={subscription: self.standings.get(subscription, [])},
        )

    def to_map(self) -> dict[str, Any]:
        """Plain values for JSON; times in seconds since 1970."""
        return {
            "partition": self.partition,
            "group": self.group,
            "index": self.index,
            "log_time": self.log_time / SECOND,
            "next_offset": self.next_offset,
            **({"transit": self.transit} if self.transit else {}),
            "subscriptions": {
                counts.name: {
                    **{state: getattr(counts, state) for state in STATES},
                    "ranges": [_range_map(each) for each in self.standings[counts.name]],
                }
                for counts in self.subscriptions
            },
        }


def _range_map(standing: Standing) -> dict[str, Any]:
    """The non-empty fields of a range, without the attempts, which `history` reports."""
    return {
        name: value / SECOND if name in {"since", "until"} else value
        for name, value in standing._asdict().items()
        if name != "attempts" and (value or name == "start")
    }


async def queue_at(
    source: Source,
    queue: str,
    *,
    index: int | None = None,
    time: Moment | None = None,
    partition: int | None = None,
    group: int | None = None,
    told: Told | None = None,
) -> list[PartitionThen]:
    """Return the state of a queue's partitions at a log index or a time. Give exactly one.

    Args:
        source: A `raftq.past.cluster.Cluster` or `raftq.past.files.Files`.
        queue: The name of the queue.
        index: The state after this log entry. Each group has its own indexes, so a queue in several
            groups also needs `partition`.
        time: An aware `datetime`, or seconds since 1970.
        partition: Only this partition.
        group: The group whose log `index` refers to; by default the one that has the partition now.
        told: A progress callback, called with the entries replayed and their maximum total.

    Raises:
        MomentOutOfRange: It is outside the retained log; the message gives the available range.
        InvalidArgument: An argument is invalid.
        QueueNotFound: The queue does not exist.
    """
    if (index is None) == (time is None):
        raise InvalidArgument("give exactly one of index and time")
    moment = None if time is None else Micros(moment_us(time, "time"))
    info = await source.queue(queue, moment)
    numbers = range(len(info.groups)) if partition is None else [partition_of(info, partition)]
    moves = await source.moves(info.id)
    routes = {Partition(each): stays(info.groups[each], moves, each) for each in numbers}
    if moment is not None:
        if group is not None:
            raise InvalidArgument(
                "a time selects the group by itself; give a group only with an index"
            )
        replays = _Replays(source, told)
        visited = [stay.group for route in routes.values() for stay in route]
        async with holding(source, "queue at", visited):
            found = [
                await _at_time(replays, info.id, number, begun_by(route, moment), moment)
                for number, route in routes.items()
            ]
        for each in found:
            _check_known(each, routes[each.partition], moment)
        return found
    if group is None:
        groups = dict.fromkeys(route[-1].group for route in routes.values())
        if len(groups) > 1:
            raise InvalidArgument(
                f"{queue!r} spans the groups {', '.join(map(str, groups))}, each with its own log "
                "indexes; name a partition, or a time"
            )
        [group] = groups
    here = [n for n, route in routes.items() if any(stay.group == group for stay in route)]
    if not here:
        which = "no partition" if partition is None else f"no partition {partition}"
        raise InvalidArgument(f"group {group} has had {which} of {queue!r}")
    record = source.record(GroupId(group))
    async with holding(source, "queue at", [GroupId(group)]):
        replay = await replay_to(record, QueueMachine(), index=Index(index or 0), told=told)
    found = [_then(replay, info.id, GroupId(group), number) for number in here]
    return [
        each._replace(transit=AWAY)
        if each.next_offset is None and routes[each.partition] != [Stay(each.group)]
        else each
        for each in found
    ]


def _check_known(found: PartitionThen, route: Sequence[Stay], moment: Micros) -> None:
    """Raises: MomentOutOfRange if the partition may have existed elsewhere at that time."""
    if found.next_offset is not None or found.transit:
        return
    arrived, left = route[0].arrived, route[0].left
    if arrived and not arrived.source and moment < arrived.decided_at:
        raise MomentOutOfRange(
            f"{utc(moment)} is before partition {found.partition} was imported "
            f"({arrived.note or 'from another cluster'}) at {utc(arrived.decided_at)}; for earlier "
            "times, read the data directories of the cluster that had it"
        )
    moves = {move for stay in route for move in (stay.arrived, stay.left) if move}
    if left and len(moves) >= MOVES_KEPT and moment < left.decided_at:
        raise MomentOutOfRange(
            f"{utc(moment)} is before the last {MOVES_KEPT} moves of partition {found.partition}; "
            f"its groups are known from {utc(left.decided_at)}"
        )


class _Replays:
    """Replays a group once for all its partitions."""

    def __init__(self, source: Source, told: Told | None) -> None:
        self._source = source
        self._told = told
        self._known: dict[tuple[GroupId, Micros], Replay[QueueMachine]] = {}

    async def at(self, group: GroupId, moment: Micros) -> Replay[QueueMachine]:
        if (group, moment) not in self._known:
            self._known[group, moment] = await replay_to(
                self._source.record(group), QueueMachine(), moment=moment, told=self._told
            )
        return self._known[group, moment]


async def _at_time(
    replays: _Replays, queue: QueueId, partition: Partition, route: Sequence[Stay], moment: Micros
) -> PartitionThen:
    """Between the fence and the activation, a partition has the state with which it was fenced."""
    for stay in reversed(route):
        replay = await replays.at(stay.group, moment)
        if stay.phase(replay.machine, queue, partition) != "before":
            break
    transit, left = replay.machine.transit(queue, partition), stay.left
    if left and left.target and transit and transit.move == left.move and not transit.export:
        replay = await replays.at(stay.group, Micros(transit.since - 1))
    return _then(replay, queue, stay.group, partition)


def _then(
    replay: Replay[QueueMachine], queue: QueueId, group: GroupId, partition: Partition
) -> PartitionThen:
    place = partition, group, replay.index, replay.log_time
    found = state_of(replay.machine, queue, partition)
    is_moving = replay.machine.transit(queue, partition) is not None
    if found is None:
        return PartitionThen(*place, None, (), {}, AWAY if is_moving else "")
    counts, guests = describe_partition(found).subscriptions, Guests()
    shown = {
        name: [guests.standing(replay.machine, each) for each in ranges]
        for name, ranges in standings(found).items()
    }
    return PartitionThen(*place, found.next_offset, counts, shown, FENCED if is_moving else "")
