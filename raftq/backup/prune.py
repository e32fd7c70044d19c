"""Deletes old backups, and the objects that no remaining backup needs."""

from typing import Final, NamedTuple

from raftq.backup.repository import Repository
from raftq.client.ports import Outside
from raftq.errors import InvalidArgument

_DELETES_PER_RENEWAL: Final = 100


class Pruned(NamedTuple):
    """The ids of the backups, and the number of deleted objects."""

    kept: list[str]
    deleted: list[str]
    objects: int


def prune(repository: Repository, keep: int, outside: Outside, *, dry_run: bool = False) -> Pruned:
    """Keep the newest `keep` backups. Nothing is deleted if one of those lacks an object.

    Raises: Busy, Corrupted, InvalidArgument, UnsupportedVersion, OSError.
    """
    if keep < 1:
        raise InvalidArgument("keep at least one backup")
    if not repository.backups():
        raise InvalidArgument(f"{repository.store} has no complete backup")
    with repository.locked("prune", outside.clock.wall, outside.entropy.bits(64)) as renew_lock:
        # Objects first: what a backup writes after this listing is never deleted.
        unused, names = repository.objects(), repository.backups()
        for name in names[-keep:]:
            manifest = repository.manifest(name)
            repository.check_present(manifest)
            unused.difference_update(manifest.objects())
        files = [f"backups/{name}" for name in names[:-keep]]
        files += [f"objects/{name}" for name in sorted(unused)]
        for count, name in enumerate([] if dry_run else files):
            if not count % _DELETES_PER_RENEWAL:
                renew_lock()
            repository.store.delete(name)
    return Pruned(names[-keep:], names[:-keep], len(unused))
