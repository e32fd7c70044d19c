"""Runs the mirror, fills the standby's disk, and promotes. Each outcome is checked against `expectations.py`."""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.copies.standby.mirror import StandbyMirror
from raftq.errors import ClusterMismatch, InvalidArgument, QueueExists
from raftq.sim.backups.sites import MIRROR, OperatorCommand, during, repeated
from raftq.sim.copies.application import NAMES
from raftq.sim.copies.commands import run_command
from raftq.sim.copies.expectations import StandbyExpectations
from raftq.sim.copies.inspection import CopiedQueue, check_usable, consume_copy
from raftq.sim.copies.record import ClientRecord, Findings, RecordedQueue
from raftq.sim.environment.disk import UNLIMITED_BYTES
from raftq.sim.environment.loop import MICROS
from raftq.sim.operators.site import SimSite
from raftq.sim.workloads.side_load import watched

_CATCH_UP_SECONDS: Final = 40
_POLL_SECONDS: Final = 0.3
_LAG_ERROR_US: Final = 100_000
"""The lag comes from the clocks of two machines, and a response takes time."""


class StandbyOperator:
    """The operator of the mirror and of the standby's cluster. Every method may raise ViolationError."""

    def __init__(self, *, primary: SimSite, standby: SimSite, record: ClientRecord, findings: Findings) -> None:
        self.expectations = StandbyExpectations(record)
        self._site = standby
        self._record = record
        self._findings = findings
        self._process = OperatorCommand(MIRROR, primary, standby)
        self._mirror: StandbyMirror | None = None
        self._mirroring: asyncio.Task[None] | None = None
        self._is_full = False

    # --- The mirror ----------------------------------------------------------------------------

    def start_mirror(self) -> None:
        """Start the mirror, unless it is running."""
        if self._mirroring is None or self._mirroring.done():
            self._site.loop.record("the mirror starts")
            self._mirror = None
            self.expectations.note_mirror_start()
            self._mirroring = watched(self._process.spawn(self._follow))

    def stop_mirror(self) -> None:
        self._site.loop.record("the mirror is stopped")
        self._process.kill()
        self._mirroring = None
        self.expectations.note_mirror_stop()

    async def _follow(self, primary: AsyncClient, standby: AsyncClient) -> None:
        """Mirror until no queue can be followed, or until a recovery gives the primary another id."""
        self._mirror = StandbyMirror(primary, standby, ",".join(NAMES))
        with during("mirroring"):
            try:
                await repeated(self._mirror.run)
            except (QueueExists, ClusterMismatch) as error:
                self._site.loop.record(f"the mirror exits: {error}")
        self.expectations.note_mirror_stop()
        await primary.close()
        await standby.close()

    def _problem(self, name: str) -> str | None:
        """Why the mirror says that it leaves a standby as it is, if it does."""
        return None if self._mirror is None else self._mirror.progress.problems.get(name)

    async def catch_up(self) -> list[str]:
        """Run the mirror until each standby is current, or is left as it is for a reason. Return the latter."""
        return await run_command(self._site, "a wait for the mirror", self._catch_up)

    async def _catch_up(self, client: AsyncClient) -> list[str]:
        loop = self._site.loop
        began = loop.now
        pending = list(NAMES)
        left: list[str] = []
        while pending and loop.now < began + _CATCH_UP_SECONDS * MICROS:
            self.start_mirror()
            await asyncio.sleep(_POLL_SECONDS)
            lag_us_max = loop.now - began - _LAG_ERROR_US
            rows = await _list_standbys(client)
            for name in tuple(pending):
                if self._is_current(name, rows.get(name), lag_us_max):
                    self._note_current(name)
                    pending.remove(name)
                elif self._is_left_for_reason(name):
                    self._findings.count("standbys left")
                    left.append(name)
                    pending.remove(name)
        for name in pending:
            self._report_lagging(name)
        return left + pending

    def _is_current(self, name: str, row: ops.StandbyStatus | None, lag_us_max: int) -> bool:
        if name not in self._record.present:
            return row is None
        if row is None or row["state"] != "standby" or row["lag_us"] is None:
            return False
        return row["lag_us"] < lag_us_max

    def _is_left_for_reason(self, name: str) -> bool:
        present = self._record.present.get(name)
        expected = self.expectations.by_name[name]
        if present is None and expected.has_cluster_changed:
            return True  # For all that the mirror knows, the standby is that of another primary.
        return self._problem(name) is not None and expected.may_be_left

    def _note_current(self, name: str) -> None:
        if only_copies := self.expectations.by_name[name].only_copies:
            rule = "only copy overwritten" if name in self._record.present else "only copy deleted"
            self._findings.report(rule, f"the standby {name} had {min(only_copies)[:20]!r}")
        self.expectations.note_current(name)

    def _report_lagging(self, name: str) -> None:
        problem = self._problem(name)
        error = None if self._mirror is None else self._mirror.progress.error
        if self._is_full:
            self._findings.report("full standby stuck", f"{name}: {problem or error}")
        elif name not in self._record.present:
            self._findings.report("standby outlives queue", f"{name}: {problem or 'no problem is stated'}")
        elif problem is not None:
            self._findings.report("needless stop", f"{name}: {problem}")
        else:
            self._findings.report("silent stop", f"{name} has no problem; last error: {error}")

    # --- The disk ------------------------------------------------------------------------------

    @contextmanager
    def small_disk(self, free_bytes: int) -> Iterator[None]:
        """Leave the standby only this much free space, until the block ends."""
        self._findings.count("full standbys")
        disk = self._site.machine(self._site.nodes[0]).disk
        disk.capacity_bytes = disk.used_bytes + free_bytes
        self._is_full = True
        yield
        self._is_full = False
        disk.capacity_bytes = UNLIMITED_BYTES

    # --- Promotion -----------------------------------------------------------------------------

    async def promote(self, names: Collection[str]) -> None:
        """Stop the mirror, promote these standbys and check them. Then delete them, so that they are copied again."""
        self.stop_mirror()
        await run_command(self._site, "a promotion", partial(self._promote, names))

    async def _promote(self, names: Collection[str], client: AsyncClient) -> None:
        rows = await _list_standbys(client)
        existing = [name for name in names if name in rows]
        refusal = None
        try:
            if existing:
                await client.cluster.promote(existing)
        except InvalidArgument as error:
            refusal = str(error)
        rows = await _list_standbys(client)
        current: dict[str, RecordedQueue] = {}
        for name in names:
            expected = self.expectations.by_name[name]
            if name in rows and rows[name]["state"] == "promoted":
                self._compare(name, await consume_copy(client, name))
                if expected.candidates == [self._record.present.get(name)]:
                    current[name] = expected.copies[0]
            elif not expected.may_lack_copy:
                rule = "only copy deleted" if expected.only_copies else "no copy"
                self._findings.report(rule, f"{name} cannot be promoted: {refusal or 'it is gone'}")
        if not self._is_full:  # A full cluster takes no new message.
            await check_usable(client, current, self._findings, "promoted")
        for name in existing:
            await client.delete_queue(name, force=True)
        for name in names:
            self.expectations.note_deletion(name)

    def _compare(self, name: str, copy: CopiedQueue) -> None:
        self._findings.count("promotions")
        expected = self.expectations.by_name[name]
        differences = [copy.difference(each) for each in expected.copies]
        if None not in differences:
            detail = differences[-1] if differences else "the mirror never saw that queue"
            self._findings.report("wrong standby", f"{name}: {detail}")
        if expected.only_copies:
            self._findings.count("promotions of an only copy")
        if missing := expected.only_copies - copy.unfinished_bodies:
            detail = f"the standby {name} had {min(missing)[:20]!r}"
            self._findings.report("only copy overwritten", detail)


async def _list_standbys(client: AsyncClient) -> dict[str, ops.StandbyStatus]:
    return {row["name"]: row for row in await client.cluster.standbys()}
