"""Parses and checks the options of the Spark data source when it reads files, such as logs or a backup."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftq.base.text.parsing import normalize_choice
from raftq.errors import InvalidArgument
from raftq.past.catalog import Catalog
from raftq.spark.connection import Connection
from raftq.spark.options import COMMON, DataSourceOptions
from raftq.spark.paths import source_path
from raftq.spark.tables import BATCHES, EVENTS, MESSAGES, columns_of
from raftq.spark.time_span import ALL_TIME, TimeSpan

FILE_OPTIONS: Final = (
    *COMMON,
    *("path", "paths", "table", "payload", "batchRows", "onError"),
    *("replicas", "node", "group", "partition", "ranges", "copies", "backup", "since", "until", "view"),
)


class FileOptions(NamedTuple):
    """The parsed options. A selection of None selects everything.

    `fails` is `onError=fail`: damage raises an error instead of giving a row. `once` is `replicas=one`: each entry
    is read from only one replica. With `all_copies`, batches that do not count give rows too, with `chosen` false.
    With `is_physical`, the table `messages` has every stored message, and not only what consumers were given.
    """

    paths: tuple[str, ...]
    table: str
    with_body: bool
    rows_at_once: int
    fails: bool
    once: bool
    ranges: bool
    connection: Connection | None
    nodes: frozenset[str] | None
    groups: frozenset[int] | None
    queues: frozenset[str] | None
    partitions: frozenset[int] | None
    all_copies: bool = False
    backup: str | None = None
    span: TimeSpan = ALL_TIME
    is_physical: bool = False

    def queue_ids(self, catalog: Catalog) -> frozenset[int] | None:
        """Resolve each name to the newest queue that had it before `until`. Raises: QueueNotFound."""
        if self.queues is None:
            return None
        return frozenset(catalog.queue_id(name, before=self.span.until) for name in self.queues)


def parse_options(options: Mapping[str, Any]) -> FileOptions:
    """Parse the options that a user gave to Spark. Raises InvalidArgument for a wrong value or combination."""
    given = DataSourceOptions(options, strip=False)
    table = given.text("table")
    table = MESSAGES if table is None else normalize_choice(table)
    columns = columns_of(table)
    for name in ("queue", "partition"):
        if given.text(name) is not None and name not in columns:
            raise InvalidArgument(f"option {name} does not apply to table {table!r}")
    span = given.span()
    if span.is_bounded and table not in {BATCHES, MESSAGES, EVENTS}:
        raise InvalidArgument(f"the options since and until do not apply to table {table!r}")
    with_body = given.choice("payload", "none", "binary") == "binary"
    if with_body and table != MESSAGES:
        raise InvalidArgument(f"only table {MESSAGES!r} has a payload, not {table!r}")
    if given.text("view") is not None and table != MESSAGES:
        raise InvalidArgument(f"option view applies to table {MESSAGES!r}, not to {table!r}")
    replicas = given.choice("replicas", *(("one", "all") if table == MESSAGES else ("all", "one")))
    paths = (*given.items("path"), *given.items("paths"))
    connection = None
    if given.text("servers") is not None:
        if paths:
            raise InvalidArgument("give either paths or the option servers, not both")
        connection = Connection.resolve(**given.connection(), encryption_keys={})
    return FileOptions(
        paths=tuple(map(source_path, paths)),
        table=table,
        with_body=with_body,
        rows_at_once=given.number("batchRows") or 2000,
        fails=given.choice("onError", "fail", "row") == "fail",
        once=replicas == "one" or table == EVENTS,
        ranges=given.choice("ranges", "false", "true") == "true",
        connection=connection,
        nodes=_selection(given, "node"),
        groups=_numbers(given, "group"),
        queues=_selection(given, "queue"),
        partitions=_numbers(given, "partition"),
        all_copies=given.choice("copies", "one", "all") == "all",
        backup=given.text("backup"),
        span=span,
        is_physical=table == MESSAGES and given.is_physical(("replicas", "all"), ("copies", "all")),
    )


def _selection(given: DataSourceOptions, name: str) -> frozenset[str] | None:
    if given.text(name) is None:
        return None
    if not (values := given.items(name)):
        raise InvalidArgument(f"option {name} is empty; leave it out to select everything")
    return frozenset(values)


def _numbers(given: DataSourceOptions, name: str) -> frozenset[int] | None:
    values = _selection(given, name)
    if values is not None and not all(value.isdecimal() for value in values):
        raise InvalidArgument(f"option {name} is a list of numbers, not {given.text(name)!r}")
    return None if values is None else frozenset(map(int, values))
