"""Reads ledgers for `raftq audit`, which checks that the log has every message in them.

A ledger is a producer's own record of its acknowledged sends, in JSON lines or Parquet. It is read in splits
that are small enough for one Spark task. Each task also returns a `LedgerSummary`, from which the driver learns
which partitions, offsets and producers the ledgers cover.

It may be in a file or in S3, and may grow or be rotated during the audit. Any task can read any part of it.
"""

import io
import re
import shutil
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, Any, Final, NamedTuple

import pyarrow as pa
from pyarrow import parquet

from raftq.base.env.local_files import files_below
from raftq.base.limits import MIB
from raftq.base.text.parsing import encoding_of, parse_path
from raftq.client.ledger import LedgerReader
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.copies.stores.s3_store import ObjectReader, S3Store
from raftq.errors import Corrupted, InvalidArgument, RaftqError
from raftq.past.replica_coverage import Coverage

_SAMPLE_BYTES: Final = 256
_HEADER_BYTES: Final = 4096
_OPEN_FILES_MAX: Final = 128

SPLIT_BYTES: Final = 16 * MIB
SPLIT_ROWS: Final = 1 << 17

_REQUIRED: Final = ("queue", "partition", "base_offset", "count", "index", "chain")
_OPTIONAL: Final = {"group": -1, "digest": None, "producer": 0, "epoch": 0, "sequence": 0, "term": 0}
_NAMES: Final = (*_REQUIRED, *_OPTIONAL)
_ROWS_AT_ONCE: Final = 8192


class LedgerFile(NamedTuple):
    """The first `size` bytes of a ledger. Rows that a client appends later are not read."""

    name: str
    place: Path | tuple[S3Store, str]
    size: int
    tail: bytes = b""
    """Its last bytes, which distinguish it from another file at the same path."""
    columns: tuple[tuple[str, int], ...] = ()
    """What the path in a partitioned Parquet directory says of all rows, as in `queue=7/`."""
    is_part: bool = False

    @property
    def is_parquet(self) -> bool:
        return self.is_part or self.name.lower().endswith(".parquet")

    def open(self) -> io.BufferedReader:
        """Open the ledger. Raises OSError, also if another file has replaced it."""
        if not isinstance(self.place, Path):
            return io.BufferedReader(ObjectReader(*self.place, self.size), MIB)
        if self.tail and _tail(self.place, self.size) != self.tail:
            raise OSError("it was replaced during the audit")
        return self.place.open("rb")


def _tail(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        return file.read(size - file.seek(max(size - _SAMPLE_BYTES, 0)))


def _local(name: str, path: Path) -> LedgerFile:
    size = path.stat().st_size
    return LedgerFile(name, path.resolve(), size, _tail(path, size))


def _parts(directory: Path) -> list[LedgerFile]:
    parts = []
    for path in files_below(directory, lambda name: name.startswith((".", "_"))):
        named = re.findall(r"([^/=]+)=(-?\d+)/", path.relative_to(directory).as_posix())
        columns = tuple((name, int(value)) for name, value in named)
        parts.append(_local(str(path), path)._replace(columns=columns, is_part=True))
    return parts


def find_files(given: str | Path, copies: list[IO[str]]) -> list[LedgerFile]:
    """The file, or the parts of a Parquet directory. Raises: OSError, and what a store raises.

    A pipe, or text that cannot be split at newline bytes, is copied to a temporary file in `copies`.
    """
    if is_s3(given):
        found = _in_s3(str(given))
    elif (path := parse_path(given)).is_file():
        found = _local(str(path), path)
    elif path.suffix.lower() == ".parquet" and (parts := _parts(path)):
        return parts
    else:
        found = LedgerFile(str(path), path, 0)
    with found.open() as file:
        start = file.peek(_HEADER_BYTES)
        encoding = encoding_of(start)
        if found.is_parquet or (found.size and encoding == "utf-8" and b"\n" in start):
            return [found]
        copy = NamedTemporaryFile("w", encoding="utf-8")  # noqa: SIM115 - the caller closes it.
        copies.append(copy)
        with io.TextIOWrapper(file, encoding, "replace") as text:
            shutil.copyfileobj(text, copy)
        copy.flush()
        return [_local(found.name, Path(copy.name))]


def pinned(file: LedgerFile, opened: list[IO[Any]]) -> LedgerFile:
    """Keep a file open in `opened`, and return a `LedgerFile` that this process can read even after a rotation."""
    if not isinstance(file.place, Path) or len(opened) >= _OPEN_FILES_MAX:
        return file
    opened.append(file.open())
    path = Path(f"/dev/fd/{opened[-1].fileno()}")
    return file._replace(place=path) if path.exists() else file


def _in_s3(url: str) -> LedgerFile:
    path, mark, options = url.partition("?")
    folder, _, name = path.rpartition("/")
    store = open_s3(folder + mark + options)
    try:
        return LedgerFile(f"{store}/{name}", (store, name), store.size(name))
    except FileNotFoundError:
        raise FileNotFoundError("there is no such object") from None


class LedgerRow(NamedTuple):
    """The receipt for one acknowledged send. `index` and `chain` identify its log entry by position and hash.

    Unsigned 64-bit values are signed here.
    """

    queue: int
    partition: int
    offset: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    chain: bytes
    group: int
    digest: int | None
    producer: int
    epoch: int
    sequence: int
    term: int = 0
    """Of the entry; 0 is unknown."""


@dataclass
class LedgerSummary:
    """What some splits of ledgers cover, without their rows."""

    rows: int = 0
    lines: int = 0
    clusters: set[str] = field(default_factory=set)
    has_gaps: bool = False  # Its client failed to write some rows.
    torn_lines: list[int] = field(default_factory=list)
    offsets: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """From the lowest to after the highest, by queue and partition."""
    groups: set[tuple[int, int, int]] = field(default_factory=set)
    """Each queue, partition and group that a row names."""
    producers: set[int] = field(default_factory=set)
    queues: dict[int, bool] = field(default_factory=dict)
    """Whether any row of the queue names its producer."""
    chosen: frozenset[int] | None = None
    """The queues whose rows are read; None for all."""
    other_rows: int = 0
    """The rows of other queues."""

    def speaks_for(self, queue: int, producer: int | None) -> bool:
        """Whether the ledgers record this producer's sends. If they name no producer of a queue, they record all."""
        if self.chosen is not None and queue not in self.chosen:
            return False
        return producer in self.producers or self.queues.get(queue) is False

    def add(self, row: LedgerRow) -> None:
        self.rows += 1
        self._widen(row[:2], row.offset, row.offset + row.count)
        self.groups.add((row.queue, row.partition, row.group))
        self.queues[row.queue] = bool(row.producer or self.queues.get(row.queue))
        if row.producer:
            self.producers.add(row.producer)

    def _widen(self, key: tuple[int, int], start: int, stop: int) -> None:
        low, high = self.offsets.get(key, (start, stop))
        self.offsets[key] = min(low, start), max(high, stop)

    def append(self, later: "LedgerSummary") -> None:
        self.torn_lines += [self.lines + number for number in later.torn_lines]
        self.rows += later.rows
        self.other_rows += later.other_rows
        self.lines += later.lines
        self.clusters |= later.clusters
        self.has_gaps |= later.has_gaps
        self.groups |= later.groups
        self.producers |= later.producers
        for key, span in later.offsets.items():
            self._widen(key, *span)
        for queue, is_named in later.queues.items():
            self.queues[queue] = is_named or self.queues.get(queue, False)


class LedgerSplit(NamedTuple):
    """The lines that begin in a range of bytes, or a range of Parquet rows."""

    file: LedgerFile
    start: int
    stop: int
    lines_before: int = 0
    rows_before: int = 0
    queues: frozenset[int] | None = None
    """The queues whose rows it yields; None for all."""

    def rows(self, survey: LedgerSummary) -> Iterator[LedgerRow]:
        """Yield the split's rows, and fill `survey`, which must be new. Raises: InvalidArgument."""
        with _reading(self.file.name), self.file.open() as file:
            source = self._parquet(file) if self.file.is_parquet else self._json(file, survey)
            for number, fields in enumerate(source, self.rows_before + 1):
                fields.update(self.file.columns)
                row = _row(fields, number, self.file.name)
                if self.queues is None or row.queue in self.queues:
                    survey.add(row)
                    yield row
                else:
                    survey.other_rows += 1

    def _parquet(self, file: IO[bytes]) -> Iterator[dict[str, Any]]:
        table, end = parquet.ParquetFile(file, buffer_size=MIB, pre_buffer=False), 0
        for group in range(table.num_row_groups):
            at, end = end, end + table.metadata.row_group(group).num_rows
            if end <= self.start:
                continue
            for batch in table.iter_batches(_ROWS_AT_ONCE, [group], use_threads=False):
                yield from batch[max(self.start - at, 0) : self.stop - at].to_pylist()
                if (at := at + len(batch)) >= self.stop:
                    return

    def _json(self, file: IO[bytes], survey: LedgerSummary) -> Iterator[dict[str, Any]]:
        reader = LedgerReader(self.file.name)
        yield from reader.rows(self._lines(file, survey), is_start=not self.start)
        survey.clusters, survey.has_gaps = reader.clusters, reader.has_gaps
        survey.torn_lines = [number - self.lines_before for number in reader.torn_lines]

    def _lines(self, file: IO[bytes], survey: LedgerSummary) -> Iterator[tuple[int, str]]:
        position = file.seek(self.start - 1) + len(file.readline()) if self.start else file.seek(0)
        while line := file.readline(max(self.file.size - position, 0)):
            is_own = position < self.stop
            survey.lines += is_own
            yield self.lines_before + survey.lines if is_own else 0, line.decode(errors="replace")
            position += len(line)


@contextmanager
def _reading(name: object) -> Iterator[None]:
    try:
        yield
    except Corrupted as error:
        raise InvalidArgument(str(error)) from error
    except RaftqError:  # S3's transient failures are OSErrors too, and not the ledger's fault.
        raise
    except (OSError, pa.ArrowInvalid) as error:
        raise InvalidArgument(f"the ledger {name} cannot be read: {error}") from error


class Ledgers:
    """The splits of all ledgers, and a summary of those that have been read."""

    def __init__(self) -> None:
        self.splits: list[LedgerSplit] = []
        self.survey = LedgerSummary()
        self._surveys: dict[str, LedgerSummary] = {}
        self._included = 0
        self._open: list[IO[Any]] = []
        self._pinned: dict[str, LedgerFile] = {}
        weakref.finalize(self, _close, self._open)

    def add(self, path: str | Path) -> None:
        """Plan the splits of a ledger, reading only as far as its first row. Raises: InvalidArgument."""
        with _reading(path):
            for file in find_files(path, self._open):
                if file.name not in self._surveys:
                    splits = _splits(file)
                    next(splits[0].rows(LedgerSummary()), None)
                    self.splits += splits
                    self._pinned[file.name] = pinned(file, self._open)
                    self._surveys[file.name] = LedgerSummary()

    def choose(self, queues: Iterable[int] | None) -> None:
        """Leave out the rows of all other queues. None chooses all."""
        chosen = None if queues is None else frozenset(queues)
        self.splits = [split._replace(queues=chosen) for split in self.splits]
        self.survey.chosen = chosen

    @property
    def is_small(self) -> bool:
        """Whether all of them together would fit one task."""
        size = sum(each.file.size for each in self.splits)
        return size <= SPLIT_BYTES and not any(each.start for each in self.splits)

    def numbered(self, split: LedgerSplit) -> LedgerSplit:
        """The next split, for this process. Its errors count lines and rows from the file's start."""
        before = self._surveys[split.file.name]
        rows = before.rows + before.other_rows
        return split._replace(file=self._pinned[split.file.name], lines_before=before.lines, rows_before=rows)

    def include(self, split: LedgerSplit, survey: LedgerSummary) -> None:
        """Record that the next split has been read."""
        self._surveys[split.file.name].append(survey)
        self.survey.append(survey)
        self._included += 1

    def rewind(self) -> None:
        """Forget what has been read, so that the splits can be read again."""
        self.survey = LedgerSummary(chosen=self.survey.chosen)
        self._surveys = {name: LedgerSummary() for name in self._surveys}
        self._included = 0

    def rows(self) -> Iterator[LedgerRow]:
        """Read the remaining splits in this process. Raises: InvalidArgument."""
        for split in self.splits[self._included :]:
            survey = LedgerSummary()
            yield from self.numbered(split).rows(survey)
            self.include(split, survey)

    def coverage(self, cluster_ids: tuple[int, ...], source: str = "the logs") -> Coverage:
        """Read what is left, and report ledgers of another cluster, unfinished lines, and the absence of any row."""
        for _ in self.rows():
            pass
        known = [f"{cluster:032x}" for cluster in cluster_ids]
        conflicts = [
            f"mixed clusters: the ledger {name} is from cluster {cluster}, {source} from cluster {known[0]}"
            for name, survey in self._surveys.items()
            for cluster in sorted(survey.clusters)
            if known and cluster.zfill(32) not in known
        ]
        notes = [
            f"line {number} of the ledger {name} is cut off and was skipped"
            for name, survey in self._surveys.items()
            for number in survey.torn_lines
        ]
        if not self.survey.rows and not self.survey.other_rows:
            notes.append("the ledger has no rows, so no acknowledgement was checked")
        missing = [
            f"the ledger {name} lacks rows that its client could not write"
            for name, survey in self._surveys.items()
            if survey.has_gaps
        ]
        return Coverage(tuple(missing), tuple(conflicts), tuple(notes))


def _close(files: Iterable[IO[Any]]) -> None:
    for file in files:
        file.close()


def read_ledgers(paths: Iterable[str | Path]) -> Ledgers:
    """Plan to read the ledgers as they are now. Raises: InvalidArgument if one is no ledger."""
    ledgers = Ledgers()
    for path in paths:
        ledgers.add(path)
    return ledgers


def _splits(file: LedgerFile) -> list[LedgerSplit]:
    size, step = file.size, SPLIT_BYTES
    if file.is_parquet:
        with file.open() as opened:
            size, step = parquet.read_metadata(opened).num_rows, SPLIT_ROWS
    return [LedgerSplit(file, start, start + step) for start in range(0, size or 1, step)]


def _row(fields: dict[str, Any], number: int, path: str) -> LedgerRow:
    values = []
    for name in _NAMES:
        value = fields.get(name)
        is_plain = type(value) is int and 0 <= value < 1 << 62 and name != "chain"
        try:
            values.append(value if is_plain else _value(name, value))
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"row {number} of the ledger {path} has no valid {name!r}: {value!r:.60}") from error
    return LedgerRow._make(values)


def _value(name: str, value: Any) -> int | bytes | None:
    if value is None and name in _OPTIONAL:
        return _OPTIONAL[name]
    if name == "chain":
        return value if isinstance(value, bytes) else bytes.fromhex(value)
    low, high = (-(1 << 63), 1 << 64) if name in _OPTIONAL else (0, 1 << 62)
    if not low <= value < high or value != int(value):
        raise ValueError(name)
    return int(value - (1 << 64) if value >= 1 << 63 else value)
