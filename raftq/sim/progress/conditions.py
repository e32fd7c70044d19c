"""Describes the slow links, disks and CPUs of a run in the simulator's progress mode.

From these conditions it computes the time that a call needs, and the time that it may take.
"""

import math
from dataclasses import dataclass, fields, replace
from typing import Any, Final, NamedTuple, Self

from raftq.base.limits import KIB, MAX_MESSAGE_BYTES, MIB
from raftq.base.text.parsing import parse_choice, parse_duration, parse_size
from raftq.errors import InvalidArgument
from raftq.sim.environment.entropy import generator

MULTIPLE: Final = 4
SLACK_SECONDS: Final = 2.0
"""A call may take `MULTIPLE` times what it needs, plus this."""

FAST_MBIT: Final = 8_000.0
FAST_SECONDS: Final = 0.005
"""What a round trip or a sync may take when nothing is slow."""

SOCKET_BUFFER_BYTES_MAX: Final = 4 * MIB
"""Linux grows a socket's send buffer up to this."""

BODY_BYTES_MIN: Final = 64
TRANSFER_SECONDS: Final = (2, 5, 10, 20, 45)
"""The link time of a drawn backlog or large message. Longer ones cost more real time."""

FAILOVERS: Final = ("kill", "freeze", "cut", "stall")
ENDINGS: Final = ("none", "kill", *(f"recover-{failover}" for failover in FAILOVERS))


class Cost(NamedTuple):
    """The work that a call cannot avoid."""

    trips: int = 1
    """Round trips between the client and a node."""
    commits: int = 1
    """Log entries that are committed one after the other."""
    client_bytes: int = 0
    """Bytes that cross the client's link."""
    node_bytes: int = 0
    """Bytes that cross a link between nodes before the call can end."""

    def plus(self, other: "Cost") -> "Cost":
        return Cost(*(mine + others for mine, others in zip(self, other, strict=True)))


ELECTION: Final = Cost(trips=2, commits=5)
"""Two commits' time to miss the leader, a pre-vote, a vote and the first entry; then a redirect."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """What is slow in a run. Times are in seconds, and the defaults are fast.

    Raises: InvalidArgument if a value is out of range.
    """

    nodes: int = 3
    groups: int = 2
    round_trip: float = 0.0
    """Between nodes."""
    client_round_trip: float = 0.0
    mbit: float = FAST_MBIT
    """Megabits per second from each node to each other one."""
    client_mbit: float = FAST_MBIT
    """The same, in each direction, from a client to all nodes together."""
    socket_buffer: int = 256 * KIB
    """The least size of a send buffer. It grows to twice the bandwidth-delay product."""
    sync: float = 0.0
    slow_disks: int = 0
    """How many nodes have syncs that slow, from n1 on; 0 means all."""
    cpu: float = 1.0
    """The share of each `cpu_period` in which a starved node runs."""
    cpu_period: float = 0.1
    starved: int = 0
    """How many nodes are starved, from n1 on; 0 means all."""
    message: int = 1_000
    """Bytes in the largest message."""
    backlog: int = 40_000
    """Bytes that are sent in one call, and then consumed."""
    onset: float = 0.0
    """How long everything is fast at first; with 0 the nodes start under the conditions."""
    ending: str = "none"
    """`kill` kills a leader while it is slow. `recover-...` ends the slowness, then fails one."""

    def __post_init__(self) -> None:
        ranges = {
            "nodes": (1 if self.ending == "none" else 3, 9),
            "groups": (1, 16),
            "round_trip": (0, 10),
            "client_round_trip": (0, 10),
            "mbit": (0.1, FAST_MBIT),
            "client_mbit": (0.1, FAST_MBIT),
            "socket_buffer": (16 * KIB, SOCKET_BUFFER_BYTES_MAX),
            "sync": (0, 30),
            "slow_disks": (0, self.nodes),
            "cpu": (0.01, 1),
            "cpu_period": (0.01, 10),
            "starved": (0, self.nodes),
            "message": (BODY_BYTES_MIN, MAX_MESSAGE_BYTES),
            "backlog": (BODY_BYTES_MIN, 256 * MIB),
            "onset": (0, 3_600),
        }
        for name, (low, high) in ranges.items():
            if not low <= getattr(self, name) <= high:
                raise InvalidArgument(f"{name} must be {low} to {high}, not {getattr(self, name)}")
        if self.ending not in ENDINGS:
            raise InvalidArgument(f"ending must be one of {', '.join(ENDINGS)}")

    def __str__(self) -> str:
        """The values that differ from the defaults, as `parse` reads them."""
        changed = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return " ".join(f"{name}={getattr(self, name)}" for name in changed or ["nodes"])

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read text like "sync=500ms client_mbit=4 message=400KB". Raises: InvalidArgument."""
        defaults = {each.name: each.default for each in fields(cls)}
        values: dict[str, Any] = {}
        for item in text.replace(",", " ").split():
            name, _, value = item.partition("=")
            name = parse_choice(name, defaults, "a condition")
            if name in {"socket_buffer", "message", "backlog"}:
                values[name] = parse_size(value, name)
            elif name in {"round_trip", "client_round_trip", "sync", "cpu_period", "onset"}:
                values[name] = parse_duration(value, name)
            else:
                kind: Any = type(defaults[name])
                try:
                    values[name] = kind(value)
                except ValueError:
                    raise InvalidArgument(f"write {name}=NUMBER, not {item!r}") from None
        return cls(**values)

    def fast(self) -> "Conditions":
        """The same cluster and messages, with nothing slow."""
        return Conditions(self.nodes, self.groups, message=self.message, backlog=self.backlog)

    @property
    def gap(self) -> float:
        """The pause between two bursts of a starved node."""
        return self.cpu_period * (1 - self.cpu)

    def buffer_bytes(self, mbit: float, round_trip: float) -> int:
        """The size of a send buffer on such a link."""
        wanted = round(2 * bytes_per_second(mbit) * (round_trip + 2 * self.gap + FAST_SECONDS))
        return min(max(self.socket_buffer, wanted), SOCKET_BUFFER_BYTES_MAX)

    def need(self, cost: Cost) -> float:
        """The seconds that the work takes if it always meets the slowest node and no retry."""
        hop = self.round_trip + 2 * self.gap + FAST_SECONDS
        trip = self.client_round_trip + self.gap + FAST_SECONDS
        commit = hop + self.sync + self.gap + FAST_SECONDS
        return (
            cost.trips * (trip + hop)  # The node may have to forward the request.
            + cost.commits * commit
            + cost.client_bytes / _throughput(self.client_mbit, trip)
            + cost.node_bytes / _throughput(self.mbit, hop)
        )

    def bound(self, cost: Cost) -> float:
        """The seconds that the work may take."""
        return MULTIPLE * self.need(cost) + SLACK_SECONDS


def bytes_per_second(mbit: float) -> int:
    return round(mbit * 125_000)


def _throughput(mbit: float, round_trip: float) -> float:
    return min(bytes_per_second(mbit), SOCKET_BUFFER_BYTES_MAX / round_trip)


def draw_conditions(seed: int) -> Conditions:
    """Draw one kind of slowness in half of the runs, and several in the others."""
    choose = generator(seed, "conditions")
    nodes = choose.choice((3, 3, 3, 3, 5))

    def between(low: float, high: float) -> float:
        """Log-uniform, but each limit is drawn one time in six."""
        drawn = math.exp(choose.uniform(math.log(low), math.log(high)))
        return choose.choice((low, high, *[round(drawn, 2)] * 4))

    def some() -> int:
        return choose.choice((0, choose.randint(1, nodes - 1)))

    kinds: list[dict[str, Any]] = [
        {"round_trip": between(0.1, 1.0)},
        {"client_round_trip": between(0.1, 1.0)},
        {"mbit": between(1.0, 100.0)},
        {"client_mbit": between(1.0, 100.0)},
        {"sync": between(0.1, 2.0), "slow_disks": some()},
        {"cpu": between(0.1, 0.5), "cpu_period": between(0.1, 1.0), "starved": some()},
    ]
    slow = choose.sample(kinds, choose.choice((1, 1, 1, 1, 2, 2, 3, len(kinds))))
    conditions = Conditions(
        nodes=nodes,
        groups=choose.choice((1, 1, 2, 3)),
        socket_buffer=choose.choice((256 * KIB, 256 * KIB, 1 * MIB, SOCKET_BUFFER_BYTES_MAX)),
        onset=choose.choice((0.0, 3.0, 12.0)),
        ending=choose.choice(("none", "none", "kill", f"recover-{choose.choice(FAILOVERS)}")),
        **{name: value for kind in slow for name, value in kind.items()},
    )
    rate = bytes_per_second(min(conditions.mbit, conditions.client_mbit))
    message = min(rate * choose.choice(TRANSFER_SECONDS), choose.choice((1, 1, 4, 16)) * MIB)
    return replace(
        conditions,
        message=choose.choice((1_000, MAX_MESSAGE_BYTES, *[message] * 10)),
        backlog=min(rate * choose.choice(TRANSFER_SECONDS), choose.choice((1, 8)) * MIB),
    )
