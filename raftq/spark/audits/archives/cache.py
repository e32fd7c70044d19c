"""Caches an audit's results inside the log archive, so that the next `raftq audit` checks only what is new.

There is one result for each interval, which is a Raft group's snapshot and the entries after it. Its file,
`audits/GROUP-NUMBER`, contains:

    32 bytes  the hash of what was checked: the interval's bounds and the checksums of its files
    32 bytes  the hash of those files' versions, which the store changes at every write
    the rest  the encoded summary; empty if the interval is encrypted and there was no passphrase

If the first hash differs, the interval has grown or been cut, and is checked again. If only the second
differs, as after the archive was copied, the summary is still valid once the files match their checksums.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from raftq.archive.format import ArchivedInterval
from raftq.copies.backup.store import Store
from raftq.errors import RaftqError
from raftq.spark.archived_logs.parts import IntervalPart
from raftq.spark.audits.archives.parts import IntervalOutcome
from raftq.spark.audits.intervals import IntervalSummary

_FOLDER: Final = "audits"
_RESULT_NAME: Final = re.compile(r"\d+-\d+")
_HASH_BYTES: Final = 32


class CachedResult(NamedTuple):
    """What the cache knows about a part, which is the audited range of an interval."""

    summary: bytes | None = None
    """None if there is no usable result."""
    is_current: bool = False
    """Whether none of the part's files has been written or removed since, so that none need be read."""


class ResultCache:
    """The saved results of one archive.

    A result that this audit has saved itself counts even where earlier ones are not trusted, as long as
    its bytes are unchanged.

    Args:
        store: The archive.
        versions: The version of each of the intervals' files. They must be listed before any file is
            read, or a change between the read and the listing would be saved as checked.
        is_trusted: Says whether an earlier audit's result for an interval counts.
    """

    def __init__(
        self, store: Store, versions: Mapping[str, str], is_trusted: Callable[[ArchivedInterval], bool]
    ) -> None:
        self.problem = ""
        """Why results cannot be saved, as in a read-only archive. The audit goes on without saving."""
        self._is_trusted = is_trusted
        self._store = store
        self._versions = versions
        self._stored_names = {f"{_FOLDER}/{name}" for name in store.names(_FOLDER) if _RESULT_NAME.fullmatch(name)}
        self._own_digests: dict[str, bytes] = {}
        """The SHA-256 of each result that this audit has saved."""

    def load(self, part: IntervalPart) -> CachedResult:
        data = self._read_if_trusted(part.interval)
        content_hash = _content_hash(part)
        if not data.startswith(content_hash):
            return CachedResult()
        summary = data[2 * _HASH_BYTES :]
        # An empty summary was saved without the passphrase. An audit that has it must check the entries.
        is_usable = IntervalSummary.decode(summary) is not None if summary else part.is_locked
        if not is_usable:
            return CachedResult()
        files = part.interval.files
        are_files_present = all(file.inline or file.name in self._versions for file in files)
        are_versions_same = data.startswith(content_hash + self._versions_hash(part))
        return CachedResult(summary=summary, is_current=are_files_present and are_versions_same)

    def _read_if_trusted(self, interval: ArchivedInterval) -> bytes:
        """The bytes of the interval's saved result, or no bytes if it has none that counts."""
        name = _result_name(interval)
        is_trusted = self._is_trusted(interval)
        may_count = is_trusted or name in self._own_digests
        if may_count and name in self._stored_names:
            with suppress(FileNotFoundError, PermissionError):
                data = self._store.read(name)
                if is_trusted or sha256(data).digest() == self._own_digests[name]:
                    return data
        return b""

    def save(self, part: IntervalPart, outcome: IntervalOutcome) -> None:
        if self.problem:
            return
        name = _result_name(part.interval)
        if outcome.problem:
            # Damage erases the earlier result, or the next audit would use that and pass again.
            data = b""
        else:
            data = _content_hash(part) + self._versions_hash(part) + outcome.summary
        try:
            self._store.write(name, data)
        except (RaftqError, OSError) as error:
            self.problem = str(error)
        else:
            self._stored_names.add(name)
            self._own_digests[name] = sha256(data).digest()

    def forget_own(self) -> None:
        """From now on, treat the results that this audit has saved so far like those of earlier audits."""
        self._own_digests.clear()

    def keep_only(self, intervals: Iterable[ArchivedInterval]) -> None:
        """Delete the results of all other intervals, if the store allows it."""
        unused = sorted(self._stored_names.difference(map(_result_name, intervals)))
        if unused:
            with suppress(RaftqError, OSError):
                self._store.delete_all(unused)

    def _versions_hash(self, part: IntervalPart) -> bytes:
        return _hash([self._versions.get(file.name) for file in part.interval.files])


def _result_name(interval: ArchivedInterval) -> str:
    return f"{_FOLDER}/{interval.group}-{interval.number:08}"


def _content_hash(part: IntervalPart) -> bytes:
    """Hash everything that the part's summary depends on."""
    interval = part.interval
    digests = [file.digest for file in interval.files]
    return _hash((part.group, part.start, interval.end, part.last, digests, interval.lacks_record))


def _hash(value: object) -> bytes:
    return sha256(msgspec.json.encode(value)).digest()
