"""The clients' record of the primary's queues, and the violations that a run has found.

Clients make one call at a time, so the record is exact between two calls. A queue has one partition, and every
body is unique.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple

from raftq.sim.environment.loop import SimLoop

State = Literal["ready", "delayed", "acked", "discarded"]
UNFINISHED: Final = ("ready", "delayed")


class RecordedMessage(NamedTuple):
    """A message's body, and its state as `message_status` names it."""

    body: bytes
    state: State


@dataclass(frozen=True, slots=True)
class RecordedQueue:
    """One queue between two calls."""

    serial: int
    """Identifies the queue. Unlike its name and its id, it is never used again."""
    group: int
    messages: Mapping[int, RecordedMessage] = field(default_factory=dict)
    """By offset."""
    targets: frozenset[int] = frozenset()
    """The serials of the queues to which a transaction has sent while it acknowledged in this one."""

    @property
    def unfinished(self) -> dict[int, RecordedMessage]:
        return {offset: each for offset, each in self.messages.items() if each.state in UNFINISHED}

    @property
    def unfinished_bodies(self) -> set[bytes]:
        return {each.body for each in self.unfinished.values()}

    def offsets(self, state: State) -> list[int]:
        return [offset for offset, each in self.messages.items() if each.state == state]

    def with_messages(self, added: Mapping[int, RecordedMessage]) -> "RecordedQueue":
        return replace(self, messages={**self.messages, **added})

    def with_state(self, offsets: Collection[int], state: State) -> "RecordedQueue":
        changed = {offset: self.messages[offset]._replace(state=state) for offset in offsets}
        return self.with_messages(changed)


Moment = Mapping[str, RecordedQueue]
"""All queues between two calls, by name. It never changes."""


class ClientRecord:
    """Has the present moment, and tells its listeners of each new one."""

    def __init__(self) -> None:
        self.present: Moment = {}
        self.on_change: list[Callable[[], None]] = []
        self.on_loss: list[Callable[[Moment], None]] = []
        """Each is called with the moment to which the primary is about to go back."""

    def groups(self) -> list[int]:
        return [each.group for each in self.present.values()]

    def update(self, queues: Moment) -> None:
        self._advance({**self.present, **queues})

    def delete(self, name: str) -> None:
        self._advance({other: each for other, each in self.present.items() if other != name})

    def go_back(self, moment: Moment) -> None:
        for listener in self.on_loss:
            listener(moment)
        self._advance(moment)

    def go_back_in_group(self, moment: Moment, group: int) -> None:
        """Take back the messages of one group. The metadata stays, so queues that are newer become empty."""
        earlier = {each.serial: each.messages for each in moment.values()}
        reverted = {
            name: replace(each, messages=earlier.get(each.serial, {}))
            for name, each in self.present.items()
            if each.group == group
        }
        self.go_back({**self.present, **reverted})

    def _advance(self, moment: Moment) -> None:
        self.present = moment
        for listener in self.on_change:
            listener()


class Findings:
    """The first violation of each rule, and how often the run has reached each case.

    A run goes on after a violation, so that a frequent fault does not hide a rare one.
    """

    def __init__(self, loop: SimLoop) -> None:
        self.violations: dict[str, str] = {}
        self.counters: Counter[str] = Counter()
        self._loop = loop

    def note(self, event: str) -> None:
        self._loop.record(event)

    def count(self, case: str) -> None:
        self._loop.record(case)
        self.counters[case] += 1

    def report(self, rule: str, detail: str) -> None:
        text = f"{rule}: {detail}"
        self._loop.record(text)
        self.violations.setdefault(rule, text)
