"""Deletes old backups, and the objects that no remaining backup needs."""

from typing import Final, NamedTuple

from raftq.backup.manifest import Manifest
from raftq.backup.repository import Repository, check_present, check_unmarked
from raftq.client.ports import Outside
from raftq.errors import Corrupted, InvalidArgument

_DELETES_PER_RENEWAL: Final = 1_000


class Pruned(NamedTuple):
    """The ids of the backups, and the number of deleted objects."""

    kept: list[str]
    deleted: list[str]
    objects: int


def prune(repository: Repository, keep: int, outside: Outside, *, dry_run: bool = False) -> Pruned:
    """Keep the newest `keep` backups, and those that were being restored when the newest was made.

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
        needed = repository.manifest(names[-1]).restoring_from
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
            files = [f"{folder}/{name}" for name in sorted(found)]
            for at in range(0, len(files), _DELETES_PER_RENEWAL):
                lock.confirm()
                repository.store.delete_all(files[at : at + _DELETES_PER_RENEWAL])
    return Pruned(kept, deleted, len(unused))


def _earlier(repository: Repository, name: str, sizes: dict[str, int]) -> Manifest:
    """A kept backup other than the newest. Raises: Corrupted."""
    try:
        manifest = repository.manifest(name)
        check_present(manifest, sizes)
    except Corrupted as error:
        raise Corrupted(
            f"{error}, so nothing was pruned; to give up that backup, delete backups/{name}"
        ) from None
    return manifest
