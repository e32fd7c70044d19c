"""Verifies a backup without a cluster: it reads every object, and checks that each partition's state can be
imported and has all the messages that it needs.

`raftq backup verify` runs it. A restore runs the same checks before it changes anything; see `survey.py`.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftq.base.env import loop
from raftq.base.env.offload import set_threads
from raftq.base.ids import PartitionNumber
from raftq.broker.queue.moving import backups
from raftq.broker.queue.moving.pieces import ranges_of
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.copies.backup.cluster import Progress, no_progress
from raftq.copies.backup.manifest import Manifest, SavedPartition, SavedPiece, SavedQueue
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.transfers import THREADS, Transfers
from raftq.errors import Corrupted, RaftqError

_STATE_EXPANSION: Final = 8
"""A decoded state takes several times the memory of its objects."""


class ObjectCheck(NamedTuple):
    """One unit of verification. `run` reads `objects`, and raises Corrupted if they are damaged."""

    where: str
    objects: Sequence[str]
    size: int
    memory: int
    run: Callable[[], object]
    is_state: bool = False


def verify(repository: BackupRepository, manifest: Manifest, progress: Progress = no_progress) -> None:
    """Read the whole backup, on a loop of its own, and mark the damaged or missing objects for the next backup.

    Raises: Corrupted, UnsupportedVersion, and what the store raises.
    """

    def read_piece(_: SavedQueue, number: int, piece: SavedPiece, after: int) -> None:
        check_piece(repository, piece, PartitionNumber(number), after)

    def read_state(queue: SavedQueue, number: int) -> None:
        importable(repository, (queue.id, number), queue.partitions[number])

    async def main() -> list[tuple[ObjectCheck, Corrupted]]:
        set_threads(THREADS)
        read_users = partial(repository.get, manifest.users)
        checks = [ObjectCheck("its users", [manifest.users], 0, 0, read_users)]
        checks += checks_of(manifest.queues, read_piece, read_state)
        return await failures_of(checks, progress)

    marked = repository.damaged().intersection(manifest.objects())
    failures = loop.run(main())
    damaged = {digest for check, _ in failures for digest in check.objects}
    with suppress(RaftqError, OSError):  # The store may be read-only.
        for digest in sorted(marked - damaged):
            repository.unmark(digest)
    if not failures:
        return
    try:
        for digest in sorted(damaged):
            repository.store.write(f"damaged/{digest}", b"")
    except RaftqError, OSError:
        raise _damage(manifest, failures, "`raftq backup create --full`") from None
    raise _damage(manifest, failures, "`raftq backup create`, which copies the damaged part again")


def _damage(manifest: Manifest, failures: list[tuple[ObjectCheck, Corrupted]], remedy: str) -> Corrupted:
    check, error = failures[0]
    more = f" (and {len(failures) - 1} more)" if len(failures) > 1 else ""
    return Corrupted(
        f"backup {manifest.name} is damaged in {check.where}: {error}{more}; make a new one with {remedy}. "
        "Until then, `raftq backup restore` says what the damage costs, and --accept-loss restores the rest"
    )


async def failures_of(checks: list[ObjectCheck], progress: Progress) -> list[tuple[ObjectCheck, Corrupted]]:
    """Run the checks on threads, and return those that failed, in order."""
    done, total = 0, sum(each.size for each in checks)
    found: dict[int, Corrupted] = {}

    def run(at: int) -> None:
        try:
            checks[at].run()
        except Corrupted as error:
            found[at] = Corrupted(str(error))  # Its traceback would keep the data alive.

    def count(size: int) -> None:
        nonlocal done
        done += size
        progress("verifying", done, total)

    transfers = Transfers()
    try:
        for at, check in enumerate(checks):
            await transfers.start(check.memory, partial(run, at), partial(count, check.size))
        await transfers.finish()
    finally:
        transfers.cancel()
    return [(checks[at], found[at]) for at in sorted(found)]


def checks_of(
    queues: Sequence[SavedQueue],
    read_piece: Callable[[SavedQueue, int, SavedPiece, int], None],
    read_state: Callable[[SavedQueue, int], None],
) -> list[ObjectCheck]:
    """One check for each piece and each state of the queues.

    Both callbacks get a queue and a partition number. `read_piece` also gets the end of the piece before.
    """
    found = []
    for queue in queues:
        for number, saved in enumerate(queue.partitions):
            where, stop = f"partition {number} of queue {queue.name!r}", 0
            for piece in saved.pieces:  # A piece is an object with a range of the batches.
                run = partial(read_piece, queue, number, piece, stop)
                found.append(ObjectCheck(where, [piece.digest], piece.size, piece.size, run))
                stop = piece.stop
            size = saved.state_bytes
            load = partial(read_state, queue, number)
            found.append(ObjectCheck(where, saved.state, size, size * _STATE_EXPANSION, load, is_state=True))
    return found


def check_piece(repository: BackupRepository, piece: SavedPiece, number: PartitionNumber, after: int) -> None:
    """Raise Corrupted unless the piece is intact, and begins at or after the offset `after`."""
    if ranges_of(repository.get(piece.digest), number) != piece.ranges:
        raise Corrupted(f"objects/{piece.digest} has other offsets than the manifest says")
    if piece.ranges[0][0] < after:
        raise Corrupted(f"objects/{piece.digest} is out of order")


def importable(repository: BackupRepository, key: tuple[int, int], saved: SavedPartition) -> DetachedPartition:
    """The state to import. Raises: Corrupted, also if it needs a message that the pieces lack."""
    return importable_parts([repository.get(digest) for digest in saved.state], key, saved)


def importable_parts(parts: list[bytes], key: tuple[int, int], saved: SavedPartition) -> DetachedPartition:
    """As `importable`, given the objects of the state."""
    offsets = RangeSet()
    for piece in saved.pieces:
        for start, stop in piece.ranges:
            offsets.add(start, stop)
    # `arrived` has the subscriptions whose batch in transit is in the dead-letter queue's backup already.
    return backups.importable(key, backups.decoded(parts), offsets, saved.arrived)
