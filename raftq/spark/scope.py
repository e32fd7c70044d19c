"""Defines what an audit covers, by `--queue`, `--since` and `--until`. Its verdict speaks only of that."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

from raftq.base.ids import METADATA_GROUP
from raftq.past.catalog import Catalog
from raftq.past.record import utc
from raftq.spark.time_span import ALL_TIME, TimeSpan


class Scope(NamedTuple):
    """Some queues and the Raft groups that hold them, in a span of log time. None stands for all."""

    queues: Mapping[int, str] | None = None
    """Their names, by id."""
    groups: frozenset[int] | None = None
    span: TimeSpan = ALL_TIME

    @classmethod
    def of(cls, names: Sequence[str], catalog: Catalog, span: TimeSpan) -> Self:
        """The scope of some names or ids. A name stands for every queue that has had it. Raises: QueueNotFound."""
        if not names:
            return cls(span=span)
        queues: dict[int, str] = {}
        for name in names:
            namesakes = [queue for queue, known in catalog.names.items() if known == name]
            queues |= dict.fromkeys(namesakes or [catalog.queue_id(name)], name)
        if not queues.keys() <= catalog.queues.keys():  # Nothing says which groups have held such an id.
            return cls(queues, groups=None, span=span)
        # The target of a cancelled move has had a part in it, too.
        targets = {move.target for queue in queues for move in catalog.moves.get(queue, ())}
        return cls(queues, frozenset(targets.union(*map(catalog.groups_of, queues)) - {METADATA_GROUP}), span)

    def has_queue(self, queue: int | None) -> bool:
        """None stands for what concerns all queues of a group."""
        return self.queues is None or queue is None or queue in self.queues

    def has_group(self, group: int) -> bool:
        return self.groups is None or group in self.groups

    @property
    def names(self) -> list[str]:
        return list(dict.fromkeys((self.queues or {}).values()))

    def queues_text(self) -> str:
        """Words to append to a claim, such as " for queue orders"."""
        return f" for queue{'s' * (len(self.names) > 1)} {', '.join(self.names)}" if self.names else ""

    def __str__(self) -> str:
        bounds = (f" {word} {utc(at)}" for word, at in self.span._asdict().items() if at is not None)
        return self.queues_text() + "".join(bounds)

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "queues": None if self.queues is None else self.names,
            "groups": None if self.groups is None else sorted(self.groups),
            **{word: None if at is None else utc(at) for word, at in self.span._asdict().items()},
        }


EVERYTHING_HELD: Final = Scope()
