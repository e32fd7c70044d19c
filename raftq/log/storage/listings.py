"""Keeps the log files that a remote tool has listed, and holds a lease on, readable while compaction goes on.

A listed file that the log deletes gets a temporary name until its last listing ends, so a restart
removes it. The two small manifests, `horizon` and `kept`, are replaced in place, so a listing has copies.
"""

from collections.abc import Hashable, Iterable
from contextlib import closing, suppress
from typing import Final, NamedTuple

from raftq.base.env import Disk
from raftq.log.storage.small_file import TEMPORARY

_COPIED: Final = ("horizon", "kept")


class FileListing(NamedTuple):
    """The files that a replica had when one reader listed them."""

    names: dict[str, str]
    """The current name of each file, by the name under which it was listed."""
    copies: dict[str, bytes]
    tail: tuple[str, int]
    """The segment that was being written, and its length."""


class FileListings:
    """The listings of one replica's directory, by reader."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._listings: dict[Hashable, FileListing] = {}
        self._deferred: dict[str, int] = {}
        self._serial = 0

    @property
    def deferred_bytes(self) -> int:
        """The size of the files that only listings need."""
        return sum(self._deferred.values())

    def deferred_bytes_of(self, reader: Hashable) -> int:
        """The part of `deferred_bytes` that this reader has listed. Others may have listed it too."""
        names = self._listings[reader].names.values()
        return sum(self._deferred.get(name, 0) for name in names)

    def get(self, reader: Hashable) -> FileListing | None:
        return self._listings.get(reader)

    def add(self, reader: Hashable, names: Iterable[str], tail: tuple[str, int]) -> None:
        """Record a reader's listing, and copy the files that are replaced in place. Raises: OSError."""
        listing = FileListing({name: name for name in names}, {}, tail)
        for name in _COPIED:
            if name in listing.names:
                with closing(self._disk.open(self._path(name))) as file:
                    listing.copies[name] = bytes(file.read(0, file.size()))
        self._listings[reader] = listing

    def retain(self, readers: Iterable[Hashable]) -> None:
        """End the listings of all other readers."""
        left = {each: self._listings[each] for each in readers if each in self._listings}
        if len(left) == len(self._listings):
            return
        self._listings = left
        needed = {name for listing in left.values() for name in listing.names.values()}
        for name in [name for name in self._deferred if name not in needed]:
            del self._deferred[name]
            with suppress(OSError):  # The next start removes it.
                self._disk.discard(self._path(name))

    def having(self, name: str) -> list[FileListing]:
        """The listings with the file that has this name now."""
        return [each for each in self._listings.values() if each.names.get(name) == name]

    def discard(self, name: str) -> None:
        """Remove a file from the log. Raises: OSError."""
        if listings := self.having(name):
            self._serial += 1
            deferred = f"leased-{self._serial}{TEMPORARY}"
            with suppress(OSError):
                with closing(self._disk.open(self._path(name))) as file:
                    size = file.size()
                self._disk.rename(self._path(name), self._path(deferred))
                self._deferred[deferred] = size
                for listing in listings:
                    listing.names[name] = deferred
                return
        self._disk.discard(self._path(name))

    def _path(self, name: str) -> str:
        return f"{self._directory}/{name}"
