"""Reads the queues that a restore is about to import, and works out what their damage costs. It writes nothing.

A damaged piece costs only those of its batches that are damaged, and that the partition's state still needs.
A damaged state costs its partition. Without the state, a waiting message cannot be told from one that was
acknowledged, cancelled or erased, so the partition begins empty, after its last saved offset.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftq.base.env.offload import offload
from raftq.base.ids import PartitionNumber
from raftq.base.limits import KIB, MIB
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import backups
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.structures.ranges import union
from raftq.copies.backup import verify
from raftq.copies.backup.cluster import Progress
from raftq.copies.backup.damage import REFUSALS, PartitionDamage
from raftq.copies.backup.manifest import SavedPartition, SavedPiece, SavedQueue
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.salvage import salvage
from raftq.errors import Corrupted

_KEPT_BYTES_MIN: Final = 16 * KIB
_KEPT_BYTES_TOTAL: Final = 32 * MIB
"""A restore keeps large states decoded up to this total of their stored sizes, and decodes the others again."""

_Key = tuple[int, int]
"""A queue's id in the backup, and a partition number."""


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
