"""Implements `queue_at` (`raftq queue at`): the state of a queue's messages at an earlier log index or time.

The log of each partition's Raft group is replayed up to that point. A partition may have moved between
groups. A `Stay` is its time in one group, and its route lists those (see `moves`). During a move it is
fenced, which means out of service and unchanged, until the next group activates it.

- An index belongs to one group's log, so it needs a single group. A time selects each partition's group.
- From the fence to the activation, a partition has the state with which it was fenced. Neither group
  serves it then, but reporting it as absent would look like a loss of its messages.
- A partition is reported as not existing yet only if that is certain. If it may have been in another
  cluster, or in a group that is no longer recorded, the request fails.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.ids import GroupId, Index, Micros, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Moment, parse_timestamp_us
from raftq.broker.metadata.history import MOVES_KEPT
from raftq.broker.queue.administration.queries import Standing, SubscriptionStats, describe_partition
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument, MomentOutOfRange
from raftq.log.log_replay import Replay
from raftq.past.lease import holding
from raftq.past.lives import partition_of
from raftq.past.moves import Guests, Stay, begun_by, message_standings, state_of, stays
from raftq.past.record import Source, Told, replay_to, utc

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

    partition: PartitionNumber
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
            subscriptions=tuple(counts for counts in self.subscriptions if counts.name == subscription),
            standings={subscription: self.standings.get(subscription, [])},
        )

    def to_map(self) -> dict[str, Any]:
        """Plain values for JSON; times in seconds since 1970."""
        fields: dict[str, Any] = {
            "partition": self.partition,
            "group": self.group,
            "index": self.index,
            "log_time": self.log_time / SECOND,
            "next_offset": self.next_offset,
        }
        if self.transit:
            fields["transit"] = self.transit
        fields["subscriptions"] = {
            counts.name: _subscription_map(counts, self.standings[counts.name]) for counts in self.subscriptions
        }
        return fields


def _subscription_map(counts: SubscriptionStats, ranges: list[Standing]) -> dict[str, Any]:
    fields = {state: getattr(counts, state) for state in STATES}
    fields["ranges"] = [_range_map(standing) for standing in ranges]
    return fields


def _range_map(standing: Standing) -> dict[str, Any]:
    """The non-empty fields of a range, without the attempts, which `history` reports."""
    fields = {}
    for name, value in standing._asdict().items():
        is_set = bool(value) or name == "start"  # A start of 0 is a real offset.
        if is_set and name != "attempts":
            fields[name] = value / SECOND if name in {"since", "until"} else value
    return fields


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
    moment = None if time is None else Micros(parse_timestamp_us(time, "time"))
    info = await source.queue(queue, moment)
    numbers = range(len(info.groups)) if partition is None else [partition_of(info, partition)]
    moves = await source.moves(info.id)
    routes = {PartitionNumber(number): stays(info.groups[number], moves, number) for number in numbers}
    if moment is not None:
        if group is not None:
            raise InvalidArgument("a time selects the group by itself; give a group only with an index")
        return await _states_at_time(source, info.id, routes, moment, told)

    assert index is not None
    log_group = _only_current_group(queue, routes) if group is None else GroupId(group)
    hosted = [number for number, route in routes.items() if any(stay.group == log_group for stay in route)]
    if not hosted:
        which = "no partition" if partition is None else f"no partition {partition}"
        raise InvalidArgument(f"group {log_group} has had {which} of {queue!r}")
    record = source.record(log_group)
    # A lease keeps a running cluster from compacting the entries meanwhile.
    async with holding(source, "queue at", [log_group]):
        replay = await replay_to(record, QueueMachine(), index=Index(index), told=told)
    states = []
    for number in hosted:
        state = _partition_state(replay, info.id, log_group, number)
        # Before a move begins, its target has no record of the partition. Only the route shows that
        # it was elsewhere.
        has_moved = routes[number] != [Stay(log_group)]
        if state.next_offset is None and has_moved:
            state = state._replace(transit=AWAY)
        states.append(state)
    return states


def _only_current_group(queue: str, routes: Mapping[PartitionNumber, Sequence[Stay]]) -> GroupId:
    """The group that has all these partitions now. Raises: InvalidArgument if there are several."""
    groups = dict.fromkeys(route[-1].group for route in routes.values())
    if len(groups) > 1:
        raise InvalidArgument(
            f"{queue!r} spans the groups {', '.join(map(str, groups))}, each with its own log "
            "indexes; name a partition, or a time"
        )
    [group] = groups
    return group


async def _states_at_time(
    source: Source, queue: QueueId, routes: Mapping[PartitionNumber, Sequence[Stay]], moment: Micros, told: Told | None
) -> list[PartitionThen]:
    replays = _ReplayCache(source, told)
    groups = [stay.group for route in routes.values() for stay in route]
    async with holding(source, "queue at", groups):
        states = [
            await _state_at_time(replays, queue, number, begun_by(route, moment), moment)
            for number, route in routes.items()
        ]
    for state in states:
        is_absent = state.next_offset is None and not state.transit
        if is_absent:
            _check_absence_is_certain(state.partition, routes[state.partition], moment)
    return states


def _check_absence_is_certain(partition: PartitionNumber, route: Sequence[Stay], moment: Micros) -> None:
    """Raise MomentOutOfRange if the partition may have existed elsewhere at that time."""
    arrived = route[0].arrived
    # A move without a source group came from another cluster.
    if arrived and not arrived.source and moment < arrived.decided_at:
        origin = "from another cluster" if arrived.note == "" else arrived.note
        raise MomentOutOfRange(
            f"{utc(moment)} is before partition {partition} was imported "
            f"({origin}) at {utc(arrived.decided_at)}; for earlier "
            "times, read the data directories of the cluster that had it"
        )
    # The metadata records only a partition's latest moves. If that list is full, the first stay of the
    # route may not be the partition's first.
    left = route[0].left
    moves = {move for stay in route for move in (stay.arrived, stay.left) if move}
    if left and len(moves) >= MOVES_KEPT and moment < left.decided_at:
        raise MomentOutOfRange(
            f"{utc(moment)} is before the last {MOVES_KEPT} moves of partition {partition}; "
            f"its groups are known from {utc(left.decided_at)}"
        )


class _ReplayCache:
    """Caches replays, so that a group is replayed once for all its partitions."""

    def __init__(self, source: Source, told: Told | None) -> None:
        self._source = source
        self._told = told
        self._finished: dict[tuple[GroupId, Micros], Replay[QueueMachine]] = {}

    async def at(self, group: GroupId, moment: Micros) -> Replay[QueueMachine]:
        if (group, moment) not in self._finished:
            self._finished[group, moment] = await replay_to(
                self._source.record(group), QueueMachine(), moment=moment, told=self._told
            )
        return self._finished[group, moment]


async def _state_at_time(
    replays: _ReplayCache, queue: QueueId, partition: PartitionNumber, route: Sequence[Stay], moment: Micros
) -> PartitionThen:
    """The state in the latest stay that had begun by then, or else in the first."""
    # A move is decided before its target activates the partition, so only the target's log can tell
    # whether the stay had begun.
    for stay in reversed(route):
        replay = await replays.at(stay.group, moment)
        if stay.phase(replay.machine, queue, partition) != "before":
            break
    departed_at = _departure_time(replay.machine, stay, queue, partition)
    if departed_at is not None:
        # This group had dropped the fenced state, and the next had not activated it. The state has not
        # changed since the fence, so it is read from just before the departure.
        replay = await replays.at(stay.group, Micros(departed_at - 1))
    return _partition_state(replay, queue, stay.group, partition)


def _departure_time(machine: QueueMachine, stay: Stay, queue: QueueId, partition: PartitionNumber) -> int | None:
    """When the stay's group dropped the partition for another group of this cluster, if it has."""
    # The group's record of a move. It has an `export`, the frozen state, only while the partition is fenced.
    transit = machine.transit(queue, partition)
    if transit is None or stay.left is None or not stay.left.target:
        return None
    has_departed = transit.move == stay.left.move and transit.export is None
    return transit.since if has_departed else None


def _partition_state(
    replay: Replay[QueueMachine], queue: QueueId, group: GroupId, partition: PartitionNumber
) -> PartitionThen:
    machine = replay.machine
    is_moving = machine.transit(queue, partition) is not None
    absent = PartitionThen(
        partition=partition,
        group=group,
        index=replay.index,
        log_time=replay.log_time,
        next_offset=None,
        subscriptions=(),
        standings={},
        transit=AWAY if is_moving else "",
    )
    state = state_of(machine, queue, partition)
    if state is None:
        return absent
    guests = Guests()  # It maps the proxy sessions of moved deliveries to the consumers' own.
    return absent._replace(
        next_offset=state.next_offset,
        subscriptions=describe_partition(state).subscriptions,
        standings={
            name: [guests.standing(machine, standing) for standing in ranges]
            for name, ranges in message_standings(state).items()
        },
        transit=FENCED if is_moving else "",
    )
