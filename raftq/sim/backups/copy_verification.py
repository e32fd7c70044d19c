"""Verifies each copy that the simulator makes of a cluster by restore, promotion or forced recovery.

The copy's queues are compared with what the original had committed at the cut, the instant that the copy
represents. The copy is then written to and backed up, and that backup is restored and compared as well.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base.task_groups import together
from raftq.broker.queue.machine import QueueMachine
from raftq.client.client import AsyncClient
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.sim.backups.copy_sites import (
    JUDGE,
    OPERATOR,
    STRAY,
    Cluster,
    OperatorCommand,
    SimBackups,
    SiteFactory,
    await_metadata,
    during,
    repeated,
)
from raftq.sim.checks import committed_history as pipeline
from raftq.sim.checks.committed_history import CommittedHistory, OriginalQueue, PartitionEvent, PipelineModel, Window
from raftq.sim.checks.copied_queue import CopyCheck
from raftq.sim.checks.feature_coverage import (
    CHANGED_FILTERS,
    COMPACTION,
    FILTER_CHANGE,
    FILTERING,
    FILTERS,
    GRANTS,
    PROMOTION,
    TOPIC,
    UPGRADE,
    WAKES,
    WAKING,
    CoveragePair,
    pairs_of,
)
from raftq.sim.checks.partition_model import LASTING
from raftq.sim.checks.replicated_log import ViolationError

Result = TypeVar("Result")
Work = Callable[[AsyncClient], Coroutine[Any, Any, Result]]

ROLL_BACK: Final = "roll back"
"""A queue of the copy is deleted and restored. The nightly backup runs while that is interrupted."""
DRILL: Final = "drill"
"""The pipeline workload's first queue is restored under a second name, and deleted there with its messages."""

_WRITTEN: Final = b"written"
_CALL_SECONDS: Final = 600.0
"""One receive may bring all the bytes of a run from slow disks."""
_POLL_SECONDS: Final = 0.05


class ClusterCopy(NamedTuple):
    """A cluster that a restore, a promotion or a recovery (the `action`) has filled."""

    action: str
    site: Cluster
    windows: Mapping[str, Window]
    """For each queue to verify, the interval of virtual time in which its cut lies."""
    ends: Mapping[str, Sequence[int]] = {}
    """By queue, the end offsets of its partitions, as a promotion has reported them."""


class VerifiedQueues(NamedTuple):
    """The queues to verify in every copy, and what has been done to them."""

    workloads: Mapping[str, Sequence[str]]
    """By queue, the workloads that use it."""
    spare: str
    """A queue without consumers. A stray message does no harm there, and it can be replaced."""
    pipeline_model: PipelineModel | None
    """Follows each job of the pipeline workload through its three queues, if the run has that."""
    effects: Mapping[tuple[str, str], int] = {}
    """By queue and effect (a row of `checks/feature_coverage.py`), the virtual time at which that was first seen."""

    def rows_of(self, queue: str, time: int) -> list[str]:
        """Return the queue's rows of the coverage table: its workloads, and its effects up to `time`."""
        seen = [effect for (name, effect), at in self.effects.items() if name == queue and at <= time]
        return [*self.workloads[queue], *seen]


class CopyVerifier:
    """Verifies copies, and records which combinations of features it has covered.

    Every method may raise ViolationError. `is_thorough` is passed to each `CopyCheck`.
    """

    def __init__(
        self,
        sites: SiteFactory,
        history: CommittedHistory,
        subjects: VerifiedQueues,
        choose: random.Random,
        *,
        is_thorough: bool,
    ) -> None:
        self._new_check = partial(CopyCheck, is_thorough=is_thorough)
        self.subjects = subjects
        self.pairs: set[CoveragePair] = set()
        """The cells of the coverage table: an action, and an option or workload that it has met."""
        self.counters: Counter[str] = Counter()
        self._sites = sites
        self._history = history
        self._choose = choose

    @property
    def queues(self) -> list[str]:
        """The queues to verify that exist by now. A cut may leave out a queue that is being created."""
        found = filter(None, map(self._history.queues.get, self.subjects.workloads))
        return [each.name for each in found if each.state != "creating"]

    async def verify_copy(self, copy: ClusterCopy, mishaps: Collection[str] = ()) -> None:
        """Check, write to and back up the copy, check a restore of that backup, and stop both clusters."""
        what, backups = f"the copy by {copy.action}", SimBackups(self._choose)
        originals = {name: self._original(name, cut) for name, cut in copy.windows.items()}
        await await_metadata(copy.site)
        checks = await self._on(copy.site, what, partial(self._check_and_write, originals, copy.ends))
        for name, check in checks.items():
            if check.verified:
                rows = self.subjects.rows_of(name, copy.windows[name].first)
                self.pairs |= pairs_of(copy.action, check.config, rows)
        self._count(checks)
        originals = {name: OriginalQueue(each.history, each.expected) for name, each in checks.items()}
        if ROLL_BACK in mishaps:
            await self._roll_back(copy.site, backups)
            originals = {name: self._without_colocation(each) for name, each in originals.items()}
        if DRILL in mishaps and pipeline.JOBS in originals:
            await self._drill(copy.site, backups, originals[pipeline.JOBS])
        with during(f"a backup of {what}"):
            manifest = await repeated(partial(OperatorCommand(OPERATOR, copy.site).run, backups.create))
        for node in copy.site.nodes:
            copy.site.kill(node)
        second = self._sites.start(DEFAULT_TUNING)
        await backups.restore(second, manifest)
        if copy.action != PROMOTION:  # A mirror copies no users.
            await self._on(second, what, partial(self._check_users, copy.windows))
        await self._consume(second, f"the backup of {what}", originals, copy.windows)
        second.kill(*second.nodes)

    async def verify_primary(self) -> None:
        """Check the primary itself, by consuming its queues. Call it once nothing else uses them."""
        now = self._sites.loop.now
        windows = dict.fromkeys(self.queues, Window(now, now))
        originals = {name: self._original(name, window) for name, window in windows.items()}
        compactions = {name: self._compactions(name) for name in windows}
        checks = await self._consume(self._sites.primary, "the primary", originals, windows)
        for name, check in checks.items():
            queue = self._history.queues[name]
            if (name, FILTERS) in self.subjects.effects:
                self.pairs |= pairs_of(FILTERING, check.config, ())
            if (name, CHANGED_FILTERS) in self.subjects.effects:
                self.pairs |= pairs_of(FILTER_CHANGE, check.config, ())
            if (name, WAKES) in self.subjects.effects:
                self.pairs |= pairs_of(WAKING, check.config, ())
            for event in self._history.events[queue.queue] + compactions[name]:
                if any(map(event.has_met, check.verified)):
                    # Every effect needs a recent feature level, so it may have to wait for the upgrade.
                    rows = self.subjects.rows_of(name, now if event.action == UPGRADE else event.at)
                    self.pairs |= pairs_of(event.action, event.config, rows)

    def _compactions(self, name: str) -> list[PartitionEvent]:
        """Return how far truncations have taken each partition's messages out of its group's Raft log."""
        queue = self._history.queues[name]
        return [
            PartitionEvent(COMPACTION, partition.number, partition.bounds.passed, queue.config, self._sites.loop.now)
            for group in dict.fromkeys(queue.groups)
            for replica in self._sites.primary.replicas(group).values()
            if replica.leading and isinstance(replica.machine, QueueMachine)
            for partition in replica.machine.partitions_of(queue.queue)
        ]

    def _original(self, name: str, window: Window) -> OriginalQueue:
        records, expected = self._history.original(name, window)
        # Arrivals are the bodies that a copy may have beyond the original's messages.
        if name == self.subjects.spare or expected.arrivals:
            arrivals = expected.arrivals | {STRAY, _WRITTEN}
            expected = replace(expected, arrivals=arrivals, most_ends={})
        return OriginalQueue(records, expected)

    async def _on(self, cluster: Cluster, what: str, work: Work[Result]) -> Result:
        try:
            with during("a check"):
                return await OperatorCommand(JUDGE, cluster, timeout=_CALL_SECONDS).run(work)
        except ViolationError as violation:
            raise ViolationError(f"{what}: {violation}") from violation

    async def _consume(
        self, cluster: Cluster, what: str, originals: Mapping[str, OriginalQueue], windows: Mapping[str, Window]
    ) -> dict[str, CopyCheck]:
        checks = await self._on(cluster, what, partial(self._check_and_consume, originals))
        self._count(checks)
        if self.subjects.pipeline_model and pipeline.JOBS in checks:
            if len({windows[name] for name in pipeline.QUEUES}) > 1:
                raise ViolationError(f"{what} has queues of different cuts: {windows}")
            own = {STRAY, _WRITTEN}
            bodies = {
                name: [each.body for each in checks[name].delivered if each.body not in own] for name in pipeline.QUEUES
            }
            self.subjects.pipeline_model.check(what, bodies, windows[pipeline.JOBS])
        return checks

    def _count(self, checks: Mapping[str, CopyCheck]) -> None:
        self.counters["copies checked"] += 1
        self.counters["messages in copies"] += sum(len(each.verified) for each in checks.values())
        self.counters["limits reached in copies"] += sum(each.has_reached_limit for each in checks.values())

    async def _check_users(self, windows: Mapping[str, Window], client: AsyncClient) -> None:
        if not self._history.users:
            return
        users = {each.name: each for each in await client.list_users()}
        if users.keys() != self._history.users:
            raise ViolationError(f"it has the users {sorted(map(str, users))}")
        if TOPIC in windows and GRANTS in self.subjects.rows_of(TOPIC, windows[TOPIC].first):
            # The user named after a filtered subscription that is never deleted.
            service = users[LASTING[0]]
            if {each.queues for each in service.grants} != {f"{TOPIC}~{service.name}"}:
                raise ViolationError(f"a grant on a subscription has changed: {service}")

    async def _roll_back(self, site: Cluster, backups: SimBackups) -> None:
        command, spare = OperatorCommand(OPERATOR, site), self.subjects.spare
        with during(ROLL_BACK):
            manifest = await repeated(partial(command.run, backups.create))
            await command.run(lambda client: client.delete_queue(spare, force=True))
            await await_metadata(site)
            await backups.begin_restore(site, manifest, spare, {spare: spare})
            await repeated(partial(command.run, backups.create))
        await backups.restore(site, manifest, {spare: spare})

    def _without_colocation(self, original: OriginalQueue) -> OriginalQueue:
        """Allow a queue to lose `colocate_with` in its next restore, if the other queue was replaced."""
        [config] = original.expected.configs
        if config.get("colocate_with") != self.subjects.spare:
            return original
        apart = {name: value for name, value in config.items() if name != "colocate_with"}
        return original._replace(expected=replace(original.expected, configs=[config, apart]))

    async def _drill(self, site: Cluster, backups: SimBackups, original: OriginalQueue) -> None:
        """Restore the pipeline's first queue under a second name, check it, and delete it.

        If its messages wrongly reach the live dead-letter queue, the pipeline's checker finds them there.
        """
        name = f"{pipeline.JOBS}-drill"
        self.counters["operation drill"] += 1

        async def check_and_delete(client: AsyncClient) -> None:
            # It no longer refers to other queues.
            expected = replace(original.expected, configs=())
            await self._new_check(client, name, original.records, expected=expected).check()
            await client.delete_queue(name, force=True)

        with during(DRILL):
            manifest = await repeated(partial(OperatorCommand(OPERATOR, site).run, backups.create))
        await backups.restore(site, manifest, {pipeline.JOBS: name})
        await await_metadata(site)
        await self._on(site, "the copy beside its original", check_and_delete)

    async def _check_and_write(
        self, originals: Mapping[str, OriginalQueue], ends: Mapping[str, Sequence[int]], client: AsyncClient
    ) -> dict[str, CopyCheck]:
        async def check_and_write(check: CopyCheck) -> None:
            await check.check()
            await check.write(_WRITTEN)

        checks = {
            name: self._new_check(client, name, records, ends=ends.get(name), expected=expected)
            for name, (records, expected) in originals.items()
        }
        await together(map(check_and_write, checks.values()))
        return checks

    async def _check_and_consume(
        self, originals: Mapping[str, OriginalQueue], client: AsyncClient
    ) -> dict[str, CopyCheck]:
        checks = {
            name: self._new_check(client, name, records, expected=expected)
            for name, (records, expected) in originals.items()
        }
        # The pipeline's checker needs every message, in the queue in which it ends up.
        while pipeline.JOBS in checks and await client.dead_letters(pipeline.JOBS):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)
        await together(check.check(consumes=True, waits=name in pipeline.QUEUES) for name, check in checks.items())
        return checks
