"""Turns the arguments of an analysis into options of the Spark data source "raftq", which name what is read."""

import json
import os
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from raftq.errors import InvalidArgument
from raftq.spark.source_options import DataSourceOptions
from raftq.spark.time_span import TimeSpan

Source = str | Path | Iterable[str | Path]
"""A log archive, data directories, or the URL of a cluster."""

GAP_ADVICE: Final = "allow gaps to read what is left, or choose another source or span"
SOURCE_CHANGED: Final = "an executor was lost, and what it had read has changed since; try again"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_FIXED_OPTIONS: Final = (
    *("path", "paths", "servers", "table", "queue", "onError"),
    *("ranges", "replicas", "copies", "payload"),
)
"""The options that the arguments set, and those that would change what a row stands for."""


def reader_options(source: Source, queues: str | Iterable[str] | None, options: Mapping[str, object]) -> dict[str, str]:
    """The options of the data source for the arguments of `read_history`. Raises: InvalidArgument."""
    result = {name: _text(value) for name, value in options.items() if value is not None}
    given = DataSourceOptions(result)
    for name in _FIXED_OPTIONS:
        if given.text(name) is not None:
            raise InvalidArgument(
                f"the option {name} does not apply here; use the arguments source, queues and allow_gaps"
            )
    places = [source] if isinstance(source, (str, os.PathLike)) else list(source)
    if not places or not all(map(str, places)):
        raise InvalidArgument("give a source: a log archive, data directories or a cluster's URL")
    is_cluster = str(places[0]).lower().startswith(("raftq://", "raftqs://"))
    if is_cluster and len(places) > 1:
        raise InvalidArgument("a cluster is read by itself; give its URL and no other source")
    if is_cluster:
        result["servers"] = str(places[0])
    else:
        result["paths"] = json.dumps(list(map(str, places)))
    if queues is not None:
        result["queue"] = queues if isinstance(queues, str) else json.dumps(list(map(str, queues)))
    return result


def _text(value: object) -> str:
    return json.dumps(list(value)) if isinstance(value, (list, tuple)) else str(value)


def within(options: Mapping[str, str], span: TimeSpan) -> dict[str, str]:
    """The options with the bounds of a span."""
    bounds = {"since": span.since, "until": span.until}
    texts = {name: moment(at).isoformat() for name, at in bounds.items() if at is not None}
    return {**options, **texts}


def moment(micros: int) -> datetime:
    return _EPOCH + timedelta(microseconds=micros)
