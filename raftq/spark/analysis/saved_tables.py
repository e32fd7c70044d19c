"""Caches event tables as Parquet for `raftq analyze --tables`, so that no part of an archive is replayed twice.

A log archive stores each Raft group's log as intervals: a snapshot and the entries after it. Each interval gets
three files:

    events/raftq-ARCHIVE-GROUP-INTERVAL-DIGEST.parquet
    messages/raftq-ARCHIVE-GROUP-INTERVAL-DIGEST.parquet
    _checksums/raftq-ARCHIVE-GROUP-INTERVAL-DIGEST.sha256

Rules:

1. DIGEST covers the format's version and the entries that are read, so a name stands for one content. Two
   analyses may write it at once, and need no lock.
2. A checksum covers the name and both tables, and is written last. Without a match, the interval is replayed.
3. A task reads each file once and whole, so a file that is deleted or replaced meanwhile costs only a replay.
4. Only files that have such a name, with this archive's ARCHIVE, are deleted.
5. A group's newest interval gets another DIGEST as it grows. Its earlier files are deleted before the new
   ones are written, or a query would count their rows twice.
6. Tables of an earlier version (`legacy`) stay until their interval is saved again. Otherwise a report on one
   day would take all earlier days away from queries.

Tables contain keys and the texts of errors, so they are private. Making the directory group-writable shares
them with its group, which executors that run as another user need. The umask has no say: Spark's executors
do not inherit the user's.
"""

import hashlib
import os
import re
import stat
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from raftq.archive.record_format import ArchiveOrigin
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import InvalidArgument
from raftq.spark import datasets
from raftq.spark.analysis import legacy
from raftq.spark.analysis.array_columns import integers
from raftq.spark.analysis.event_tables import EventTables, queue_names
from raftq.spark.archived_logs.interval_parts import IntervalPart, PartKey

_SHARED_FILE: Final = 0o660
_SHARED_FOLDER: Final = 0o2770
_PRIVATE_FOLDER: Final = 0o700

VERSION: Final = 4
"""Raise it whenever `event_tables` would give other rows or columns for the same entries."""

_MARKER_TEXT: Final = b"These tables are shared if their directory is group-writable.\n"

_CHECKSUMS: Final = "_checksums"
_ID_DIGITS: Final = 16
_FOLDERS: Final = (_CHECKSUMS, *EventTables._fields)


def create_folders(directory: Path, folders: Iterable[str]) -> None:
    """Create the directory and its folders as private ones, or a umask of 002 would share them."""
    directory.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
    for folder in folders:
        (directory / folder).mkdir(_PRIVATE_FOLDER, exist_ok=True)


def update_sharing(directory: Path, names: Iterable[str]) -> None:
    """Share those of these files and folders that this user owns, or stop sharing them, as the directory says."""
    group = _sharing_group(directory)
    for name in names:
        # It may be another user's, or deleted by now. It may also be a link that a member of the group
        # has put here, whose target must stay as it is.
        with suppress(OSError):
            descriptor = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                if group is None:
                    _unshare(descriptor)
                else:
                    _share(descriptor, group)
            finally:
                os.close(descriptor)


def write_table_file(directory: Path, name: str, data: bytes, *, may_share: bool) -> None:
    """Create or replace a file in one step. Its folder must exist."""
    path = directory / name
    group = _sharing_group(directory) if may_share else None
    # What a killed task leaves may hold keys. Its name tells whose it is, so it is deleted with its interval.
    descriptor, temporary = tempfile.mkstemp(".unfinished", f".{path.stem}.", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if group is not None:
                _share(descriptor, group)
            file.write(data)
        # Another analysis deletes the file if its view of the archive lacks this interval.
        with suppress(FileNotFoundError):
            Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _sharing_group(directory: Path) -> int | None:
    status = directory.stat()
    return status.st_gid if status.st_mode & stat.S_IWGRP else None


def _unshare(descriptor: int) -> None:
    """Undo `_share`. Any other permissions are the owner's own choice, and stay."""
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    if mode in {_SHARED_FILE, _SHARED_FOLDER}:
        os.fchmod(descriptor, mode & stat.S_IRWXU)


def _share(descriptor: int, group: int) -> None:
    """Give a file to the group. If this user is not a member it stays private, or another group could read it."""
    status = os.fstat(descriptor)
    mode = _SHARED_FOLDER if stat.S_ISDIR(status.st_mode) else _SHARED_FILE
    with suppress(PermissionError):
        if status.st_gid != group:
            os.fchown(descriptor, -1, group)
        if status.st_mode & mode != mode:
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode) | mode)


class _TableFile(NamedTuple):
    name: str
    stem: str
    part: PartKey


@dataclass(frozen=True)
class SavedTables:
    """The tables of one archive. It is picklable. Methods raise what the store raises."""

    store: DirectoryStore | S3Store
    origin: ArchiveOrigin
    version: int = VERSION

    @property
    def _directory(self) -> Path | None:
        return None if isinstance(self.store, S3Store) else Path(str(self.store))

    @property
    def _prefix(self) -> str:
        return f"raftq-{_short_digest(self.origin.original_cluster, self.origin.created_at)}"

    @property
    def _marker(self) -> str:
        """A file by which an executor knows that it sees the driver's directory."""
        return f"{_CHECKSUMS}/{self._prefix}"

    def _stem(self, part: IntervalPart) -> str:
        return self._stem_in(self.version, part)

    def _stem_in(self, version: int, part: IntervalPart) -> str:
        interval = part.interval
        digest = _short_digest(version, part.start.index, part.last, interval.end.chain.hex())
        return f"{self._prefix}-{part.group:04}-{interval.number:08}-{digest}"

    def _former_stems(self, part: IntervalPart) -> set[str]:
        return {self._stem_in(version, part) for version in legacy.TABLE_VERSIONS}

    def prepare(self, parts: Iterable[IntervalPart]) -> None:
        """Create the directory, and delete the tables of all but these parts."""
        if self._directory is not None:
            create_folders(self._directory, _FOLDERS)
        own_files = list(self._own_files())
        present = {file.stem for file in own_files}
        whole = {file.stem for file in own_files if file.name.endswith(".sha256")}
        kept = set()
        for part in parts:
            stem = self._stem(part)
            former = self._former_stems(part) & whole
            kept.add(min(former) if former and stem not in present else stem)
        self._delete([file.name for file in own_files if file.stem not in kept])
        marker = self._read(self._marker)
        if marker is None:
            marker = _MARKER_TEXT
            self._write(self._marker, marker, may_share=True)
        if self._directory is not None and not legacy.is_private(marker):
            names = [*_FOLDERS, self._marker, *(file.name for file in own_files)]
            update_sharing(self._directory, names)

    def delete_shorter_versions(self) -> None:
        """Keep only the longest version of an interval that two analyses have saved while it grew.

        The slower analysis must not keep its own, or a query would miss the rows up to the next interval.
        """
        own_files = list(self._own_files())
        versions: dict[PartKey, list[str]] = defaultdict(list)
        for file in own_files:
            if file.name == f"{_CHECKSUMS}/{file.stem}.sha256":
                versions[file.part].append(file.stem)
        shorter: set[str] = set()
        for stems in versions.values():
            if len(stems) > 1:
                shorter.update(sorted(sorted(stems), key=self._last_index)[:-1])
        self._delete([file.name for file in own_files if file.stem in shorter])

    def _last_index(self, stem: str) -> int:
        """The last index of the log that a version covers, or 0 if it is not whole."""
        recorded = self._load(stem)
        return 0 if recorded is None else int(integers(recorded.events["index"]).max(initial=0))

    def _own_files(self) -> Iterator[_TableFile]:
        stem = rf"(?P<stem>{self._prefix}-(?P<group>\d+)-(?P<number>\d+)-[0-9a-f]{{{_ID_DIGITS}}})"
        finished = re.compile(rf"{stem}\.(?:parquet|sha256)")
        unfinished = re.compile(rf"\.{stem}\.\w+\.unfinished")
        for folder in _FOLDERS:
            for name in self.store.names(folder):
                if match := finished.fullmatch(name) or unfinished.fullmatch(name):
                    part = PartKey(group=int(match["group"]), number=int(match["number"]))
                    yield _TableFile(f"{folder}/{name}", stem=match["stem"], part=part)

    def _delete(self, names: Sequence[str]) -> None:
        if names:
            self.store.delete_all(names)

    def load(self, part: IntervalPart) -> EventTables | None:
        """Read a part's tables. Returns None unless they are whole, and this user may read them."""
        return self._load(self._stem(part))

    def _load(self, stem: str) -> EventTables | None:
        try:
            checksum = self.store.read(f"{_CHECKSUMS}/{stem}.sha256")
            files = [self.store.read(f"{table}/{stem}.parquet") for table in EventTables._fields]
        except FileNotFoundError, PermissionError:
            return None
        if checksum != _checksum(stem, files):
            return None
        tables = map(datasets.decode_parquet, files)
        return EventTables(*(table.drop_columns("queue_name") for table in tables))

    def save(self, part: IntervalPart, recorded: EventTables, names: Mapping[int, str]) -> None:
        """Write a part's tables, and then their checksum.

        Raises: InvalidArgument on a machine where no later analysis could find or delete the files.
        """
        marker = self._read(self._marker)
        if marker is None:
            raise InvalidArgument(
                f"an executor does not see {self.store}; give --tables S3, or a shared directory, which "
                "must be group-writable if executors run as another user"
            )
        may_share = not legacy.is_private(marker)
        self._delete_former(part)
        stem = self._stem(part)
        files = []
        for folder, table in recorded._asdict().items():
            named = table.add_column(0, "queue_name", queue_names(table, names))
            files.append(datasets.encode_parquet(named, with_statistics=True))
            self._write(f"{folder}/{stem}.parquet", files[-1], may_share=may_share)
        self._write(f"{_CHECKSUMS}/{stem}.sha256", _checksum(stem, files), may_share=may_share)

    def _delete_former(self, part: IntervalPart) -> None:
        for stem in self._former_stems(part):
            checksum = f"{_CHECKSUMS}/{stem}.sha256"
            if self._read(checksum) is not None:
                tables = (f"{table}/{stem}.parquet" for table in EventTables._fields)
                self._delete([*tables, checksum])

    def _read(self, name: str) -> bytes | None:
        try:
            return self.store.read(name)
        except FileNotFoundError, PermissionError:
            return None

    def _write(self, name: str, data: bytes, *, may_share: bool) -> None:
        if self._directory is None:
            self.store.write(name, data)
        else:
            write_table_file(self._directory, name, data, may_share=may_share)


def _short_digest(*fields: object) -> str:
    return hashlib.sha256(repr(fields).encode()).hexdigest()[:_ID_DIGITS]


def _checksum(stem: str, files: Sequence[bytes]) -> bytes:
    """The text that `sha256sum --check` takes."""
    lines = [
        f"{hashlib.sha256(data).hexdigest()}  {table}/{stem}.parquet\n"
        for table, data in zip(EventTables._fields, files, strict=True)
    ]
    return "".join(lines).encode()
