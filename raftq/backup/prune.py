"""Deletes old backups, and the objects that no remaining backup needs."""

from typing import Final, NamedTuple

from raftq.backup.repository import Repository, check_present, check_unmarked
from raftq.client.ports import Outside
from raftq.errors import InvalidArgument

_DELETES_PER_RENEWAL: Final = 1_000


class Pruned(NamedTuple):
    """The ids of the backups, and the number of deleted objects."""

    kept: list[str]
    deleted: list[str]
    objects: int


def prune(repository: Repository, keep: int, outside: Outside, *, dry_run: bool = False) -> Pruned:
    """Keep the newest `keep` backups. Nothing is deleted if one of those lacks an object, or if
    `verify` has found the newest damaged.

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
        for name in names[-keep:]:
            lock.confirm()
            manifest = repository.manifest(name)
            check_present(manifest, sizes)
            if name == names[-1]:
                check_unmarked(manifest, damaged)
            unused.difference_update(manifest.objects())
            unused_marks.difference_update(manifest.objects())
        # In this order, so that no listed backup lacks an object, and no damaged object its mark.
        doomed = {"backups": names[:-keep], "objects": unused, "damaged": unused_marks}
        for folder, found in () if dry_run else doomed.items():
            files = [f"{folder}/{name}" for name in sorted(found)]
            for at in range(0, len(files), _DELETES_PER_RENEWAL):
                lock.confirm()
                repository.store.delete_all(files[at : at + _DELETES_PER_RENEWAL])
    return Pruned(names[-keep:], names[:-keep], len(unused))
