"""Works out what the damage in a backup costs a restore, and what the operator can do about it. It writes nothing.

A damaged piece costs only those of its batches that are damaged, and that the partition's state still needs.
A damaged state costs its partition. Without the state, a waiting message cannot be told from one that was
acknowledged, cancelled or erased, so the partition begins empty, after its last saved offset.

A restore gives up needed messages as a recovery does: only with consent, and it lists them in the same words.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base import batch
from raftq.base.env.threads import offload
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.limits import KIB, MIB
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.text.quantities import abridged, counted
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import backups, pieces
from raftq.broker.queue.state.transit import DetachedPartition
from raftq.broker.queue.structures.ranges import union
from raftq.copies.backup import verify
from raftq.copies.backup.cluster_requests import Progress
from raftq.copies.backup.credentials import Passphrases, SavedUsers, read_users
from raftq.copies.backup.repository import BackupRepository, Manifest, SavedPartition, SavedPiece, SavedQueue
from raftq.errors import AccessDenied, Corrupted, InvalidArgument, RaftqError, UnsupportedVersion

_LISTED_RANGES: Final = 10
"""For each partition. The JSON output has all."""
_LISTED_FILES: Final = 3

REFUSALS: Final = (PermissionError, IsADirectoryError, AccessDenied, InvalidArgument)
"""How a working store refuses one file, such as an archived one. It stops only a restore that needs the file."""

_KEPT_BYTES_MIN: Final = 16 * KIB
_KEPT_BYTES_TOTAL: Final = 32 * MIB
"""A restore keeps large states decoded up to this total of their stored sizes, and decodes the others again."""

_Key = tuple[int, int]
"""A queue's id in the backup, and a partition number."""


class SalvagedPiece(NamedTuple):
    """What is left of a piece. `data` is a sound piece with the offsets in `ranges`, unless those are empty."""

    data: bytes
    ranges: list[tuple[int, int]]
    has_unverified_times: bool
    """Whether its table is damaged, which has the times at which the batches were sent."""


def salvage(repository: BackupRepository, piece: SavedPiece, number: int, log_time: int) -> SalvagedPiece:
    """Read what is intact in a piece of this partition, which was captured at `log_time`.

    Raises: what the store raises.
    """
    data = b""
    with suppress(Corrupted):
        data = repository.get_unverified(piece.digest)
    try:
        found = pieces.intact_batches(data)
        has_unverified_times = False
    except RaftqError:
        found = _without_table(data, piece, log_time)
        has_unverified_times = True
    # A file may have been overwritten with another piece, which is sound in itself.
    if not found or not _is_part_of(piece, found, number, data):
        return SalvagedPiece(b"", [], has_unverified_times=False)
    encoded = pieces.encode(found)
    ranges = pieces.ranges_of(encoded, batch.read_header(found[0].data).partition)
    return SalvagedPiece(encoded, ranges, has_unverified_times)


def _is_part_of(piece: SavedPiece, found: list[pieces.CopiedBatch], number: int, data: bytes) -> bool:
    """Whether the batches can be this piece's. A file without any damage of its own cannot."""
    with suppress(RaftqError):
        pieces.decode(data, batch.read_header(found[0].data).partition)
        return False
    for each in found:
        header = batch.read_header(each.data)
        stop = each.base_offset + header.count
        is_listed = any(low <= each.base_offset and stop <= high for low, high in piece.ranges)
        if header.partition != number or not is_listed:
            return False
    return True


def _without_table(data: bytes, piece: SavedPiece, log_time: int) -> list[pieces.CopiedBatch]:
    """The unbroken run of intact batches that ends the piece. Their offsets follow from the manifest's."""
    if len(data) != piece.size:
        return []
    run = _last_run(data)
    table = data[: len(data) - sum(map(len, run))]
    ranges = list(piece.ranges)
    found: list[pieces.CopiedBatch] = []
    time = log_time
    for each in reversed(run):
        if not ranges:
            return []
        start, stop = ranges.pop()
        base = stop - batch.read_header(each).count
        if base < start:
            return []
        if base > start:
            ranges.append((start, base))
        # Times never fall in a log, so the next batch's time stands in for one that cannot be right.
        claimed = pieces.claimed_time(table, base, each)
        if 0 < claimed <= time:
            time = claimed
        found.append(pieces.CopiedBatch(Offset(base), time, each))
    return found[::-1]


def _last_run(data: bytes) -> list[bytes]:
    """The intact batches that follow each other up to the end of the data."""
    run: list[bytes] = []
    position = 0
    while 0 <= position < len(data):
        size = _claimed_size(data, position)
        candidate = memoryview(data)[position : position + size]
        try:
            batch.verify(candidate)
        except RaftqError:
            run = []
            position = data.find(batch.MAGIC, position + 1)
        else:
            run.append(bytes(candidate))
            position += size
    return run


def _claimed_size(data: bytes, position: int) -> int:
    """The size of the batch at `position` according to its unverified header; 0 if there is no room for one."""
    if position + batch.HEADER_BYTES > len(data):
        return 0
    header = batch.Header._make(batch.HEADER_STRUCT.unpack_from(data, position))
    return batch.HEADER_BYTES + header.payload_bytes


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


@dataclass
class SurveyedQueues:
    """What a restore learns from the files before it changes anything."""

    delayed: dict[_Key, int] = field(default_factory=dict)
    """The number of messages that wait for a due time."""
    expired: dict[_Key, int] = field(default_factory=dict)
    """The number of unfinished messages that have expired since the backup."""
    states: dict[_Key, DetachedPartition] = field(default_factory=dict)
    """Some of the importable states. Whoever uses one removes it."""
    damage: dict[_Key, PartitionDamage] = field(default_factory=dict)
    """The damaged partitions, in the order of the queues."""
    needing_level_10: set[tuple[str, str]] = field(default_factory=set)
    """The queues and subscriptions that a cluster at feature level 9 cannot import."""
    jumped: set[str] = field(default_factory=set)
    """The queues that have jumps, which it cannot import either."""


async def survey_queues(
    repository: BackupRepository,
    queues: Sequence[SavedQueue],
    progress: Progress,
    *,
    now: int,
    check_states: Callable[[SurveyedQueues], None],
) -> SurveyedQueues:
    """Read all that a restore of the queues at the time `now` would read.

    `check_states` gets what the intact states say, so that it can refuse before all messages are downloaded.

    Raises: UnsupportedVersion, and what the store and `check_states` raise.
    """
    survey = _Survey(repository, queues, now)
    checks = verify.checks_of(queues, survey.check_piece, survey.check_state)
    states = [each for each in checks if each.is_state]
    await verify.failures_of(states, lambda _, done, total: progress("reading states", done, total))
    check_states(survey.found)
    await verify.failures_of([each for each in checks if not each.is_state], progress)
    for queue in queues:
        if any((queue.id, number) in survey.damage for number in range(len(queue.partitions))):
            await offload(survey.assess, queue)
    return survey.found


def restorable_state(
    repository: BackupRepository, queue: SavedQueue, number: int, damage: PartitionDamage | None
) -> DetachedPartition:
    """The state to import, without the messages that the damage costs. Raises: Corrupted."""
    key = (queue.id, number)
    saved = queue.partitions[number]
    if damage is not None and damage.is_state_lost:
        end = saved.pieces[-1].stop if saved.pieces else 0
        config = QueueConfig.from_map(queue.config)
        return backups.empty(key, config, damage.subscriptions, end=end, now=saved.log_time)
    if damage is None:
        return verify.importable_parts(_state_parts(repository, saved), key, saved)
    captured = backups.decoded(_state_parts(repository, saved))
    return backups.without_lost(key, captured, union(damage.lost), saved.arrived)


def _state_parts(repository: BackupRepository, saved: SavedPartition) -> list[bytes]:
    return [repository.get(digest, corrects=True) for digest in saved.state]


class _Survey:
    """One survey in progress. The checks run on threads, and `assess` after all of them."""

    def __init__(self, repository: BackupRepository, queues: Sequence[SavedQueue], now: int) -> None:
        self._repository = repository
        self._now = now
        self._kept = set(_worth_keeping(queues))
        self._subscriptions: dict[_Key, list[SubscriptionSpec]] = {}
        self._refusals: dict[str, Exception] = {}
        """Why the store does not hand out an object, by its name."""
        self.damage: dict[_Key, PartitionDamage] = {}
        self.found = SurveyedQueues()

    def _damage_of(self, queue: SavedQueue, number: int) -> PartitionDamage:
        return self.damage.setdefault((queue.id, number), PartitionDamage(queue, number))

    def check_piece(self, queue: SavedQueue, number: int, piece: SavedPiece, after: int) -> None:
        try:
            verify.check_piece(self._repository, piece, PartitionNumber(number), after)
        except Corrupted as error:
            log_time = queue.partitions[number].log_time
            left = salvage(self._repository, piece, number, log_time)
            damage = self._damage_of(queue, number)
            damage.files[piece.digest] = str(error)
            damage.salvaged[piece.digest] = left.ranges
            if left.has_unverified_times:
                damage.has_unverified_times = True
        except REFUSALS as error:
            damage = self._damage_of(queue, number)
            damage.files[piece.digest] = f"objects/{piece.digest} cannot be read: {error}"
            damage.salvaged[piece.digest] = []
            self._refusals[piece.digest] = error

    def check_state(self, queue: SavedQueue, number: int) -> None:
        try:
            self._note(queue, restorable_state(self._repository, queue, number, None))
        except Corrupted:
            self._damage_of(queue, number)  # `assess` finds out whether the state itself is damaged.

    def assess(self, queue: SavedQueue) -> None:
        """Work out the loss of each damaged partition of the queue, and note the state that is left."""
        keys = [(queue.id, number) for number in range(len(queue.partitions))]
        damages = [self.damage[key] for key in keys if key in self.damage]
        for damage in damages:
            self._find_loss(damage)
            self._raise_refusal(damage)
        others = [spec for key in keys for spec in self._subscriptions.get(key, ())]
        for damage in damages:
            damage.subscriptions = others
            self.found.damage[queue.id, damage.number] = damage
            state = restorable_state(self._repository, queue, damage.number, damage)
            self._note(queue, state)

    def _find_loss(self, damage: PartitionDamage) -> None:
        key = (damage.queue.id, damage.number)
        saved = damage.queue.partitions[damage.number]
        intact = union(each for piece in damage.pieces() for each in piece.ranges)
        try:
            captured = backups.decoded(_state_parts(self._repository, saved))
            damage.lost = backups.lacking(key, captured, intact, saved.arrived)
        except Corrupted as error:
            damage.is_state_lost = True
            damage.files.update(dict.fromkeys(saved.state, str(error)))
            damage.lost = list(union(each for piece in saved.pieces for each in piece.ranges))
        if not damage.files:
            damage.files.update(dict.fromkeys(saved.state, "its manifest lacks messages"))

    def _raise_refusal(self, damage: PartitionDamage) -> None:
        """Raise the store's error for a needed piece that it has refused. Its messages are not lost."""
        if damage.is_state_lost:
            return
        lost = union(damage.lost)
        for piece in damage.queue.partitions[damage.number].pieces:
            if piece.digest in self._refusals and any(lost.overlaps(*each) for each in piece.ranges):
                raise self._refusals[piece.digest]

    def _note(self, queue: SavedQueue, state: DetachedPartition) -> None:
        partition = state.partition
        key = (queue.id, partition.number)
        self._subscriptions[key] = [each.spec for each in partition.subscriptions.values()]
        for name in partition.subscriptions_needing_level_10():
            self.found.needing_level_10.add((queue.name, name))
        if partition.jumps:
            self.found.jumped.add(queue.name)
        self.found.delayed[key] = backups.delayed_messages(partition)
        saved_at = queue.partitions[partition.number].log_time
        self.found.expired[key] = backups.expiring_messages(partition, after=saved_at, until=self._now)
        if key in self._kept:
            self.found.states[key] = state


def _worth_keeping(queues: Sequence[SavedQueue]) -> Iterator[_Key]:
    budget = _KEPT_BYTES_TOTAL
    for queue in queues:
        for number, saved in enumerate(queue.partitions):
            if _KEPT_BYTES_MIN <= saved.state_bytes <= budget:
                budget -= saved.state_bytes
                yield queue.id, number
