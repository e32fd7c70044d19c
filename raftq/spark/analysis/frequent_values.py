"""Finds the most frequent errors, the busiest keys and the poison messages of the subscriptions that get details.

`queries` runs `rollups_of` in Spark tasks on rows of the table `waits`, merges the partial aggregates with
`heaviest`, and reads the results with the other functions. The column `number` identifies the subscription.

Failed attempts are grouped by what their errors' texts have in common, with ids and numbers masked. An HTTP status
stays, because 429 and 500 have different causes.
"""

import re
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.limits import SECOND
from raftq.base.worker_errors import WORKER_DIED
from raftq.spark.analysis import aggregates, array_columns, totals
from raftq.spark.analysis.aggregates import Crasher, ErrorGroup, KeyLoad, Stretch
from raftq.spark.analysis.array_columns import integers, with_columns
from raftq.spark.analysis.totals import Rollup, Rollups

MASK: Final = "#"

PATTERNS: Final = (
    # The text of an encrypted error.
    r"(?<=\[encrypted:)[\w=-]+",
    # An email address. The lookbehind keeps a long word from being scanned once for each character.
    r"(?<![\w.+-])[\w.+-]+@[\w-]+\.[\w.-]*\w",
    # A UUID, a hash or a MAC address, parts of which may happen to have no digit.
    r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}",
    r"(?<![A-Za-z0-9])(?:[0-9a-fA-F]{6,}|(?:[0-9a-fA-F]{2}:){5}[0-9a-fA-F]{2})(?![A-Za-z0-9])",
    # Any word with a digit, except the name of an exception such as S3Error.
    r"(?<![A-Za-z0-9])(?![A-Za-z0-9]*(?:Error|Exception))[A-Za-z]*[0-9][A-Za-z0-9]*",
    # A sign, and a run of masks: a decimal, a time, an address, or a list of any length.
    r"(?:(?<![\w#])-)?#(?:[-+.,:/_ #]*#)?",
)
"""Each match becomes `MASK`, pattern by pattern."""

_PHRASES: Final = "|".join(f"{each.value}[ :(,]+{re.escape(each.phrase)}" for each in HTTPStatus)
_STATUS: Final = re.compile(
    # A status follows a word that announces it, or precedes its own phrase.
    r"(?:\bhttp(?:/[\d.]+)?(?:[ _]?(?:error|exception))?|status(?:[ _]?code|error)?|responseerror"
    r"|\b(?:error|response)[ _]?code|<response)[ :='\"(\[]{0,4}(?P<announced>[1-5]\d\d)(?!\w|[.-]\d)"
    rf"|(?<![\w.-])(?=\d)(?=(?-i:{_PHRASES})|[45]\d\d (?:Client|Server) Error)(?P<named>\d\d\d)",
    re.ASCII | re.IGNORECASE,
)

_ERRORS: Final = Rollup(("number", "error"), "error", ("example", "first_at"), ("last_at",))
_KEYS: Final = Rollup(("number", "key"), "key")
_FLIGHT: Final = Rollup(("number",), "number")
_MESSAGE: Final = ("number", "queue", "partition", "offset", "task", "key")
_CRASHERS: Final = Rollup(_MESSAGE, "offset", ("first_at",), ("last_at",))

_LOSSES_MIN: Final = 3
"""Two deploys that kill their workers can catch the same long job."""
_BLAMES_MIN: Final = 2
"""A bystander can be prefetched in every crash, but it is blamed for only one. After that it is handled alone."""
_CRASHERS_MAX: Final = 100
"""A month can have several incidents, each with a few such messages."""


def error_group(error: str) -> str:
    """The group of an error: "HTTP 429 for order 17 after 2.5s" is in "HTTP 429 for order # after #"."""
    pieces = []
    done = 0
    for match in _STATUS.finditer(error):
        status = match["announced"] or match["named"]
        pieces += [_masked(error[done : match.end() - len(status)]), status]
        done = match.end()
    return "".join([*pieces, _masked(error[done:])])


def _masked(text: str) -> str:
    for pattern in PATTERNS:
        text = re.sub(pattern, MASK, text, flags=re.ASCII)
    return text


def rollups_of(waits: pa.Table) -> Rollups:
    is_counted = pc.and_not(waits["is_attempt"], waits["is_earlier"])
    failures = waits.filter(pc.and_(is_counted, waits["is_failed"]))
    texts, groups = errors_in(failures)
    attempts = with_columns(
        waits.select(["number", "key", "flight"]), attempts=is_counted, failed=waits["is_failed"]
    ).filter(is_counted)
    # A job's own `delivery_limit` is applied by a worker, in one more delivery after the last crash.
    is_given_up = array_columns.is_among(waits["error"], [WORKER_DIED])
    return {
        _ERRORS: with_columns(
            failures.select(["number", "flight"]),
            error=groups,
            example=texts,
            attempts=failures["is_failed"],
            dead=failures["is_dead"],
            first_at=failures["ended"],
            last_at=failures["ended"],
        ),
        _KEYS: attempts.filter(attempts["key"].is_valid()),
        _FLIGHT: attempts.select(["number", "flight"]),
        _CRASHERS: _crashers(waits.filter(pc.or_(waits["is_lost"], is_given_up))),
    }


def errors_in(failures: pa.Table) -> tuple[pa.ChunkedArray, pa.Array]:
    """The error of each failed attempt, and its group."""
    stand_ins = pc.if_else(failures["is_timed_out"], "(visibility timeout)", "(no reason given)")
    texts = pc.coalesce(failures["error"], stand_ins)
    groups = pa.array(map(error_group, texts.unique().to_pylist()), pa.string())
    return texts, groups.take(array_columns.codes(texts))


def _crashers(losses: pa.Table) -> pa.Table:
    rows = with_columns(
        losses.select(_MESSAGE),
        lost=losses["is_lost"],
        blamed=losses["is_failed"],
        dead=losses["is_dead"],
        first_at=losses["ended"],
        last_at=losses["ended"],
    )
    messages = _CRASHERS.merged(rows)
    lost = integers(messages["lost"])
    is_repeated = (lost >= _LOSSES_MIN) & (integers(messages["blamed"]) >= _BLAMES_MIN)
    # A low `delivery_limit` ends a message before a third crash.
    is_fatal = (lost > 1) & (integers(messages["dead"]) > 0)
    return messages.filter(is_repeated | is_fatal)


def heaviest(shares: Iterable[Rollups]) -> Rollups:
    """Merge partial aggregates, and keep each subscription's top errors, keys and poison messages.

    `shares` must be all the partial aggregates that have these errors and keys.
    """
    sums = totals.added(shares)
    by_attempts = ("attempts", "descending")
    errors = sums[_ERRORS].sort_by([by_attempts, ("error", "ascending")])
    keys = sums[_KEYS].sort_by([("flight", "descending"), by_attempts, ("key", "ascending")])
    by_place = [(name, "ascending") for name in ("queue", "partition", "offset")]
    crashers = sums[_CRASHERS].sort_by([("lost", "descending"), *by_place])
    return {
        _CRASHERS: array_columns.first_of_each(crashers, "number", _CRASHERS_MAX),
        _ERRORS: array_columns.first_of_each(errors, "number", aggregates.ERRORS_MAX),
        _KEYS: array_columns.first_of_each(keys, "number", aggregates.KEYS_MAX),
        _FLIGHT: sums[_FLIGHT],
    }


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


def crashers_of(loads: Rollups, number: int) -> list[Crasher]:
    return [
        Crasher(
            partition=row["partition"],
            offset=row["offset"],
            task=row["task"],
            key=row["key"],
            lost=row["lost"],
            extent=Stretch(row["first_at"] / SECOND, row["last_at"] / SECOND),
            is_dead=row["dead"] > 0,
        )
        for row in loads[_CRASHERS].to_pylist()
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
