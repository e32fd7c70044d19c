"""Describes what the damage in a backup costs a restore, and says what the operator can do about it.

A restore gives up needed messages as a recovery does: only with consent, and it lists them in the same words.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from raftq.base.queue_options import SubscriptionSpec
from raftq.base.text.plurals import abridged, counted
from raftq.copies.backup.credentials import Passphrases, SavedUsers, read_users
from raftq.copies.backup.manifest import Manifest, SavedPiece, SavedQueue
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import AccessDenied, Corrupted, InvalidArgument, UnsupportedVersion

_LISTED_RANGES: Final = 10
"""For each partition. The JSON output has all."""
_LISTED_FILES: Final = 3

REFUSALS: Final = (PermissionError, IsADirectoryError, AccessDenied, InvalidArgument)
"""How a working store refuses one file, such as an archived one. It stops only a restore that needs the file."""


@dataclass(frozen=True)
class LostOffsets:
    """The offsets [start, stop) of a partition. `queue` is the name in the backup."""

    queue: str
    partition: int
    start: int
    stop: int


@dataclass(frozen=True)
class LostPartition:
    """A partition whose state is lost. `queue` is the name in the backup."""

    queue: str
    partition: int


@dataclass
class PartitionDamage:
    """The damage in one saved partition, and what a restore makes of it."""

    queue: SavedQueue
    number: int
    files: dict[str, str] = field(default_factory=dict)
    """What is wrong with each damaged object, by its name."""
    salvaged: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """The intact offsets of each damaged piece, by its name."""
    has_unverified_times: bool = False
    lost: list[tuple[int, int]] = field(default_factory=list)
    """The messages that the state needs and that are gone. Without a state, all that were saved."""
    is_state_lost: bool = False
    subscriptions: Sequence[SubscriptionSpec] = ()
    """Those of the queue's other partitions, for a partition that has lost its state."""

    @property
    def has_loss(self) -> bool:
        return self.is_state_lost or bool(self.lost)

    def pieces(self) -> list[SavedPiece]:
        """The pieces to import, each with only its intact offsets."""
        if self.is_state_lost:
            return []
        found = []
        for piece in self.queue.partitions[self.number].pieces:
            if ranges := self.salvaged.get(piece.digest, piece.ranges):
                found.append(SavedPiece(ranges, piece.size, piece.digest))
        return found


@dataclass(kw_only=True)
class RestoreLosses:
    """What a restore has given up. The keys that `raftq cluster recover` has too mean the same."""

    lost_messages: int = 0
    lost: list[LostOffsets] = field(default_factory=list)
    lost_partitions: list[LostPartition] = field(default_factory=list)
    lost_users: bool = False
    lost_backups: list[str] = field(default_factory=list)
    """The newer backups that were passed over, because their manifests are damaged."""

    def add_loss(self, damage: PartitionDamage) -> None:
        name = damage.queue.name
        for start, stop in damage.lost:
            self.lost.append(LostOffsets(name, damage.number, start, stop))
            self.lost_messages += stop - start
        if damage.is_state_lost:
            self.lost_partitions.append(LostPartition(name, damage.number))

    def describe_loss(self) -> Iterator[str]:
        """Describe the loss, in one line for each partition."""
        for name in self.lost_backups:
            yield f"lost backup {name}: its manifest is damaged, so what only it had is missing"
        for each in self.lost_partitions:
            yield (
                f"lost state of queue {each.queue!r}, partition {each.partition}: it begins empty, "
                "without its cursors, and with only the subscriptions of the other partitions or the default one"
            )
        for (queue, partition), rows in groupby(self.lost, lambda row: (row.queue, row.partition)):
            yield f"lost messages of queue {queue!r}, partition {partition}: {_offsets(list(rows))}"
        if self.lost_users:
            yield "lost users: all of the backup's, with their credentials and all quotas"


def _offsets(rows: list[LostOffsets]) -> str:
    listed = [
        str(each.start) if each.stop == each.start + 1 else f"{each.start} to {each.stop - 1}"
        for each in rows[:_LISTED_RANGES]
    ]
    if len(rows) > _LISTED_RANGES:
        listed.append(f"and more up to {rows[-1].stop - 1}")
    count = sum(each.stop - each.start for each in rows)
    return f"offsets {', '.join(listed)} ({count} in all)"


def choose_backup(repository: BackupRepository, name: str | None, *, accept_loss: bool) -> tuple[Manifest, list[str]]:
    """Read the manifest to restore, by default the newest. With `accept_loss`, that is the newest readable one.

    Returns it with the ids of the backups that were passed over.

    Raises: InvalidArgument, Corrupted, UnsupportedVersion.
    """
    try:
        return repository.manifest(name, corrects=True), []
    except Corrupted as error:
        if name:
            raise
        problem = str(error)
    names = repository.backups()
    for position in reversed(range(len(names) - 1)):
        try:
            manifest = repository.manifest(names[position], corrects=True)
        except Corrupted:
            continue
        if accept_loss:
            return manifest, names[position + 1 :]
        raise Corrupted(
            f"{problem}; add --accept-loss or --backup {manifest.name} to restore the newest "
            "readable backup, which lacks what happened after it"
        )
    raise Corrupted(f"{problem}, and {repository.store} has no readable one")


class DamageReport:
    """Collects the damage that one restore meets, in its result. Methods block, and raise what the store raises."""

    def __init__(
        self, repository: BackupRepository, manifest: Manifest, losses: RestoreLosses, warnings: list[str]
    ) -> None:
        self._repository = repository
        self._manifest = manifest
        self._losses = losses
        self._warnings = warnings
        self._costly: dict[str, str] = {}
        """What is wrong with each object whose damage causes a loss."""
        self._queues: dict[str, None] = {}
        """The queues with a loss, in order."""

    def read_users(self, passphrase: Passphrases, *, needs_users: bool) -> SavedUsers:
        """Read the users as `credentials.read_users` does, or return none if their file is damaged."""
        manifest = self._manifest
        is_needed = needs_users and manifest.credentials in ("plain", "encrypted")
        try:
            return read_users(self._repository, manifest, passphrase, needs_users=needs_users, corrects=True)
        except Corrupted as error:
            if is_needed:
                self._losses.lost_users = True
                self._costly[manifest.users] = str(error)
            else:
                self._warn_of_quotas(error)
        except REFUSALS as error:
            if is_needed:
                raise
            self._warn_of_quotas(error)
        return SavedUsers(users={}, queue_quotas={})

    def _warn_of_quotas(self, error: Exception) -> None:
        self._warnings.append(
            f"the file of the users and quotas cannot be used, so any quotas of the queues are not restored: {error}"
        )

    def add(self, damages: Sequence[PartitionDamage]) -> None:
        for each in damages:
            where = f"partition {each.number} of queue {each.queue.name!r}"
            self._losses.add_loss(each)
            if each.has_loss:
                self._costly.update(each.files)
                self._queues[each.queue.name] = None
            else:
                self._warnings.append(
                    f"{where} has damage, but none in a message that is still needed, so only readers may meet a gap: "
                    f"{_problems(each.files)}"
                )
            if each.has_unverified_times and not each.is_state_lost:
                self._warnings.append(f"some messages of {where} may show a wrong time of sending, because of damage")
        for name in self._repository.corrected:
            self._warnings.append(f"{name} has a flipped bit, which the restore has corrected")

    def require_no_loss(self) -> None:
        """Raise Corrupted, with the loss and the remedies, if the restore would lose something."""
        if not self._costly:
            return
        remedies = ["add --accept-loss to restore everything else"]
        if self._losses.lost_users:
            remedies.append("--no-users leaves out the users")
        remedies += self._other_backups()
        raise Corrupted(
            f"backup {self._manifest.name} is damaged: {_problems(self._costly)}; "
            f"{'; '.join(self._losses.describe_loss())}. Nothing was changed; {'; '.join(remedies)}"
        )

    def _other_backups(self) -> list[str]:
        """Name, for each queue with a loss, the newest other backup that has it without the damaged files."""
        repository = self._repository
        usable = repository.objects() - repository.damaged() - self._costly.keys()
        wanted = dict(self._queues)
        advice = []
        for name in reversed(repository.backups()):
            if not wanted or name == self._manifest.name:
                continue
            with suppress(Corrupted, UnsupportedVersion):
                queues = [
                    each.name
                    for each in repository.manifest(name).complete
                    if each.name in wanted and usable.issuperset(each.objects())
                ]
                wanted = {each: None for each in wanted if each not in queues}
                if queues:
                    age = ", but without later messages" if name < self._manifest.name else ""
                    advice.append(f"--backup {name} has {_queues(queues)} in other files{age}")
        if wanted:
            advice.append(f"no other backup here has {_queues(list(wanted))} without damage")
        return advice


def _queues(names: list[str]) -> str:
    noun = "queue" if len(names) == 1 else "queues"
    return f"{noun} {abridged([repr(each) for each in names], _LISTED_RANGES)}"


def _problems(files: dict[str, str]) -> str:
    problems = list(dict.fromkeys(files.values()))
    text = ", ".join(problems[:_LISTED_FILES])
    if len(problems) > _LISTED_FILES:
        text += f", and {counted(len(problems) - _LISTED_FILES, 'other file')}"
    return text
