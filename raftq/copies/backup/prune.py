"""`raftq backup prune`: deletes old backups, and the objects that no remaining backup needs."""

from typing import Final, NamedTuple

from raftq.client.ports import Outside
from raftq.copies.backup.locks import StoreLock
from raftq.copies.backup.manifest import Manifest
from raftq.copies.backup.repository import BackupRepository, check_present, check_unmarked
from raftq.errors import Busy, Corrupted, InvalidArgument

_DELETES_PER_RENEWAL: Final = 1_000


class PruneResult(NamedTuple):
    """The result of a prune: the ids of the kept and the deleted backups, and the number of deleted objects."""

    kept: list[str]
    deleted: list[str]
    objects: int


def prune(repository: BackupRepository, keep: int, outside: Outside, *, dry_run: bool = False) -> PruneResult:
    """Keep the newest `keep` backups, and those that have what these lack; see `_still_needed`.

    Nothing is deleted if one of those lacks an object, or if `verify` has found the newest damaged.

    Raises: Busy, Corrupted, InvalidArgument, UnsupportedVersion, and what the store raises.
    """
    if keep < 1:
        raise InvalidArgument("keep at least one backup")
    if not repository.backups():
        raise InvalidArgument(f"{repository.store} has no complete backup")
    with repository.locked("prune", outside.clock.wall, outside.entropy.bits(64)) as lock:
        # Objects first: what a backup writes after this listing is never deleted.
        sizes, damaged, names = repository.sizes(), repository.damaged(), repository.backups()
        unused, unused_marks = set(sizes), set(damaged)
        needed = _still_needed(repository, names, keep, sizes.keys() - damaged, lock)
        deleted = [name for name in names[:-keep] if name not in needed]
        kept = sorted(set(names).difference(deleted))
        for name in kept:
            lock.confirm()
            if name == names[-1]:
                manifest = repository.manifest(name)
                check_present(manifest, sizes)
                check_unmarked(manifest, damaged)
            else:
                manifest = _earlier(repository, name, sizes)
            unused.difference_update(manifest.objects())
            unused_marks.difference_update(manifest.objects())
        # In this order, so that no listed backup lacks an object, and no damaged object its mark.
        doomed = {"backups": deleted, "objects": unused, "damaged": unused_marks}
        for folder, found in () if dry_run else doomed.items():
            _delete(repository, [f"{folder}/{name}" for name in sorted(found)], names[-1], lock)
    return PruneResult(kept, deleted, len(unused))


def _still_needed(
    repository: BackupRepository, names: list[str], keep: int, usable: set[str], lock: StoreLock
) -> set[str]:
    """The backups that unfinished restores need, and the newest complete copy of each incomplete queue.

    That is a queue which one of the newest `keep` backups lists as incomplete. If its newest copy has
    objects that are not `usable`, the copy before that is needed too. If those backups have no
    queue at all, as between the steps of a runbook, the newest one that has a queue is needed.
    """
    needed = set(repository.manifest(names[-1]).restoring_from)
    wanted, found = set[str](), set[str]()
    for age, name in enumerate(reversed(names)):
        if age >= keep and found and wanted <= found:
            break
        lock.confirm()
        try:
            manifest = repository.manifest(name)
        except Corrupted:
            continue
        if age < keep:
            wanted.update(manifest.incomplete)
        for queue in manifest.complete:
            if not found or (queue.name in wanted and queue.name not in found):
                needed.add(name)
            if usable.issuperset(queue.objects()):
                found.add(queue.name)
    return needed


def _delete(repository: BackupRepository, files: list[str], newest: str, lock: StoreLock) -> None:
    """Delete files in steps, confirming the lock before each.

    A full store has no space for the lock, so the steps start small until it can be written.

    Raises: Busy if a backup was made meanwhile, which may use these files.
    """
    done = 0
    while done < len(files):
        count = _DELETES_PER_RENEWAL if lock.confirm() else min(done + 1, _DELETES_PER_RENEWAL)
        if repository.backups()[-1:] != [newest]:
            raise Busy(f"a backup was made in {repository.store} while the command ran; repeat it")
        repository.store.delete_all(files[done : done + count])
        done += count


def _earlier(repository: BackupRepository, name: str, sizes: dict[str, int]) -> Manifest:
    """Read and check the manifest of a kept backup other than the newest. Raises: Corrupted."""
    try:
        manifest = repository.manifest(name)
        check_present(manifest, sizes)
    except Corrupted as error:
        raise Corrupted(f"{error}, so nothing was pruned; to give up that backup, delete backups/{name}") from None
    return manifest
