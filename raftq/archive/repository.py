"""Reads and writes the files of a log archive."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Literal

from raftq.archive import format as formats
from raftq.archive.format import CATALOG, HEAD, File, Head, Interval, Record, SavedCatalog
from raftq.backup import credentials
from raftq.backup.store import Store
from raftq.env.stores import is_s3, open_store
from raftq.errors import AuthenticationFailed, Corrupted, InvalidArgument
from raftq.ids import METADATA_GROUP, GroupId
from raftq.past.cluster import parse_entries
from raftq.raft.entry import Entry, verify

_CONTEXT = b"raftq log archive"


def is_missing(error: Corrupted) -> bool:
    """Whether a file is absent, as opposed to altered."""
    return isinstance(error.__cause__, FileNotFoundError)


@dataclass
class ArchiveRepository:
    """Methods block. Reads raise Corrupted, and all raise what the store raises. It is picklable."""

    store: Store
    key: bytes = field(default=b"", repr=False)
    """Encrypts the files of the metadata group, which hold the credentials."""

    def exists(self) -> bool:
        """Also if it is damaged."""
        return any(f"archive/{name}" in {HEAD, CATALOG} for name in self.store.names("archive"))

    def head(self) -> Head:
        return self._record(HEAD, Head)

    def catalog(self) -> SavedCatalog:
        return self._record(CATALOG, SavedCatalog)

    def closed(self, group: GroupId, number: int) -> Interval:
        found = self._record(name := formats.interval_name(group, number), Interval)
        if (found.group, found.number) != (group, number):
            raise Corrupted(f"{name} describes another interval")
        return found

    def interval(self, head: Head, group: GroupId, number: int) -> Interval:
        current = head.groups[group].current
        return current if number == current.number else self.closed(group, number)

    def _record(self, name: str, kind: type[Record]) -> Record:
        return formats.decode(name, self._read(name), kind)

    def _read(self, name: str) -> bytes:
        try:
            return self.store.read(name)
        except FileNotFoundError as error:
            raise Corrupted(f"{name} is missing") from error

    def save(self, name: str, record: object) -> None:
        self.store.write(name, formats.encode(record))

    def put(
        self, group: GroupId, number: int, kind: Literal["entries", "snapshot"], data: bytes
    ) -> File:
        if is_encrypted := bool(self.key) and group == METADATA_GROUP:
            data = credentials.encrypt(self.key, data, _CONTEXT)
        digest = sha256(data).hexdigest()
        name = f"{formats.folder(group)}/{number:08}-{digest[:32]}.{kind}"
        self.store.write(name, data)
        return File(name, len(data), digest, is_encrypted)

    def stored(self, interval: Interval, file: File) -> bytes:
        """The verified bytes. A running archiver replaces the last chunk with a longer one."""
        while True:
            try:
                data = self._read(file.name)
                break
            except Corrupted:
                if not interval.chunks or file in interval.files[:-1]:
                    raise
                newer = self.interval(self.head(), interval.group, interval.number)
                if file == (file := newer.chunks[len(interval.chunks) - 1]):
                    raise
        if sha256(data).hexdigest() != file.digest:
            raise Corrupted(f"{file.name} does not match its checksum")
        return data

    def _content(self, interval: Interval, file: File) -> bytes:
        data = self.stored(interval, file)
        if not file.is_encrypted:
            return data
        if not self.key or (plain := credentials.decrypt(self.key, data, _CONTEXT)) is None:
            raise AuthenticationFailed(f"{file.name} is encrypted; {credentials.ADVICE}")
        return plain

    def snapshot(self, interval: Interval) -> Iterator[bytes]:
        assert interval.snapshot is not None, "it is not the beginning of the log"
        return formats.split_slices(self._content(interval, interval.snapshot))

    def entries(self, interval: Interval) -> Iterator[Entry]:
        """In order, and verified by their hash chain."""
        index, _, chain = interval.start
        for file in interval.chunks:
            for entry in parse_entries(self._content(interval, file)):
                if index == interval.end.index:
                    break
                if entry.index != index + 1 or not verify(entry, chain):
                    raise Corrupted(f"entry {index + 1} in {file.name} breaks the chain")
                yield entry
                index, chain = entry.index, entry.chain
        if (index, chain) != (interval.end.index, interval.end.chain):
            raise Corrupted(f"the entries do not lead to entry {interval.end.index}")

    def unlock(self, head: Head, passphrases: Sequence[str]) -> None:
        """Derive the key of an encrypted archive. Raises: AuthenticationFailed, NotInstalled."""
        for each in passphrases:
            key = credentials.derive_key(each, head.salt)
            if credentials.decrypt(key, head.key_check, _CONTEXT) is not None:
                self.key = key
                return
        raise AuthenticationFailed(
            f"the passphrase of the log archive {self.store} is wrong"
            if passphrases
            else f"the log archive {self.store} is encrypted; {credentials.ADVICE}"
        )

    def protect(self, head: Head, passphrase: str) -> None:
        """Encrypt from now on. Raises: NotInstalled."""
        head.salt = credentials.new_salt()
        self.key = credentials.derive_key(passphrase, head.salt)
        head.key_check = credentials.encrypt(self.key, b"", _CONTEXT)


def find_archive(paths: Sequence[str | Path]) -> ArchiveRepository | None:
    """None if the paths are not a log archive. Raises: InvalidArgument, and what the store raises."""
    for path in paths:
        if is_s3(path) or (path and "://" not in str(path)):
            with suppress(NotADirectoryError):
                if (found := ArchiveRepository(open_store(path))).exists():
                    if len(paths) > 1:
                        raise InvalidArgument("a log archive is read by itself; give no other path")
                    return found
    return None
