"""The replicated state of the status table: each node's facts and their ages.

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
from raftq.broker.presence.facts import Facts, is_fact
from raftq.errors import ProtocolError

FACTS_MAX: Final = 1_000
"""Per node. A fact takes at most a few hundred bytes."""

KEPT_US: Final = 60 * SECOND
"""A fact expires unless it is refreshed within this time."""

_TIMESTAMP_MAX: Final = 1 << 62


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
