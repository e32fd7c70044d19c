"""Snapshot fields added after feature level 1.

A row of a snapshot may end with a map of named fields. Empty fields (0, None, an empty list) are left
out, and so is an empty map, so level-1 state keeps its bytes and its digest. To store new state, add
a `Field` to the table of its owner, and keep that state empty below the level that introduces it.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftq.errors import UnsupportedVersion
from raftq.machine import NO_LEAD, Lead


class Field(NamedTuple):
    """`encode(owner)` gives deterministic CBOR-ready values; `restore(owner, value)` reads them."""

    encode: Callable[[Any], Any]
    restore: Callable[[Any, Any], None]


def attribute(name: str, default: object = 0) -> Field:
    """An attribute that holds a plain value; stored unless it equals `default`."""

    def encode(owner: Any) -> Any:
        value = getattr(owner, name)
        return None if value == default else value

    return Field(encode, lambda owner, value: setattr(owner, name, value))


def _restore_owners(partition: Any, owners: list[list[int]]) -> None:
    for producer, owner in owners:
        partition.producers[producer].owner = owner


SHARED: Final[dict[str, Field]] = {
    "deleted": Field(
        lambda shared: [[queue, list(counts.items())] for queue, counts in shared.deleted.items()],
        lambda shared, rows: shared.deleted.update({queue: dict(counts) for queue, counts in rows}),
    ),
    "lead": Field(
        lambda shared: None if shared.lead == NO_LEAD else list(shared.lead),
        lambda shared, lead: setattr(shared, "lead", Lead(*lead)),
    ),
    "lease_key": attribute("lease_key", default=b""),
    "level": attribute("level", default=1),
}

PARTITION: Final[dict[str, Field]] = {
    "owners": Field(
        lambda partition: [
            [key, each.owner] for key, each in partition.producers.items() if each.owner
        ],
        _restore_owners,
    ),
    "evicted": Field(
        lambda partition: partition.evicted.periods,
        lambda partition, periods: partition.evicted.periods.update(periods),
    ),
    "holds": Field(
        lambda partition: [[name, *hold] for name, hold in partition.holds.items()],
        lambda partition, rows: partition.holds.update({name: tuple(row) for name, *row in rows}),
    ),
    "origins": Field(
        lambda partition: partition.origins.encoded(),
        lambda partition, values: partition.origins.restore(values),
    ),
}

SUBSCRIPTION: Final[dict[str, Field]] = {
    "lease_requests": Field(
        lambda owner: [[name, *row] for name, row in owner.lease_requests.items()],
        lambda owner, rows: owner.lease_requests.update({name: tuple(row) for name, *row in rows}),
    ),
}

SESSION: Final[dict[str, Field]] = {
    "owner": attribute("owner"),
}


def encode(fields: dict[str, Field], owner: object) -> list[dict[str, Any]]:
    """What to append to the owner's row: one map, or nothing."""
    values = {name: value for name in sorted(fields) if (value := fields[name].encode(owner))}
    return [values] if values else []


def take(row: list[Any]) -> dict[str, Any]:
    """Remove the map from the end of a row, if it has one."""
    return row.pop() if isinstance(row[-1], dict) else {}


def restore(fields: dict[str, Field], owner: object, values: dict[str, Any]) -> None:
    """Raises: UnsupportedVersion."""
    for name, value in values.items():
        if name not in fields:
            raise UnsupportedVersion(f"a snapshot has the unknown field {name!r}; upgrade raftq")
        fields[name].restore(owner, value)
