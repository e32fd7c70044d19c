"""Defines a backup's manifest: the file that lists all objects that the backup needs.

It is a line with the SHA-256 of the rest, which is JSON. Times are microseconds since 1970.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from raftq.base import last_release
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.errors import Corrupted, QueueNotFound, UnsupportedVersion

_FORMAT: Final = 1
_ID_FORMAT: Final = "%Y%m%dT%H%M%S.%fZ"
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MICROSECOND: Final = timedelta(microseconds=1)

Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
"""The name of an object: the SHA-256 of its bytes."""

Protection = Literal["none", "plain", "encrypted", "omitted"]
"""How a backup keeps the users' credentials; "none" if the cluster had no users."""

Needs = Literal["none", "one", "all"]
"""How many of its queues a backup must have in full."""


class SavedPiece(Struct, frozen=True, array_like=True):
    """An object with some batches of one partition; see `raftq.broker.queue.moving.pieces`.

    `ranges` are their offsets.
    """

    ranges: Annotated[list[tuple[int, int]], Meta(min_length=1)]
    size: int
    digest: Digest
    live: int = 0
    """How many of its messages were still needed when it was last rewritten; 0 if it never was."""

    @property
    def stop(self) -> int:
        return self.ranges[-1][1]


class SavedPartition(Struct):
    """One partition in a backup. `pieces` have its messages, and the objects in `state` its captured state."""

    log_time: int
    pieces: list[SavedPiece]
    state: list[Digest]
    state_bytes: int
    arrived: list[str]
    """The subscriptions that were forwarding a batch which this backup's dead-letter queue already has."""


class SavedQueue(Struct):
    """One queue in a backup. `config` is its stored configuration."""

    id: int
    name: str
    config: dict[str, Any]
    partitions: list[SavedPartition]
    groups: list[int] = []
    family: int = 0
    """With `reach`, how transactions tie it to other queues (`raftq.broker.metadata.transactions`); 0 if none do."""
    reach: int = 0
    creator: str | None = None
    """The user whose quota it counts against; empty if there is none. None if the backup records no creators."""
    newer_config: dict[str, Any] | UnsetType = UNSET
    """Only in the file: the part of `config` with which release 0.9.0 could not restore the queue."""

    @property
    def size(self) -> int:
        return sum(each.state_bytes + sum(p.size for p in each.pieces) for each in self.partitions)

    def objects(self) -> Iterator[str]:
        for partition in self.partitions:
            yield from (piece.digest for piece in partition.pieces)
            yield from partition.state


class _Versioned(Struct, kw_only=True):
    format: int = _FORMAT


class Manifest(_Versioned):
    """The contents of one backup. It has all that was confirmed before the time `cut_at`.

    `users` names the object with the users, their credentials and master keys, and the quotas.
    """

    cluster: str
    cut_at: int
    is_secured: bool
    settings: dict[str, Any]
    users: Digest
    queues: list[SavedQueue]
    incomplete: list[str] = []
    """The queues whose messages it lacks: standbys, those that were being restored or moved, and
    those to which a deleted queue was still forwarding."""
    credentials: Protection = "plain"
    restoring_from: list[str] = []
    """The backups that the restores of those queues need."""
    follows: int = 0
    """The time in the id of the backup before it."""
    schedules: list[list[Any]] | UnsetType = UNSET
    """The records of schedules, as the catalog has them."""

    @property
    def name(self) -> str:
        """The backup's id. Ids sort in the order of the backups, also if a clock was wrong."""
        time = _EPOCH + max(self.cut_at, self.follows + 1) * _MICROSECOND
        return time.strftime(_ID_FORMAT)

    @property
    def size(self) -> int:
        return sum(each.size for each in self.queues)

    @property
    def complete(self) -> list[SavedQueue]:
        """The users' queues that it has in full."""
        left_out = {*SYSTEM_QUEUES, *self.incomplete}
        return [each for each in self.queues if each.name not in left_out]

    def objects(self) -> Iterator[str]:
        yield self.users
        for queue in self.queues:
            yield from queue.objects()


def lacking(manifest: Manifest) -> str:
    """Says which queues are incomplete, and what to do."""
    return (
        f"the messages of {', '.join(manifest.incomplete)}: they are standby queues, or a restore, "
        "a move or a forced delete that forwards to them had not finished. Back up the primary, "
        "or finish it (see `raftq queue moves`) "
        "and back up again"
    )


def check_complete(manifest: Manifest, needs: Needs, subject: str) -> None:
    """Raise QueueNotFound if the backup has fewer complete queues than it `needs`.

    The error's text begins with `subject`. A cluster without queues lacks nothing.
    """
    if manifest.incomplete and (needs == "all" or (needs == "one" and not manifest.complete)):
        raise QueueNotFound(f"{subject} {lacking(manifest)}")


def time_in(name: str) -> int:
    """The time in a backup's id."""
    return (datetime.strptime(name, _ID_FORMAT).replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


def _as_written(queue: SavedQueue) -> SavedQueue:
    known = last_release.without_newer_options(queue.config)
    newer = {name: value for name, value in queue.config.items() if name not in known}
    return replace(queue, config=known, newer_config=newer or UNSET)


def _as_read(queue: SavedQueue) -> SavedQueue:
    return replace(queue, config=queue.config | (queue.newer_config or {}), newer_config=UNSET)


def encode(manifest: Manifest) -> bytes:
    body = msgspec.json.encode(replace(manifest, queues=list(map(_as_written, manifest.queues))))
    return sha256(body).hexdigest().encode() + b"\n" + body


def decode(name: str, data: bytes) -> Manifest:
    """Verify and decode the manifest of the backup `name`. Raises: Corrupted, UnsupportedVersion."""
    checksum, _, body = data.partition(b"\n")
    if checksum != sha256(body).hexdigest().encode():
        raise Corrupted(f"the manifest of backup {name} does not match its checksum")
    try:
        if (version := msgspec.json.decode(body, type=_Versioned).format) != _FORMAT:
            raise UnsupportedVersion(f"backup {name} has format {version}; upgrade raftq")
        found = msgspec.json.decode(body, type=Manifest)
    except msgspec.DecodeError as error:
        raise Corrupted(f"the manifest of backup {name} cannot be read: {error}") from error
    if found.name != name:
        raise Corrupted(f"the manifest of backup {name} is that of {found.name}")
    return replace(found, queues=list(map(_as_read, found.queues)))
