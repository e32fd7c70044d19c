"""Snapshot fields added after feature level 1.

A row of a snapshot may end with a map of named fields. Empty fields (0, None, an empty list) are left
out, and so is an empty map, so level-1 state keeps its bytes and its digest. To store new state, add
a `SnapshotField` to the table of its owner, and keep that state empty below the level that introduces it.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftq.errors import UnsupportedVersion
from raftq.machine import NO_LEAD, Lead, Passing
from raftq.queue.state.sessions import Guest, Requeueing
from raftq.queue.state.sweeps import SweepProgress
from raftq.queue.state.throttle import Throttle
from raftq.queue.structures.chunks import Steps
from raftq.queue.structures.ranges import RangeSet


class SnapshotField(NamedTuple):
    """`encode(owner)` gives deterministic CBOR-ready values; `restore(owner, value)` reads them."""

    encode: Callable[[Any], Any]
    restore: Callable[[Any, Any], Steps | None]


def attribute(name: str, default: object = 0) -> SnapshotField:
    """An attribute that holds a plain value; stored unless it equals `default`."""

    def encode(owner: Any) -> Any:
        value = getattr(owner, name)
        return None if value == default else value

    return SnapshotField(encode, lambda owner, value: setattr(owner, name, value))


def _ranges(name: str) -> SnapshotField:
    """An attribute that holds a RangeSet; stored unless it is empty."""

    def restore(owner: Any, values: Any) -> Steps:
        setattr(owner, name, ranges := RangeSet())
        yield from ranges.restore(*values)

    return SnapshotField(lambda owner: (found := getattr(owner, name)) and found.chunks(), restore)


def _of(part: str, field: SnapshotField) -> SnapshotField:
    """A field of the owner's attribute `part`."""
    return SnapshotField(
        lambda owner: field.encode(getattr(owner, part)),
        lambda owner, value: field.restore(getattr(owner, part), value),
    )


SHARED: Final[dict[str, SnapshotField]] = {
    "deleted": SnapshotField(
        lambda shared: [[queue, list(counts.items())] for queue, counts in shared.deleted.items()],
        lambda shared, rows: shared.deleted.update({queue: dict(counts) for queue, counts in rows}),
    ),
    "erase_within": attribute("erase_within_us"),
    "has_had_erasure": attribute("has_had_erasure"),
    "lead": SnapshotField(
        lambda shared: None if shared.lead == NO_LEAD else list(shared.lead),
        lambda shared, lead: setattr(shared, "lead", Lead(*lead)),
    ),
    "lease_key": attribute("lease_key", default=b""),
    "level": attribute("level", default=1),
    "passing": SnapshotField(
        lambda shared: shared.passing,
        lambda shared, values: setattr(shared, "passing", Passing(*values)),
    ),
    "unfinished_tick": attribute("unfinished_tick"),
}

EXPORTED_PARTITION: Final[dict[str, SnapshotField]] = {
    "owners": SnapshotField(
        lambda partition: partition.producers.encoded_owners(),
        lambda partition, rows: partition.producers.restore_owners(rows),
    ),
    "evicted": SnapshotField(
        lambda partition: partition.evicted.periods,
        lambda partition, periods: partition.evicted.periods.update(periods),
    ),
    "holds": SnapshotField(
        lambda partition: [[name, *hold] for name, hold in partition.holds.items()],
        lambda partition, rows: partition.holds.update({name: tuple(row) for name, *row in rows}),
    ),
    "arrivals": SnapshotField(
        lambda partition: None if partition.arrivals.is_unused else partition.arrivals.encoded(),
        lambda partition, values: partition.arrivals.restore(*values),
    ),
    "arrival": attribute("arrival"),
    "fair": attribute("is_fair"),
    "is_folded": _of("line", attribute("is_folded")),
    "folded": _of("line", _ranges("folded")),
    "lost": _of("line", _ranges("lost")),
    "is_opted_in": attribute("is_opted_in"),
    "removed": _of("line", _ranges("removed")),
    "removed_bytes": _of("line", attribute("removed_bytes")),
    "deleted_in_use": _of("line", _ranges("deleted_in_use")),
    "examined_to": attribute("examined_to"),
    "last_move": attribute("last_move"),
    "lease_keys": attribute("lease_keys", default=[]),
    "retention": attribute("retention_us"),
    "missing_target": attribute("missing_target", default=""),
    "versions": SnapshotField(
        lambda partition: partition.versions and partition.versions.encoded(),
        lambda partition, stored: partition.versions.restore(stored),
    ),
    "origins": SnapshotField(
        lambda partition: partition.origins.encoded(),
        lambda partition, values: partition.origins.restore(values),
    ),
}

PARTITION: Final = EXPORTED_PARTITION | {
    "passed": _of("line", attribute("passed")),
    "audit_from": _of("line", attribute("audit_from")),
    "is_folding": attribute("is_folding"),
    "fold_from": attribute("fold_from"),
    "refold_from": attribute("refold_from"),
}
"""The added fields refer to one group's log, so they stay there."""

TRANSIT: Final = {
    "passed": attribute("passed"),
    "released": attribute("released"),
    "lost": _ranges("lost"),
    "optional_below": attribute("optional_below"),
}

SUBSCRIPTION: Final[dict[str, SnapshotField]] = {
    "folded": _ranges("folded"),
    "sweep_at": attribute("sweep_at"),
    "throttle": SnapshotField(
        lambda owner: owner.throttle and owner.throttle.encoded(),
        lambda owner, values: setattr(owner, "throttle", Throttle(*values)),
    ),
    "sweeps": SnapshotField(
        lambda owner: [each.encoded() for each in owner.sweeps],
        lambda owner, rows: owner.sweeps.extend(map(SweepProgress.restored, rows)),
    ),
    "lease_requests": SnapshotField(
        lambda owner: [[name, *row] for name, row in owner.lease_requests.items()],
        lambda owner, rows: owner.lease_requests.update({name: tuple(row) for name, *row in rows}),
    ),
}

SESSION: Final[dict[str, SnapshotField]] = {
    "owner": attribute("owner"),
    "guest": SnapshotField(
        lambda session: session.guest,
        lambda session, values: setattr(session, "guest", Guest(*values)),
    ),
    "releasing": SnapshotField(  # The stored name of `Session.requeueing`.
        lambda session: session.requeueing,
        lambda session, values: setattr(session, "requeueing", Requeueing(*values)),
    ),
}


def encode(fields: dict[str, SnapshotField], owner: object) -> list[dict[str, Any]]:
    """The values to append to the owner's row: one map, or none."""
    values = {name: value for name in sorted(fields) if (value := fields[name].encode(owner))}
    return [values] if values else []


def take(row: list[Any]) -> dict[str, Any]:
    """Remove the map from the end of a row, if it has one."""
    return row.pop() if isinstance(row[-1], dict) else {}


def restore(fields: dict[str, SnapshotField], owner: object, values: dict[str, Any]) -> Steps:
    """Raises: UnsupportedVersion."""
    for name, value in values.items():
        if name not in fields:
            raise UnsupportedVersion(f"a snapshot has the unknown field {name!r}; upgrade raftq")
        yield from fields[name].restore(owner, value) or ()
