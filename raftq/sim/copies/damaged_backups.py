"""Makes backups of the primary, damages their files, and checks what a restore brings back.

Which messages a file has is found by searching it for their bodies, so no code of the backup decides that.
"""

import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository, Manifest
from raftq.copies.backup.restore import restore
from raftq.errors import Corrupted
from raftq.sim.backups.copy_sites import MemoryStore, repeated
from raftq.sim.copies.recorded_clients import (
    BODY_PREFIX,
    ClientRecord,
    Findings,
    Moment,
    check_usable,
    consume_copy,
    run_command,
)
from raftq.sim.operators.site import SimSite

_HOLD: Final = "raftq-mirror-simulated"

_Offsets = Mapping[str, set[int]]
"""Some offsets of each queue, by its name."""


class _Backup(NamedTuple):
    """A backup, and the moment at which it was made."""

    manifest: Manifest
    moment: Moment


class BackupArchive:
    """The backups in one store, which share their files. Every method may raise ViolationError."""

    def __init__(
        self,
        primary: SimSite,
        start_site: Callable[[], SimSite],
        record: ClientRecord,
        findings: Findings,
        choose: random.Random,
    ) -> None:
        self._primary = primary
        self._start_site = start_site
        self._record = record
        self._findings = findings
        self._choose = choose
        self._store = MemoryStore()
        self._repository = BackupRepository(self._store)
        self._backups: list[_Backup] = []
        self._originals: dict[str, bytes] = {}
        """What each file had before it was damaged."""

    async def back_up(self) -> None:
        """Make a backup, while one queue has the hold of a mirror without --standby."""
        name = self._choose.choice(sorted(self._record.present))
        hold: ops.OfHold = {"name": name, "hold": _HOLD}
        has_hold = self._choose.randrange(3) == 0

        async def back_up(client: AsyncClient) -> Manifest:
            if has_hold:
                await client._call(ops.SET_HOLD(offsets=[], target="", **hold))  # noqa: SLF001
            manifest = await repeated(partial(create, client, self._repository))
            if has_hold:
                await client._call(ops.REMOVE_HOLD(**hold))  # noqa: SLF001
            return manifest

        self._findings.count("backups")
        manifest = await run_command(self._primary, "a backup", back_up)
        self._backups.append(_Backup(manifest, self._record.present))

    def damage_file(self) -> None:
        """Flip a bit in a file of messages that the last backup lists, or delete that file."""
        files = self._store.files
        paths = [
            path
            for path in _paths(self._backups[-1].manifest)
            if BODY_PREFIX in files.get(path, b"") and not self._is_damaged(path)
        ]
        if not paths:
            return
        self._findings.count("damaged files")
        path = self._choose.choice(paths)
        self._originals[path] = files.pop(path)
        if self._choose.randrange(2):
            data = bytearray(self._originals[path])
            data[self._choose.randrange(len(data))] ^= 1 << self._choose.randrange(8)
            files[path] = bytes(data)

    def _is_damaged(self, path: str) -> bool:
        """A later backup may have written the file again."""
        return path in self._originals and self._store.files.get(path) != self._originals[path]

    async def restore(self, *, is_latest: bool) -> None:
        """Restore the last backup, or any, into a new cluster, and check the result."""
        backup = self._backups[-1] if is_latest else self._choose.choice(self._backups)
        site = self._start_site()
        await run_command(site, "a restore", partial(self._restore, backup))
        site.kill(*site.nodes)

    async def _restore(self, backup: _Backup, client: AsyncClient) -> None:
        damaged = [self._originals[path] for path in _paths(backup.manifest) if self._is_damaged(path)]
        at_risk = _unfinished_in(damaged, backup.moment)
        try:
            await restore(client, self._repository, backup.manifest)
        except Corrupted as error:
            if not at_risk:
                self._findings.report("needless refusal", str(error))
            else:
                await self._restore_with_loss(backup, at_risk, client)
            return
        self._findings.count("restores despite damage" if damaged else "restores")
        await self._check_restored(backup.moment, client)

    async def _restore_with_loss(self, backup: _Backup, at_risk: _Offsets, client: AsyncClient) -> None:
        """Exactly the listed messages must be missing, and each must have been in a damaged file."""
        self._findings.count("restores with a loss")
        result = await restore(client, self._repository, backup.manifest, accept_loss=True)
        if not result.lost:
            self._findings.report("needless refusal", "with accept_loss, the restore lists no loss")
        remaining = dict(backup.moment)
        for lost in result.lost:
            offsets = range(lost.start, lost.stop)
            if not at_risk.get(lost.queue, set()).issuperset(offsets):
                self._findings.report("needless loss", f"{lost} has intact or finished messages")
                return
            remaining[lost.queue] = remaining[lost.queue].with_state(offsets, "discarded")
        await self._check_restored(remaining, client)

    async def _check_restored(self, moment: Moment, client: AsyncClient) -> None:
        names = {each.name for each in await client.list_queues()}
        if names != moment.keys():
            self._findings.report("wrong restore", f"{sorted(names)} in place of {sorted(moment)}")
            return
        for name, queue in moment.items():
            copy = await consume_copy(client, name)
            if difference := copy.difference(queue):
                self._findings.report("wrong restore", f"{name}: {difference}")
        await check_usable(client, moment, self._findings, "restored")


def _paths(manifest: Manifest) -> list[str]:
    return [f"objects/{digest}" for digest in manifest.objects()]


def _unfinished_in(files: list[bytes], moment: Moment) -> _Offsets:
    """Find the unfinished messages whose bodies are in these files. Queues without one are left out."""
    found: dict[str, set[int]] = {}
    for name, queue in moment.items():
        for offset, message in queue.unfinished.items():
            if any(message.body in data for data in files):
                found.setdefault(name, set()).add(offset)
    return found
