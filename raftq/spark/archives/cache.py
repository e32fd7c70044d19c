"""The saved result of each interval: a hash of what was checked, one of its files' versions, the summary."""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from raftq.archive.format import Interval
from raftq.backup.store import Store
from raftq.errors import RaftqError
from raftq.spark.archives.parts import Outcome, Part
from raftq.spark.audits.intervals import Summary

_FOLDER: Final = "audits"
_HASH_BYTES: Final = 32


class Saved(NamedTuple):
    """`is_current` unless a file has been written or removed since."""

    summary: bytes | None = None
    is_current: bool = False


class ResultCache:
    """A result that this audit has saved itself always counts.

    Args:
        store: The archive.
        versions: Those of the intervals' files, listed before any is read. So the next audit notices a later change.
        is_trusted: Whether an earlier audit's result for the interval counts.
    """

    def __init__(
        self, store: Store, versions: Mapping[str, str], is_trusted: Callable[[Interval], bool]
    ) -> None:
        self.problem = ""
        """Why results cannot be saved."""
        self._is_trusted = is_trusted
        self._store = store
        self._versions = versions
        names = (each for each in store.names(_FOLDER) if re.fullmatch(r"\d+-\d+", each))
        self._names = {f"{_FOLDER}/{each}" for each in names}
        self._own: dict[str, bytes] = {}
        """The SHA-256 of each result that this audit has saved."""

    def load(self, part: Part) -> Saved:
        data = self._read(part.interval)
        key, summary = _key(part), data[2 * _HASH_BYTES :]
        is_usable = Summary.decode(summary) is not None if summary else part.is_locked
        if not (data.startswith(key) and is_usable):
            return Saved()
        is_listed = all(each.inline or each.name in self._versions for each in part.interval.files)
        return Saved(summary, is_listed and data.startswith(key + self._version(part)))

    def _read(self, interval: Interval) -> bytes:
        name, is_trusted = _name(interval), self._is_trusted(interval)
        if name in self._names and (is_trusted or name in self._own):
            with suppress(FileNotFoundError, PermissionError):
                data = self._store.read(name)
                if is_trusted or sha256(data).digest() == self._own[name]:
                    return data
        return b""

    def save(self, part: Part, outcome: Outcome) -> None:
        """Damage erases the saved result, or the next audit could pass again."""
        if self.problem:
            return
        name = _name(part.interval)
        data = b"" if outcome.problem else _key(part) + self._version(part) + outcome.summary
        try:
            self._store.write(name, data)
        except (RaftqError, OSError) as error:
            self.problem = str(error)
        else:
            self._names.add(name)
            self._own[name] = sha256(data).digest()

    def forget_own(self) -> None:
        self._own.clear()

    def keep_only(self, intervals: Iterable[Interval]) -> None:
        if unused := sorted(self._names.difference(map(_name, intervals))):
            with suppress(RaftqError, OSError):
                self._store.delete_all(unused)

    def _version(self, part: Part) -> bytes:
        return _hash([self._versions.get(each.name) for each in part.interval.files])


def _name(interval: Interval) -> str:
    return f"{_FOLDER}/{interval.group}-{interval.number:08}"


def _key(part: Part) -> bytes:
    interval = part.interval
    digests = [each.digest for each in interval.files]
    return _hash((part.group, part.start, interval.end, part.last, digests, interval.lacks_record))


def _hash(value: object) -> bytes:
    return sha256(msgspec.json.encode(value)).digest()
