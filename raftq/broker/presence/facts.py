"""Defines and validates the facts that a node may report in the status table.

That table is advisory, and is replicated in memory (see `raftq.broker.presence`). A fact is a key and a plain value:

    load                                 NodeLoadFact
    trouble/GROUP                        text: what is wrong with the node's replica
    trouble/slow/KIND[/PEER]             text: its disk, process or link to a peer is slow
    trouble/cut/PEER                     text: the node through which it reaches that peer
    trouble/space                        text: what waits for disk space there
    rates/QUEUE/PARTITION                PartitionRates of a partition that it leads
    demand/QUEUE                         number: bytes a second that it takes in for an elastic
                                         queue (one that opens partitions as load grows)
    backlog/QUEUE                        number: unacknowledged bytes in the partitions that it
                                         leads, if the queue has a partition_size
    consumers/GROUP/QUEUE/SUBSCRIPTION   Consumers connected to this node

Only a fact's form is validated, when it enters the table. Readers must tolerate false values.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

TEXT_MAX: Final = 200
EXAMPLES_MAX: Final = 4
KEY_MAX: Final = 160
NUMBER_MAX: Final = 1 << 56
"""As microseconds since 1970, this is still a valid `datetime`."""

LOAD: Final = "load"
TROUBLE: Final = "trouble"
SLOW: Final = f"{TROUBLE}/slow"
CUT: Final = f"{TROUBLE}/cut"
SPACE: Final = f"{TROUBLE}/space"
RATES: Final = "rates"
DEMAND: Final = "demand"
BACKLOG: Final = "backlog"
CONSUMERS: Final = "consumers"

Facts = Mapping[str, Any]


class NodeLoadFact(NamedTuple):
    """A node as a whole; rates are messages a second."""

    connections: int
    consumers: int
    """Connections that have sent a receive request, now or earlier."""
    leads: int
    """Groups that it leads."""
    free_bytes: int
    is_full: int
    """1 while its disk has no space for new messages."""
    late_us: int
    """The event loop's worst lag in the last second."""
    published: float
    delivered: float
    settled: float


class PartitionRates(NamedTuple):
    """Messages a second of one partition, all subscriptions together."""

    published: float
    delivered: float
    settled: float


class Consumer(NamedTuple):
    """A connection that has sent a receive request."""

    address: str
    """Its host and process, if it has reported them."""
    session: int
    asked_at: int
    """The time of its last receive request, in microseconds of its node's wall clock; 0 while that waits."""


class Consumers(NamedTuple):
    """The consumers of one subscription, in one group, connected to one node."""

    connected: int
    waiting: int
    """Those with a receive request outstanding."""
    idle: tuple[Consumer, ...]
    """A sample of those that are not waiting. It is filled up with waiting ones whose leader is another
    node, because that leader cannot name them.
    """


def key(kind: str, *names: object) -> str:
    return "/".join((kind, *map(str, names)))


def is_fact(name: str, value: Any) -> bool:
    """Whether the key and value form a well-formed fact."""
    kind = name.partition("/")[0]
    if len(name) > KEY_MAX:
        return False
    if kind == TROUBLE:
        return type(value) is str and len(value) <= TEXT_MAX
    if kind in {DEMAND, BACKLOG}:
        return _are_numbers([value])
    if kind == CONSUMERS:
        return (
            type(value) is list
            and len(value) == len(Consumers._fields)
            and _are_numbers(value[:2])
            and type(value[2]) is list
            and len(value[2]) <= EXAMPLES_MAX
            and all(map(_is_consumer, value[2]))
        )
    length = {LOAD: len(NodeLoadFact._fields), RATES: len(PartitionRates._fields)}.get(kind)
    return type(value) is list and len(value) == length and _are_numbers(value)


def _are_numbers(values: list[Any]) -> bool:
    return all(type(value) in {int, float} and 0 <= value < NUMBER_MAX for value in values)


def _is_consumer(value: Any) -> bool:
    return (
        type(value) is list
        and [type(each) for each in value] == [str, int, int]
        and len(value[0]) <= TEXT_MAX
        and _are_numbers(value[1:])
    )


def load_of(facts: Facts) -> NodeLoadFact | None:
    value = facts.get(LOAD)
    return None if value is None else NodeLoadFact(*value)


def consumers_of(facts: Facts, group: int, queue: int, subscription: str) -> Consumers:
    value = facts.get(key(CONSUMERS, group, queue, subscription))
    if value is None:
        return Consumers(0, 0, ())
    return Consumers(value[0], value[1], tuple(Consumer(*each) for each in value[2]))


def rates_in(facts: Facts) -> Iterator[tuple[int, int, PartitionRates]]:
    """The queue, partition and rates of every partition in the facts."""
    for name, value in facts.items():
        kind, *numbers = name.split("/")
        if kind == RATES and len(numbers) == 2 and all(map(str.isdecimal, numbers)):
            yield int(numbers[0]), int(numbers[1]), PartitionRates(*value)


def slow_in(facts: Facts) -> Iterator[tuple[str, str | None, str]]:
    """The kind, peer and text of everything that the node finds slow."""
    for name, text in facts.items():
        if name.startswith(f"{SLOW}/"):
            kind, _, peer = name.removeprefix(f"{SLOW}/").partition("/")
            yield kind, peer or None, text


def cuts_in(facts: Facts) -> Iterator[tuple[str, str]]:
    """Each peer that the node reaches only through another node, and that node."""
    for name, via in facts.items():
        if name.startswith(f"{CUT}/"):
            yield name.removeprefix(f"{CUT}/"), via


def rounded(value: float) -> float:
    """Round to two significant digits, so that small changes cause no report."""
    return float(f"{value:.1e}")
