"""The replicated state of the node status table: each node's facts and their ages.

The table is advisory, and is replicated in memory. A fact is a key and a plain value:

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

A command sets or removes facts of one node. The leader stamps it with the table's own clock: the latest
timestamp applied, plus the local monotonic time since. Ages thus agree on all nodes without
synchronized clocks, and an isolated node sees every fact grow old.

Rules

1. Duplicate or reordered commands do no lasting harm, because facts are refreshed or else expire.
   A snapshot is therefore just a list of commands.
2. `apply` ignores malformed input and never raises, because every node applies the same command.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.base.wire import cbor
from raftq.errors import ProtocolError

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

FACTS_MAX: Final = 1_000
"""Per node. A fact takes at most a few hundred bytes."""

KEPT_US: Final = 60 * SECOND
"""A fact expires unless it is refreshed within this time."""

_TIMESTAMP_MAX: Final = 1 << 62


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


def fact_key(kind: str, *names: object) -> str:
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
    value = facts.get(fact_key(CONSUMERS, group, queue, subscription))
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


class StatusTableRow(NamedTuple):
    """One node's facts."""

    age_us: int | None
    """Since its last report; None if it has never reported."""
    facts: Facts


class _NodeEntry:
    """What the table stores about one node."""

    __slots__ = ("facts", "reported_at")

    def __init__(self) -> None:
        self.reported_at: int | None = None
        self.facts: dict[str, tuple[int, Any]] = {}
        """The timestamp of each fact's last report, and its value."""

    def forget_before(self, timestamp: int) -> None:
        self.facts = {name: fact for name, fact in self.facts.items() if fact[0] >= timestamp}


class StatusTable:
    """The replicated state. Only `members` can have a row."""

    def __init__(self, members: Sequence[str], monotonic: Callable[[], int]) -> None:
        self.applied = 0
        """The number of commands applied here, for detecting a stall."""
        self._monotonic = monotonic
        self._timestamp = 0
        self._applied_at = monotonic()
        self._nodes = {name: _NodeEntry() for name in members}

    def clock(self) -> int:
        """The table's clock, in microseconds since the table started."""
        return self._timestamp + self._monotonic() - self._applied_at

    def row(self, name: str) -> StatusTableRow:
        node, now = self._nodes.get(name), self.clock()
        if node is None or node.reported_at is None:
            return StatusTableRow(None, {})
        facts = {name: value for name, (at, value) in node.facts.items() if now - at <= KEPT_US}
        return StatusTableRow(max(now - node.reported_at, 0), facts)

    def older_than(self, name: str, micros: int) -> list[str]:
        """The keys of a node's facts that were last reported at least `micros` ago."""
        timestamp = self.clock() - micros
        return [key for key, (at, _) in self._nodes[name].facts.items() if at <= timestamp]

    # --- Commands -----------------------------------------------------------------------------

    def command(self, node: str, facts: Mapping[str, Any]) -> bytes:
        """Encode a command that sets these facts of a node. A value of None removes the fact."""
        return _command(node, self.clock(), facts)

    def apply(self, command: bytes) -> None:
        try:
            wanted = cbor.decode(command)
        except ProtocolError:
            return
        name, timestamp, facts = (wanted.get(field) for field in ("node", "at", "facts"))
        node = self._nodes.get(name) if type(name) is str else None
        if node is None or type(timestamp) is not int or type(facts) is not dict:
            return
        if not 0 <= timestamp <= _TIMESTAMP_MAX:
            return
        self.applied += 1
        self._timestamp, self._applied_at = max(self.clock(), timestamp), self._monotonic()
        node.reported_at = max(node.reported_at or 0, timestamp)
        node.forget_before(self._timestamp - KEPT_US)
        for key, value in facts.items():
            if value is None:
                node.facts.pop(key, None)
            elif is_fact(key, value) and (key in node.facts or len(node.facts) < FACTS_MAX):
                node.facts[key] = (timestamp, value)

    def snapshot(self) -> Iterator[bytes]:
        """The commands that rebuild this table."""
        for name, node in self._nodes.items():
            by_timestamp: dict[int, dict[str, Any]] = {}
            if node.reported_at is not None:
                by_timestamp[node.reported_at] = {}
            for key, (at, value) in node.facts.items():
                by_timestamp.setdefault(at, {})[key] = value
            for timestamp in sorted(by_timestamp):
                yield _command(name, timestamp, by_timestamp[timestamp])


def _command(node: str, timestamp: int, facts: Mapping[str, Any]) -> bytes:
    return cbor.encode({"node": node, "at": timestamp, "facts": dict(facts)})
