"""Writes the files of a log archive's intervals, and reads and verifies them."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftq.archive import format as formats
from raftq.archive.format import File, FileKind, Interval, Offsets, Origin
from raftq.backup import credentials
from raftq.backup.store import Store, read_checked
from raftq.env.stores import is_s3, open_store
from raftq.errors import AuthenticationFailed, Corrupted, InvalidArgument
from raftq.ids import METADATA_GROUP, GroupId
from raftq.past.cluster import parse_entries
from raftq.raft.entry import Entry, verify

VERSION_1_CATALOG: Final = "archive/catalog"
_CONTEXT: Final = b"raftq log archive"
_NAME_DIGITS: Final = 16


def is_missing(error: Corrupted) -> bool:
    """Whether a file is absent, as opposed to altered."""
    return isinstance(error.__cause__, FileNotFoundError)


def read_file(store: Store, name: str, digest: str | None = None) -> bytes:
    """The bytes, verified by their SHA-256, or else by the checksum in their first line.

    Raises: Corrupted if the file is missing or altered, UnsupportedVersion, and what the store raises.
    """
    try:
        return read_checked(store, name, partial(_verified, name, digest))
    except FileNotFoundError as error:
        raise Corrupted(f"{name} is missing") from error


def read_or_none(store: Store, name: str) -> bytes | None:
    """The bytes as they are, or None if the file is missing."""
    try:
        return store.read(name)
    except FileNotFoundError:
        return None


def _verified(name: str, digest: str | None, data: bytes) -> bytes:
    if digest is None:
        formats.version_of(name, data)
    elif formats.digest_of(data) != digest:
        raise Corrupted(f"{name} does not match its checksum")
    return data


@dataclass
class ArchiveRepository:
    """Methods block. Reads raise Corrupted, and all raise what the store raises. It is picklable."""

    store: Store
    key: bytes = field(default=b"", repr=False)
    """Encrypts the files of the metadata group, which hold the credentials."""

    def exists(self) -> bool:
        """Also if it is damaged."""
        names = {f"archive/{name}" for name in self.store.names("archive")}
        if formats.HEAD in names or VERSION_1_CATALOG in names:
            return True
        return bool(self.record_numbers())

    def record_numbers(self) -> list[int]:
        """Those of the chain's files, ascending."""
        folder = formats.CHAIN_FOLDER
        matches = (formats.RECORD_NAME.fullmatch(f"{folder}/{n}") for n in self.store.names(folder))
        return [int(each[1]) for each in matches if each]

    def encrypts(self, group: GroupId) -> bool:
        return bool(self.key) and group == METADATA_GROUP

    def put(self, group: GroupId, number: int, kind: FileKind, data: bytes) -> File:
        is_encrypted = self.encrypts(group) and kind != "offsets"
        if is_encrypted:
            data = credentials.encrypt(self.key, data, _CONTEXT)
        digest = formats.digest_of(data)
        name = formats.file_name(group, number, kind, digest[:_NAME_DIGITS])
        try:
            self.store.create(name, data)
        except FileExistsError:  # A damaged leftover has the name, and must be left alone.
            name = formats.file_name(group, number, kind, digest)
            self.store.create(name, data)
        return File(name, len(data), digest, is_encrypted)

    def stored(self, file: File) -> bytes:
        """The verified bytes."""
        if file.inline:
            return _verified(file.name, file.digest, file.inline)
        return read_file(self.store, file.name, file.digest)

    def _content(self, file: File) -> bytes:
        data = self.stored(file)
        if not file.is_encrypted:
            return data
        plain = credentials.decrypt(self.key, data, _CONTEXT) if self.key else None
        if plain is None:
            raise AuthenticationFailed(f"{file.name} is encrypted; {credentials.ADVICE}")
        return plain

    def offsets(self, interval: Interval) -> Offsets:
        file = interval.offsets_file
        return formats.decode(file.name, self.stored(file), Offsets) if file else Offsets()

    def snapshot(self, interval: Interval) -> Iterator[bytes]:
        check_recorded(interval)
        assert interval.snapshot is not None, "it is not the beginning of the log"
        return formats.split_slices(self._content(interval.snapshot))

    def entries(self, interval: Interval) -> Iterator[Entry]:
        """In order, and verified by their hash chain."""
        check_recorded(interval)
        index, chain = interval.start.index, interval.start.chain
        for file in interval.chunks:
            for entry in parse_entries(self._content(file)):
                if entry.index != index + 1 or not verify(entry, chain):
                    raise Corrupted(f"entry {index + 1} in {file.name} breaks the chain")
                yield entry
                index, chain = entry.index, entry.chain
        if index != interval.end.index or chain != interval.end.chain:
            raise Corrupted(f"the entries do not lead to entry {interval.end.index}")

    def unlock(self, origin: Origin, passphrases: Sequence[str]) -> None:
        """Derive the key of an encrypted archive. Raises: AuthenticationFailed, NotInstalled."""
        for each in passphrases:
            key = credentials.derive_key(each, origin.salt)
            if credentials.decrypt(key, origin.key_check, _CONTEXT) is not None:
                self.key = key
                return
        raise AuthenticationFailed(
            f"the passphrase of the log archive {self.store} is wrong"
            if passphrases
            else f"the log archive {self.store} is encrypted; {credentials.ADVICE}"
        )

    def protect(self, origin: Origin, passphrase: str) -> Origin:
        """Encrypt from now on. Raises: NotInstalled."""
        salt = credentials.new_salt()
        self.key = credentials.derive_key(passphrase, salt)
        return replace(origin, salt=salt, key_check=credentials.encrypt(self.key, b"", _CONTEXT))


def check_recorded(interval: Interval) -> None:
    """Raises: Corrupted if the records do not name all that a replay of the interval needs."""
    if not interval.is_replayable:
        raise Corrupted(f"a record of interval {interval.number} is lost") from FileNotFoundError()


def find_archive(paths: Sequence[str | Path]) -> ArchiveRepository | None:
    """None if the paths are not a log archive. Raises: InvalidArgument, and what the store raises."""
    for path in paths:
        if is_s3(path) or (path and "://" not in str(path)):
            with suppress(NotADirectoryError):
                found = ArchiveRepository(open_store(path))
                if found.exists():
                    if len(paths) > 1:
                        raise InvalidArgument("a log archive is read by itself; give no other path")
                    return found
    return None
