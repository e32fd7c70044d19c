"""Chooses which queues of the primary cluster `raftq mirror --standby` copies: those that match its patterns,
and their dead-letter queues.
"""

from dataclasses import dataclass, field
from typing import Final

from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument

_FORWARDING: Final = "dead_letter_queue"


@dataclass(frozen=True)
class QueueSelection:
    """The queues that match comma-separated `patterns`. A single one can get the name `target_queue`."""

    patterns: str
    target_queue: str | None = None
    _dead_letter_queues: set[str] = field(default_factory=set, init=False)

    def __post_init__(self) -> None:
        if self.target_queue and ops.plain_names(self.patterns) != [self.patterns]:
            raise InvalidArgument("a target queue needs the name of one queue, not a pattern")

    def target_name(self, name: str) -> str:
        return self.target_queue if self.target_queue and name == self.patterns else name

    def names_target(self, name: str) -> bool:
        """Whether a queue of the standby has a name that the patterns stand for."""
        if name in self._dead_letter_queues:
            return True
        return name == self.target_queue if self.target_queue else ops.matches(self.patterns, name)

    def add_dead_letter_queues(self, rows: list[ops.StandbyStatus]) -> None:
        """Keep following the dead-letter queues of these standbys, even if the primary no longer uses them.

        They have the last messages of a queue that was deleted, or that forwards elsewhere now.
        """
        targets = {row["name"]: dict(row["queue"]["config"]).get(_FORWARDING) for row in rows}
        pending = list(filter(self.names_target, targets))
        while pending:
            if (name := targets.pop(pending.pop(), None)) and name != self.target_queue:
                self._dead_letter_queues.add(str(name))
                pending.append(str(name))

    def of(self, catalog: ops.Catalog) -> list[ops.CatalogQueue]:
        """Return the catalog's selected queues and their dead-letter queues.

        They are sorted by id, so that a queue follows the one it is colocated with.
        """
        left_out = {*SYSTEM_QUEUES, *catalog["incomplete"]}
        rest = {each["name"]: each for each in catalog["queues"] if each["name"] not in left_out}
        chosen, pending = [], [name for name in rest if ops.matches(self.patterns, name)]
        pending += self._dead_letter_queues
        while pending:
            if queue := rest.pop(pending.pop(), None):
                chosen.append(queue)
                pending.append(queue["config"].get(_FORWARDING, ""))
        return sorted(chosen, key=lambda each: each["id"])
