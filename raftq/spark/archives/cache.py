"""The saved result of each interval: a hash of what was checked, one of its files' versions, the summary."""

import re
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from raftq.archive.format import folder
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
    """Lists the files before any is read, so a later change is noticed by the next audit."""

    def __init__(self, store: Store, groups: Iterable[int]) -> None:
        self.problem = ""
        """Why results cannot be saved."""
        self._store = store
        self._names = {
            f"{_FOLDER}/{n}" for n in store.names(_FOLDER) if re.fullmatch(r"\d+-\d+", n)
        }
        self._versions = {
            f"{each}/{name}": version
            for each in map(folder, groups)
            for name, version in store.versions(each).items()
        }

    def load(self, part: Part) -> Saved:
        data = b""
        if _name(part) in self._names:
            with suppress(FileNotFoundError, PermissionError):
                data = self._store.read(_name(part))
        key, summary = _key(part), data[2 * _HASH_BYTES :]
        if not data.startswith(key) or not (Summary.decode(summary) if summary else part.is_locked):
            return Saved()
        is_listed = all(each.name in self._versions for each in part.interval.files)
        return Saved(summary, is_listed and data.startswith(key + self._version(part)))

    def save(self, part: Part, outcome: Outcome) -> None:
        """Damage erases the saved result, or the next audit could pass again."""
        data = b"" if outcome.problem else _key(part) + self._version(part) + outcome.summary
        try:
            if not self.problem:
                self._store.write(_name(part), data)
        except (RaftqError, OSError) as error:
            self.problem = str(error)

    def keep_only(self, parts: Iterable[Part]) -> None:
        if unused := sorted(self._names.difference(map(_name, parts))):
            with suppress(RaftqError, OSError):
                self._store.delete_all(unused)

    def _version(self, part: Part) -> bytes:
        return _hash([self._versions.get(each.name) for each in part.interval.files])


def _name(part: Part) -> str:
    return f"{_FOLDER}/{part.group}-{part.interval.number:08}"


def _key(part: Part) -> bytes:
    return _hash((part.group, part.start, part.interval.end, part.last, part.interval.files))


def _hash(value: object) -> bytes:
    return sha256(msgspec.json.encode(value)).digest()
