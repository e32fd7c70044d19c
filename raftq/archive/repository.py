"""Writes the files of a log archive's intervals, and reads and verifies them.

An interval is a group's snapshot and the entries after it. The archive's records name each of its files
with a SHA-256, and none of its bytes are returned before they match that.

Rules:

1. A file is created, never replaced, so no later write can destroy what a record names.
2. A missing file and an altered one both raise Corrupted, and `is_missing` tells them apart. For an audit,
   the first is a gap and the second a failure.
3. Only the metadata group's log is encrypted, because it holds the users' credentials. The SHA-256 is that
   of the stored bytes, so it can be verified without the passphrase.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from raftq.archive import record_format as formats
from raftq.archive.record_format import ArchivedInterval, ArchiveFile, ArchiveOrigin, FileKind, IntervalOffsets
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.copies.backup import credentials
from raftq.copies.backup.store import Store, read_checked
from raftq.copies.stores.opening import is_s3, open_store
from raftq.errors import AuthenticationFailed, Corrupted, InvalidArgument
from raftq.log.raft.entry import Entry, verify
from raftq.past.cluster import parse_entries

VERSION_1_CATALOG: Final = "archive/catalog"
_CONTEXT: Final = b"raftq log archive"
"""Authenticated with each ciphertext, so that one made for another purpose does not decrypt."""
_NAME_DIGITS: Final = 16
"""How many digits of its SHA-256 a file's name has."""


def is_missing(error: Corrupted) -> bool:
    """Whether a file is absent, as opposed to altered."""
    return isinstance(error.__cause__, FileNotFoundError)


def read_file(store: Store, name: str, digest: str | None = None) -> bytes:
    """Read a file, and verify it by `digest` or, without one, by the checksum in its first line.

    Raises: Corrupted if the file is missing or altered, UnsupportedVersion, and what the store raises.
    """
    try:
        return read_checked(store, name, partial(_verified, name, digest))
    except FileNotFoundError as error:
        raise Corrupted(f"{name} is missing") from error


def read_or_none(store: Store, name: str) -> bytes | None:
    """Read a file without verifying it. Returns None if it is missing."""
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
    """The files of one archive. It is picklable, so that Spark's executors can read them.

    Methods block. Reads raise Corrupted, and all methods raise what the store raises.
    """

    store: Store
    key: bytes = field(default=b"", repr=False)
    """Encrypts the files of the metadata group. It is empty until `unlock` or `protect` is called."""

    def exists(self) -> bool:
        """Whether the store has an archive, even a damaged one, which must not be taken for a new one."""
        names = {f"archive/{name}" for name in self.store.names("archive")}
        if formats.HEAD in names or VERSION_1_CATALOG in names:
            return True
        return bool(self.record_numbers())

    def record_numbers(self) -> list[int]:
        """The numbers of the records that the store lists, ascending."""
        folder = formats.CHAIN_FOLDER
        names = (f"{folder}/{name}" for name in self.store.names(folder))
        matches = map(formats.RECORD_NAME.fullmatch, names)
        return [int(match["number"]) for match in matches if match]

    def encrypts(self, group: GroupId) -> bool:
        return bool(self.key) and group == METADATA_GROUP

    def put(self, group: GroupId, number: int, kind: FileKind, data: bytes) -> ArchiveFile:
        """Store a file of the group's interval `number`."""
        is_encrypted = self.encrypts(group) and kind != "offsets"
        if is_encrypted:
            data = credentials.encrypt(self.key, data, _CONTEXT)
        digest = formats.digest_of(data)
        name = formats.file_name(group, number, kind, digest[:_NAME_DIGITS])
        try:
            self.store.create(name, data)
        except FileExistsError:
            # `create` accepts a file with the same bytes, so this one is damaged. It must be left alone.
            name = formats.file_name(group, number, kind, digest)
            self.store.create(name, data)
        return ArchiveFile(name=name, size=len(data), digest=digest, is_encrypted=is_encrypted)

    def verified_bytes(self, file: ArchiveFile) -> bytes:
        """The bytes as they are stored, which may be encrypted."""
        if file.inline:
            return _verified(file.name, file.digest, file.inline)
        return read_file(self.store, file.name, file.digest)

    def _plaintext(self, file: ArchiveFile) -> bytes:
        data = self.verified_bytes(file)
        if not file.is_encrypted:
            return data
        plain = credentials.decrypt(self.key, data, _CONTEXT) if self.key else None
        if plain is None:
            raise AuthenticationFailed(f"{file.name} is encrypted; {credentials.ADVICE}")
        return plain

    def newest_log_time(self, group: GroupId, data: bytes) -> int:
        """The log time of the last entry in a stored file of entries, or 0 if they cannot be read."""
        plain = credentials.decrypt(self.key, data, _CONTEXT) if self.encrypts(group) else None
        try:
            return max((entry.log_time for entry in parse_entries(plain or data)), default=0)
        except Corrupted:
            return 0

    def offsets(self, interval: ArchivedInterval) -> IntervalOffsets:
        """The offsets that were published in the interval. They are unknown until it is closed."""
        file = interval.offsets_file
        if file is None:
            return IntervalOffsets()
        return formats.decode(file.name, self.verified_bytes(file), IntervalOffsets)

    def snapshot(self, interval: ArchivedInterval) -> Iterator[bytes]:
        check_recorded(interval)
        assert interval.snapshot is not None, "it is not the beginning of the log"
        return formats.split_slices(self._plaintext(interval.snapshot))

    def entries(self, interval: ArchivedInterval) -> Iterator[Entry]:
        """Yield the entries in order, and verify that their hash chain leads from the start to the end.

        Checksums show only that each file is intact. The chain also shows a file that a record has left out.
        """
        check_recorded(interval)
        last_index = interval.start.index
        last_chain = interval.start.chain
        for file in interval.chunks:
            for entry in parse_entries(self._plaintext(file)):
                if entry.index != last_index + 1 or not verify(entry, last_chain):
                    raise Corrupted(f"entry {last_index + 1} in {file.name} breaks the chain")
                yield entry
                last_index = entry.index
                last_chain = entry.chain
        if last_index != interval.end.index or last_chain != interval.end.chain:
            raise Corrupted(f"the entries do not lead to entry {interval.end.index}")

    def unlock(self, origin: ArchiveOrigin, passphrases: Sequence[str]) -> None:
        """Derive the key of an encrypted archive. Raises: AuthenticationFailed, NotInstalled."""
        for passphrase in passphrases:
            key = credentials.derive_key(passphrase, origin.salt)
            if credentials.decrypt(key, origin.key_check, _CONTEXT) is not None:
                self.key = key
                return
        if passphrases:
            raise AuthenticationFailed(f"the passphrase of the log archive {self.store} is wrong")
        raise AuthenticationFailed(f"the log archive {self.store} is encrypted; {credentials.ADVICE}")

    def protect(self, origin: ArchiveOrigin, passphrase: str) -> ArchiveOrigin:
        """Encrypt from now on, and return the origin that `unlock` needs. Raises: NotInstalled."""
        salt = credentials.new_salt()
        self.key = credentials.derive_key(passphrase, salt)
        return replace(origin, salt=salt, key_check=credentials.encrypt(self.key, b"", _CONTEXT))


def check_recorded(interval: ArchivedInterval) -> None:
    """Raise Corrupted if the records do not name all that a replay of the interval needs."""
    if not interval.is_replayable:
        # The cause makes `is_missing` true: the entries are absent, not altered.
        raise Corrupted(f"a record of interval {interval.number} is lost") from FileNotFoundError()


def find_archive(paths: Sequence[str | Path]) -> ArchiveRepository | None:
    """Open the log archive that the paths name, or return None if they name none.

    Raises: InvalidArgument, and what the store raises.
    """
    for path in paths:
        is_local = bool(path) and "://" not in str(path)
        if not (is_s3(path) or is_local):
            continue
        with suppress(NotADirectoryError):
            repository = ArchiveRepository(open_store(path))
            if repository.exists():
                if len(paths) > 1:
                    raise InvalidArgument("a log archive is read by itself; give no other path")
                return repository
    return None


class RecordDamage(NamedTuple):
    """A record that is missing or altered, so that it is unknown which entries it named."""

    text: str
    is_missing: bool = False
    """A missing record makes an audit incomplete, and an altered one makes it fail."""
    until: int | None = None
    """The record named nothing after this time, so an audit of a later span can pass. None if unknown."""

    @classmethod
    def of(cls, error: Corrupted, *, until: int | None = None) -> Self:
        return cls(text=str(error), is_missing=is_missing(error), until=until)
