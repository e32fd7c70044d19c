"""The errors and keys that weigh most in some subscriptions, which the column `number` of `waits` names."""

from collections.abc import Iterable
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.limits import SECOND
from raftq.spark.analysis import aggregates, columns, rollups
from raftq.spark.analysis.aggregates import ErrorGroup, KeyLoad
from raftq.spark.analysis.columns import integers, with_columns
from raftq.spark.analysis.error_groups import error_group
from raftq.spark.analysis.rollups import Rollup, Rollups

_ERRORS: Final = Rollup(("number", "error"), "error", ("example", "first_at"), ("last_at",))
_KEYS: Final = Rollup(("number", "key"), "key")
_FLIGHT: Final = Rollup(("number",), "number")


def rollups_of(waits: pa.Table) -> Rollups:
    is_counted = pc.and_not(waits["is_attempt"], waits["is_earlier"])
    failures = waits.filter(pc.and_(is_counted, waits["is_failed"]))
    is_expired = pc.equal(failures["outcome"], "expired")
    stand_ins = pc.if_else(is_expired, "(visibility timeout)", "(no reason given)")
    texts = pc.coalesce(failures["error"], stand_ins)
    groups = pa.array(map(error_group, texts.unique().to_pylist()), pa.string())
    attempts = with_columns(
        waits.select(["number", "key", "flight"]), attempts=is_counted, failed=waits["is_failed"]
    ).filter(is_counted)
    return {
        _ERRORS: with_columns(
            failures.select(["number", "flight"]),
            error=groups.take(columns.codes(texts)),
            example=texts,
            attempts=failures["is_failed"],
            dead=failures["is_dead"],
            first_at=failures["ended"],
            last_at=failures["ended"],
        ),
        _KEYS: attempts.filter(attempts["key"].is_valid()),
        _FLIGHT: attempts.select(["number", "flight"]),
    }


def heaviest(shares: Iterable[Rollups]) -> Rollups:
    """The first errors and keys of each subscription. No other shares may have the same errors or keys."""
    sums = rollups.added(shares)
    by_attempts = ("attempts", "descending")
    errors = sums[_ERRORS].sort_by([by_attempts, ("error", "ascending")])
    keys = sums[_KEYS].sort_by([("flight", "descending"), by_attempts, ("key", "ascending")])
    return {
        _ERRORS: _first_of_each(errors, aggregates.ERRORS_MAX),
        _KEYS: _first_of_each(keys, aggregates.KEYS_MAX),
        _FLIGHT: sums[_FLIGHT],
    }


def _first_of_each(rows: pa.Table, limit: int) -> pa.Table:
    numbers = integers(rows["number"])
    order = np.argsort(numbers, kind="stable")
    places = np.arange(len(rows)) - columns.latest(columns.run_starts(numbers[order]))
    return rows.take(order[places < limit])


def errors_of(loads: Rollups, number: int) -> list[ErrorGroup]:
    return [
        ErrorGroup(
            error=row["error"],
            example=row["example"],
            attempts=row["attempts"],
            dead=row["dead"],
            in_flight_seconds=row["flight"] / SECOND,
            first_at=row["first_at"] / SECOND,
            last_at=row["last_at"] / SECOND,
        )
        for row in loads[_ERRORS].to_pylist()
        if row["number"] == number
    ]


def keys_of(loads: Rollups, number: int) -> list[KeyLoad]:
    total = sum(row["flight"] for row in loads[_FLIGHT].to_pylist() if row["number"] == number)
    return [
        KeyLoad(
            key=row["key"],
            attempts=row["attempts"],
            failed=row["failed"],
            in_flight_seconds=row["flight"] / SECOND,
            share=row["flight"] / total if total else 0.0,
        )
        for row in loads[_KEYS].to_pylist()
        if row["number"] == number
    ]
