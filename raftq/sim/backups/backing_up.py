"""Makes, prunes and restores the backups of one simulated cluster, with the real backup code.

It also checks that a prune works in a full store, and never deletes the last complete copy of a queue.
"""

import random
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.client.client import AsyncClient
from raftq.copies.backup.cluster import Progress, no_progress
from raftq.copies.backup.create import create
from raftq.copies.backup.manifest import Manifest
from raftq.copies.backup.prune import prune
from raftq.copies.backup.repository import BackupRepository, check_present
from raftq.copies.backup.restore import restore
from raftq.errors import QueueNotFound
from raftq.sim.backups.sites import OPERATOR, Cluster, OperatorCommand, during, knows, repeated
from raftq.sim.backups.store import MemoryStore
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.workload import EXPECTED

STRAY: Final = b"stray"
"""What a client sends to a queue whose restore has not finished."""
_HASTY_SECONDS: Final = 0.5
_SPACE_ONE_IN: Final = 4


class SimBackups:
    """The backups in one in-memory store. Every method may raise ViolationError."""

    def __init__(self, choose: random.Random) -> None:
        self.keep = 1
        """How many backups a prune keeps."""
        self._choose = choose
        self._store = MemoryStore()
        self._repository = BackupRepository(self._store)

    def has(self, manifest: Manifest) -> bool:
        return manifest.name in self._repository.backups()

    async def create(self, client: AsyncClient, progress: Progress = no_progress) -> Manifest:
        """Make a backup, and prune the older ones. Raises: RaftqError."""
        manifest = await create(client, self._repository, progress=progress)
        self._prune(client)
        return manifest

    def _prune(self, client: AsyncClient) -> None:
        """Prune, usually with the store full. First delete the locks of killed commands, as an operator would."""
        store, repository, before = self._store, self._repository, self._whole_queues()
        store.delete_all([f"locks/{name}" for name in store.names("locks")])
        has_space = self._choose.randrange(_SPACE_ONE_IN) == 0
        store.files_max = None if has_space else len(store.files) - 2
        try:
            prune(repository, self.keep, client._outside)  # noqa: SLF001
        except OSError as error:
            raise ViolationError(f"prune cannot free space: {error}") from None
        store.files_max = None
        # `incomplete` names the queues that the newest backup does not have in full.
        needs_older_backup = before.intersection(repository.manifest().incomplete)
        lost = needs_older_backup - self._whole_queues()
        if lost:
            raise ViolationError(f"prune has deleted the last complete copy of {min(lost)}")

    def _whole_queues(self) -> set[str]:
        """The queues that some backup has in full. Raises: Corrupted if one lacks a file."""
        found, repository = set[str](), self._repository
        sizes = repository.sizes()
        for manifest in map(repository.manifest, repository.backups()):
            check_present(manifest, sizes)
            found |= {each.name for each in manifest.queues}.difference(manifest.incomplete)
        return found

    async def restore(self, site: Cluster, manifest: Manifest, names: Mapping[str, str] | None = None) -> None:
        """Restore these queues under their new names; by default all, and the users."""
        attempt = partial(self._restore, manifest, names)
        with during("restore"):  # Any error of raftq in the block is a violation.
            await repeated(partial(OperatorCommand(OPERATOR, site).run, attempt))

    async def begin_restore(
        self, site: Cluster, manifest: Manifest, queue: str, names: Mapping[str, str] | None = None
    ) -> None:
        """Kill a restore as soon as the target cluster has the queue, and then try to send to that queue."""

        async def send(client: AsyncClient) -> None:
            with suppress(*EXPECTED, QueueNotFound):
                await client.send(queue, STRAY)

        with during("restore"):
            await OperatorCommand(OPERATOR, site).interrupt(
                partial(self._restore, manifest, names), partial(knows, site, queue)
            )
            await OperatorCommand(OPERATOR, site, timeout=_HASTY_SECONDS).run(send)

    async def _restore(self, manifest: Manifest, names: Mapping[str, str] | None, client: AsyncClient) -> None:
        await restore(
            client,
            self._repository,
            manifest,
            names=names,
            skip_existing=True,
            accept_clock=True,  # The source's clock may have jumped ahead.
            if_expired="shift" if manifest.cut_at % 2 else "expire",  # A repeated restore makes the same choice.
        )
