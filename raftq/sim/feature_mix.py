"""Combines features in a full-length simulator run, so that each queue option meets each action.

A run's seed selects its feature mix: further workloads, and at most one copy of the cluster by restore,
promotion or forced recovery. Each `*_TURNS` table is indexed by the seed, modulo its length. This module
starts the mix and verifies its result. `checks/feature_coverage.py` counts the combinations that were reached.
"""

import asyncio
import itertools
from collections import ChainMap, Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftq.client.encryption import Keyring
from raftq.log.host.tuning import Tuning
from raftq.sim.backups.copy_operator import FURTHER_MISHAPS, MISHAPS, BackupOperator
from raftq.sim.backups.copy_sites import SiteFactory
from raftq.sim.backups.copy_verification import CopyVerifier, VerifiedQueues
from raftq.sim.checks.committed_history import CommittedHistory
from raftq.sim.checks.feature_coverage import (
    APPENDS,
    CHANGED_FILTERS,
    DEEP,
    EFFECTS,
    ERASURE,
    FILTER_CHANGE,
    FILTERING,
    GRANTS,
    LIMITS,
    ON_A_COPY,
    PIPELINE,
    PLAIN,
    REMOVAL,
    RESTORE,
    SCALING,
    SEEKS,
    WAKES,
    WAKING,
    WITH_FILTERS,
    CoveragePair,
)
from raftq.sim.checks.key_logs import KeyLogs
from raftq.sim.deployment.cluster_setup import KEYS, Grants, draw_setup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.entropy import SimEntropy, generator
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.small_bounds import is_deep
from raftq.sim.workloads.append_load import CRASH_IN_BURSTS, CRASHES, AppendLoad
from raftq.sim.workloads.deep_load import DeepLoad
from raftq.sim.workloads.expiry_load import ExpiryLoad
from raftq.sim.workloads.filter_loads import FilteredSampleLoad, TopicLoad
from raftq.sim.workloads.pipeline_load import PACE, PipelineLoad
from raftq.sim.workloads.plain_programs import PlainLoad
from raftq.sim.workloads.removal_load import SIZE_LIMITS, RemovalLoad
from raftq.sim.workloads.sample_queues import LINKED, ChosenLoad, SampleLoad, WakeLoad
from raftq.sim.workloads.seek_load import SeekLoad
from raftq.sim.workloads.side_load import SideLoad, watched

WORKLOAD_TURNS: Final = (APPENDS, PIPELINE, REMOVAL, LIMITS, REMOVAL, PIPELINE, None)
ACTION_TURNS: Final = (*ON_A_COPY, None, None, *ON_A_COPY, None, None, None)
"""A run with all workloads and copies would cost too much.

The periods have no common factor, also with `SCALING_EVERY`, `ERASURE_TURNS`, `FILTER_TURNS`, `DEEP_TURNS`
and `draw_setup`, so every combination comes up.
"""
SCALING_EVERY: Final = 5
ERASURE_TURNS: Final = (False, True, True)
"""Whether the nodes have `--erase-within`, in a run with `REMOVAL`."""
FILTER_TURNS: Final = (*(False, True) * 6, False)
"""Whether a run has filters. The other runs test the code that only partitions without filters use."""
WAKES_ONE_IN: Final = 3
CHOSEN_ONE_IN: Final = 3
PLAIN_ONE_IN: Final = 2
SEEKS_ONE_IN: Final = 3
FILTER_CHANGE_TURNS: Final = (*(False, True) * 4, *(False,) * 5)
"""These are some of `FILTER_TURNS`."""
ERASE_SECONDS: Final = 12
FOCUSED_ERASE_SECONDS: Final = 4
"""Each round of erasure takes snapshots in every group, so a short period makes a run much slower."""
COPY_SHARES: Final = (0.15, 0.85)
"""The copy begins between these fractions of the time with faults."""


class FeatureMix(NamedTuple):
    """What one run adds: a workload beside the sample queues, an action that copies the cluster, and so on.

    `mishaps` are complications, such as a killed restore.
    """

    workload: str | None
    action: str | None
    mishaps: tuple[str, ...] = ()
    scales: bool = False
    """Whether its first fault is a join, a drain or a removal."""
    pace: float = PACE
    """Stretches the pauses of the pipeline, the topic and the deep queues."""
    is_thorough: bool = False
    """Whether `CopyCheck` also applies the rules that take further calls."""
    erase_within: int = 0
    """The nodes' period for erasure in seconds, or 0."""
    has_filters: bool = False
    """Whether the main workload and the samples have filtered subscriptions, and a topic is added."""
    changes_filters: bool = False
    """Whether those filters are replaced now and then."""
    is_deep: bool = False
    """Whether the state machine's thresholds are shrunk (`small_bounds.py`), and queues are added that exceed them."""
    has_wakes: bool = False
    """Whether delayed messages of all queues are woken early."""
    has_chosen_messages: bool = False
    """Whether messages of the samples are skipped and redelivered."""
    has_plain_programs: bool = False
    """Whether programs with default options go through outages and absences."""
    has_seeks: bool = False
    """Whether a subscription of a log moves back and forth."""


def draw_feature_mix(seed: int) -> FeatureMix:
    """Return a seed's mix. Successive seeds cycle through the tables, so no combination depends on luck."""
    choose = generator(seed, "mishaps")
    workload = WORKLOAD_TURNS[seed % len(WORKLOAD_TURNS)]
    return FeatureMix(
        workload=workload,
        action=ACTION_TURNS[seed % len(ACTION_TURNS)],
        mishaps=tuple(name for name, chance in MISHAPS.items() if choose.random() < chance),
        scales=seed % SCALING_EVERY == 0,
        erase_within=ERASE_SECONDS if workload == REMOVAL and _erases(seed) else 0,
        has_filters=FILTER_TURNS[seed % len(FILTER_TURNS)],
        changes_filters=FILTER_CHANGE_TURNS[seed % len(FILTER_CHANGE_TURNS)],
        is_deep=is_deep(seed),
        has_wakes=generator(seed, "has wakes").randrange(WAKES_ONE_IN) == 0,
        has_chosen_messages=generator(seed, "has chosen messages").randrange(CHOSEN_ONE_IN) == 0,
        has_plain_programs=generator(seed, "has plain programs").randrange(PLAIN_ONE_IN) == 0,
        has_seeks=generator(seed, "has seeks").randrange(SEEKS_ONE_IN) == 0,
    )


def _erases(seed: int) -> bool:
    return ERASURE_TURNS[seed % len(ERASURE_TURNS)]


def draw_focused_feature_mix(seed: int, workload: str) -> FeatureMix:
    """Return the mix of a run that must have this workload. It has further mishaps, and thorough checks."""
    mix = draw_feature_mix(seed)._replace(
        workload=workload,
        is_thorough=True,
        erase_within=0,
        has_filters=False,
        changes_filters=False,
        is_deep=False,
        has_wakes=False,
        has_chosen_messages=False,
        has_plain_programs=False,
        has_seeks=False,
    )
    if workload == REMOVAL and _erases(seed):
        return mix._replace(erase_within=FOCUSED_ERASE_SECONDS)
    if workload == APPENDS:
        return mix._replace(mishaps=(*mix.mishaps, CRASH_IN_BURSTS))
    if workload == PIPELINE:  # It exists to be copied.
        choose = generator(seed, "further mishaps")
        further = [name for name, chance in FURTHER_MISHAPS.items() if choose.random() < chance]
        return mix._replace(action=mix.action or RESTORE, mishaps=(*mix.mishaps, *further))
    return mix


def next_seed_for(pair: CoveragePair, first: int) -> int:
    """Return the lowest seed from `first` on whose mix can cover this cell of the coverage table."""
    return next(seed for seed in itertools.count(first) if _allows(seed, pair))


def _allows(seed: int, pair: CoveragePair) -> bool:
    mix = draw_feature_mix(seed)
    if (pair.subject in WITH_FILTERS or pair.action == FILTERING) and not mix.has_filters:
        return False
    if (pair.subject == WAKES or pair.action == WAKING) and not mix.has_wakes:
        return False
    needs_changes = pair.subject == CHANGED_FILTERS or pair.action == FILTER_CHANGE
    if needs_changes and not mix.changes_filters:
        return False
    if pair.subject == DEEP and not mix.is_deep:
        return False
    if not {PLAIN: mix.has_plain_programs, SEEKS: mix.has_seeks}.get(pair.subject, True):
        return False
    if pair.subject == GRANTS and not draw_setup(seed).has_users:
        return False
    if pair.subject in WORKLOAD_TURNS and mix.workload != pair.subject:
        return False
    # What the removal of keys does, such as a deletion.
    if pair.subject in EFFECTS and mix.workload != REMOVAL:
        return False
    if pair.subject == ERASURE and not mix.erase_within:
        return False
    if pair.action in ON_A_COPY:
        return mix.action == pair.action
    if pair.action == SCALING:
        return mix.scales
    return True


def listen_to(cluster: SimCluster) -> CommittedHistory:
    """Begin to record the history of a cluster that has not started yet."""
    monitor, keyring = cluster.monitor, Keyring(KEYS, SimEntropy(0, "history"))
    history = CommittedHistory(lambda: cluster.loop.now, monitor.locations, keyring.open)
    monitor.on_commit.append(history.committed)
    monitor.on_metadata.append(history.metadata_changed)
    return history


class FeatureMixRunner:
    """Runs the part of a simulator run that a `FeatureMix` describes.

    `workloads` names the run's other workloads, by the queues that they use. `crash` crashes a node through the
    fault injector.
    """

    def __init__(
        self,
        cluster: SimCluster,
        seed: int,
        mix: FeatureMix,
        *,
        tuning: Tuning,
        workloads: Mapping[str, Sequence[str]],
        crash: Callable[[str], bool],
    ) -> None:
        self.history = listen_to(cluster)
        self._cluster = cluster
        self._mix = mix
        self._choose = generator(seed, "copies")
        filtered = partial(FilteredSampleLoad, changes_filters=mix.changes_filters)
        samples = filtered if mix.has_filters else SampleLoad
        self._loads: list[SideLoad] = [samples(cluster, generator(seed, "samples"))]
        if mix.has_filters:
            self._loads.append(
                TopicLoad(cluster, generator(seed, "topic"), pace=mix.pace, changes_filters=mix.changes_filters)
            )
        if mix.is_deep:
            self._loads.append(DeepLoad(cluster, generator(seed, "deep"), pace=mix.pace))
        if mix.has_plain_programs:
            self._loads.append(PlainLoad(cluster, generator(seed, "plain")))
        if mix.has_seeks:
            self._loads.append(SeekLoad(cluster, generator(seed, "seeks"), has_filter=mix.has_filters))
        if ExpiryLoad.can_run(cluster):
            self._loads.append(ExpiryLoad(cluster, generator(seed, "expiring")))
        key_logs = KeyLogs()
        cluster.monitor.on_commit.append(key_logs.committed)
        pipeline_model = None
        if mix.workload == REMOVAL:
            # A copy with a limit would expire messages by itself, which `CopyCheck` would have to excuse.
            size_limits = SIZE_LIMITS if mix.action is None else ()
            removal = RemovalLoad(cluster, generator(seed, "removal"), key_logs, size_limits=size_limits)
            self._loads.append(removal)
        if mix.workload == APPENDS:
            aimed = crash if CRASH_IN_BURSTS in mix.mishaps else None
            self._loads.append(AppendLoad(cluster, generator(seed, "appends"), crash=aimed))
        if mix.workload == PIPELINE:
            pipeline = PipelineLoad(cluster, generator(seed, "pipeline"), pace=mix.pace)
            self._loads.append(pipeline)
            pipeline_model = pipeline.pipeline_model
        own = {queue: [load.name] for load in self._loads for queue in load.queues}
        if mix.has_wakes:
            names = [*workloads, *own]
            self._loads.append(WakeLoad(cluster, generator(seed, "wakes"), names, self.history.queues))
        if mix.has_chosen_messages:
            self._loads.append(ChosenLoad(cluster, generator(seed, "chosen"), self.history.queues))
        sites = SiteFactory(cluster, seed, tuning)
        effects = ChainMap(*(load.effects for load in self._loads))
        # `LINKED` is a sample queue without consumers.
        subjects = VerifiedQueues({**workloads, **own}, LINKED, pipeline_model, effects)
        self.verifier = CopyVerifier(sites, self.history, subjects, self._choose, is_thorough=mix.is_thorough)
        self._operator = BackupOperator(sites, self.verifier, self._choose)
        self._copying: list[asyncio.Task[None]] = []

    @property
    def grants(self) -> Grants:
        return {user: own for load in self._loads for user, own in load.grants.items()}

    @property
    def counters(self) -> Counter[str]:
        of_copies = self._operator.counters + self.verifier.counters
        return sum((each.counters for each in self._loads), of_copies)

    @property
    def crashes(self) -> int:
        """How many crashes of the cluster's nodes the workloads have caused."""
        return self.counters[CRASHES]

    async def start(self) -> None:
        """Start the workloads. Call this outside any process."""
        for load in self._loads:
            await load.start()

    def begin_copy(self, seconds: float, *, recovery_seconds: float) -> None:
        """Begin the action on a copy within the `seconds` of faults, after which the primary must recover."""
        if action := self._mix.action:
            recovered_at = self._cluster.loop.now + round((seconds + recovery_seconds) * MICROS)
            copying = self._copy(action, seconds * self._choose.uniform(*COPY_SHARES), recovered_at)
            self._copying.append(watched(self._cluster.loop.create_task(copying)))

    async def _copy(self, action: str, after: float, recovered_at: int) -> None:
        await asyncio.sleep(after)
        self._cluster.is_copied = True
        await self._operator.perform(action, self._mix.mishaps, recovered_at=recovered_at)

    def stop_loads(self) -> None:
        for load in self._loads:
            load.stop()

    async def finish(self) -> None:
        """Wait for the workloads' final checks, and for the copy's. Raises: ViolationError."""
        await asyncio.gather(*(load.check() for load in self._loads), *self._copying)
