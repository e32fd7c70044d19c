"""Runs one seed of the simulator: builds a cluster, a workload and faults from it, and checks the outcome.

    start -> create queues -> inject faults under load -> heal -> stop load -> drain -> compare

This is what `raftq simulate` does by default. A full-length run also adds further workloads and a copy of the
cluster, so that queue options meet actions such as a restore (`feature_mix.py`).

A run is clean if no checker saw a violation and no exception went unhandled. The seed and the arguments
determine the whole run; identical runs have the same `trace_hash`.
"""

import contextlib
import logging
import random
import traceback
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self
from unittest.mock import patch

from raftq.base.env import Environment
from raftq.base.ids import Micros, QueueId
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.log.host.tuning import Tuning
from raftq.sim import bounds
from raftq.sim.checks import coverage
from raftq.sim.checks.ledger import AvailabilityCheck
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import (
    SimCluster,
    has_small_budgets,
    has_small_buffers,
    small_buffer_bytes,
    tuning_of,
    with_erasure,
)
from raftq.sim.deployment.encryption import seeded_nonces
from raftq.sim.deployment.setup import OPEN, ClusterSetup, draw_setup
from raftq.sim.deployment.users import seeded_logins
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop, SimulationError
from raftq.sim.environment.process import PROCESS
from raftq.sim.environment.trace import Trace, TraceEvent
from raftq.sim.faults.nemesis import Nemesis
from raftq.sim.faults.plan import (
    FURTHER_KINDS,
    JUMP_ALL,
    LOSE_END,
    QUIET_SHARE,
    ROLLING_LOSS,
    SCALING_KINDS,
    Fault,
    count_faults,
    draw_plan,
)
from raftq.sim.feature_mix import FeatureMix, FeatureMixRunner, draw_feature_mix, draw_focused_feature_mix
from raftq.sim.final import compare, has_converged, is_scrubbed, scrub
from raftq.sim.operators.kept_faults import KeptFaults
from raftq.sim.operators.mistake_run import MistakeRun, is_mistake_run
from raftq.sim.operators.moving import PartitionShuffler
from raftq.sim.operators.scaling import CRASHES_PER_CHANGE, Scaler
from raftq.sim.programs.closing import collecting_warnings
from raftq.sim.programs.load import ProgramLoad
from raftq.sim.scenario import Scenario, ScenarioDriver
from raftq.sim.workloads import old_messages
from raftq.sim.workloads.hogs import HogLoad
from raftq.sim.workloads.hosts import CRASHING, FILTERED_SUBSCRIBERS, HOSTS, WITH_LIMITS
from raftq.sim.workloads.old_messages import OldMessages
from raftq.sim.workloads.probes import Probes
from raftq.sim.workloads.queues import THROTTLES
from raftq.sim.workloads.side_load import watched
from raftq.sim.workloads.workload import Workload

SECONDS = 30
OPERATIONS = 2_000
FAULTS = 5

START_SECONDS_MAX = 20
UNAVAILABLE_SECONDS_MAX = 5
FINISH_SECONDS_MAX = 60
"""The limit for each step after the faults: remaining operations, scaling, and draining."""

COPY_SECONDS_MAX = 120
"""The limit for the copy after the drain. It may have to wait until the leases of killed backups expire."""

CONVERGE_SECONDS_MAX = 10
SCENARIO_SECONDS_MAX = 60
TERMS_MIN = 2
TERMS_PER_FAULT = 2
TERMS_PER_COMBINATION = 6
COMBINED = ("combination", "lose_disk", LOSE_END)
TERMS_PER_SCENARIO = 20
TERMS_PER_CRASH_SECOND = 3
"""Terms that a run may use: the first and a split vote, then one as each fault begins and ends."""

MIX_PACE = 1.4
"""Slows the main workload beside further ones. Its workers' shares add up to more than `operations`."""

PROBE_SECONDS = 1.0
MESSAGE_BYTES = 200
SMALL_CACHE_BYTES = 16_384
SHORT_PIN_US = 500_000
INDEX_ROWS = (4, 16, 64)
PAGE_MESSAGES = (4, 16, 500)
"""Small, so that key indexes are written and merged, and reads take several pages."""
FILTERED_RANGES = (1, 8, 4_096)
"""With the small values, subscriptions forget which messages they have filtered out."""

TIMER_SLACK = Micros(200)
CLIENT_CRASHES_MAX = 3
SCALING_ONE_IN = 5
"""Of runs that draw from all kinds, this share begins with a join, a drain or a removal."""

JUMP_ALL_ONE_IN = 6
"""Of runs that draw from all kinds, this share has one fault replaced by a jump of all clocks."""

MOVES_ONE_IN = 3
"""Of runs that draw from all kinds, this share moves partitions throughout the faults."""

FURTHER_ONE_IN = 2
"""Of full-length runs that draw from all kinds, this share has its second fault replaced by one of `FURTHER_KINDS`."""

ROLLING_LOSS_ONE_IN = 3
"""Of full-length runs that draw from all kinds, this share has its last fault replaced by `ROLLING_LOSS`."""

READY_CANCELS_ONE_IN = 3
"""Of full-length runs that draw from all kinds, this share cancels ready messages and asks for statuses."""


@dataclass(frozen=True, slots=True)
class SimResult:
    """The outcome of a run."""

    seed: int
    nodes: int
    trace_hash: str
    violations: tuple[str, ...]
    counters: dict[str, int]
    events: list[TraceEvent] = field(default_factory=list, repr=False)
    pairs: frozenset[coverage.CoveragePair] = field(default=frozenset(), repr=False)
    """The pairs of an option or a workload and an action that the run has verified (`checks/coverage.py`)."""

    @classmethod
    def of(cls, loop: SimLoop, seed: int, nodes: int, violations: list[str], counters: dict[str, int]) -> Self:
        """The result of the run that has just ended on this loop."""
        counters = counters | {"callbacks": loop.callbacks, "milliseconds": loop.now // 1_000}
        return cls(seed, nodes, loop.trace.digest(), tuple(violations), counters, loop.trace.events)

    @property
    def is_clean(self) -> bool:
        return not self.violations


@dataclass(frozen=True, slots=True)
class SimPlan:
    """The settings of a run; the seed decides the rest.

    Attributes:
        nodes: With 0, the seed chooses 3 or 5.
        kinds: Limits the faults that are drawn.
        scenario: Replaces the drawn faults. It runs to its own end, and may use up to `terms` Raft terms.
        message_bytes: The most padding that a body gets.
        features: Fixes the queue features that are otherwise drawn.
        moves: Makes sure that partitions are moved for most of `seconds`.
        limits: Makes queues fair, limited and paused in turn.
        setup: By default the seed draws it, except that a scenario's is `OPEN`.
        old_messages: Makes sure that logs are truncated past live messages, as in most runs with drawn faults.
        groups: The number of Raft groups for queues. With 0, the seed chooses.
        mix: Adds further workloads, and a copy of the cluster.
        buffer_bytes: Each node's budget for its buffers. Some runs with all kinds of faults draw a small one.
        hogs: Creates the clients that tie up that budget.
        programs: Adds short programs on new clients (`programs/`).
    """

    nodes: int = 0
    seconds: int = SECONDS
    operations: int = OPERATIONS
    faults: int = FAULTS
    kinds: tuple[str, ...] = ()
    scenario: Scenario | None = None
    message_bytes: int = MESSAGE_BYTES
    terms: int = TERMS_PER_SCENARIO
    tuning: Tuning | None = None
    features: tuple[str, ...] | None = None
    moves: bool = False
    limits: bool = False
    setup: ClusterSetup | None = None
    old_messages: bool = False
    groups: int = 0
    mix: FeatureMix | None = None
    buffer_bytes: int | None = None
    hogs: Callable[[SimCluster, random.Random], HogLoad] = HogLoad
    programs: bool = False


def simulate(
    seed: int,
    *,
    nodes: int | None = None,
    seconds: int = SECONDS,
    operations: int = OPERATIONS,
    faults: int = FAULTS,
    kinds: Iterable[str] = (),
    moves: bool = False,
    limits: bool = False,
    table: bool = False,
    workload: str | None = None,
    buffers: bool = False,
    with_programs: bool = False,
) -> SimResult:
    """Run one seed with random faults. With `table`, the result includes the events.

    A run of full length has a `FeatureMix`. So has one with a `workload`, which replaces the seed's own.
    With `buffers`, the nodes have a small budget for their buffers. `with_programs` adds `ProgramLoad`.
    """
    plan = SimPlan(nodes or 0, seconds, operations, faults, tuple(kinds), moves=moves, limits=limits)
    if with_programs:
        plan = replace(plan, programs=True)
    if buffers:
        plan = replace(plan, buffer_bytes=small_buffer_bytes(seed))
    if workload is not None or seconds >= SECONDS:
        mix = draw_focused_feature_mix(seed, workload) if workload else draw_feature_mix(seed)
        has_limits = limits or mix.workload == coverage.LIMITS
        plan = replace(plan, mix=mix, limits=has_limits)
    return run_plan(seed, plan, table=table)


def run_plan(seed: int, plan: SimPlan, *, table: bool = False) -> SimResult:
    rolls = _draws_rolling_loss(seed, plan) or ROLLING_LOSS in plan.kinds
    small_cache = rolls or _has_old_messages(seed, plan)
    with simulation(seed, table=table, small_cache=small_cache, short_pins=rolls) as loop:
        if is_mistake_run(plan.kinds):
            mistakes = MistakeRun(loop, seed, nodes=plan.nodes, count=plan.faults, kinds=plan.kinds)
            violations = violations_of(loop, mistakes.execute)
            return SimResult.of(loop, seed, mistakes.initial_nodes, violations, mistakes.counters())
        run, choose = _SimulationRun(loop, seed, plan), generator(seed, "key index")
        with (
            patch("raftq.log.storage.keys.index.TAIL_ROWS", choose.choice(INDEX_ROWS)),
            patch("raftq.broker.server.keys.read.PAGE_MESSAGES", choose.choice(PAGE_MESSAGES)),
            patch("raftq.broker.queue.producing.filtering.KEPT_RANGES", choose.choice(FILTERED_RANGES)),
            bounds.replaced(bounds.draw_small_bounds(seed) if _is_deep(seed, plan) else {}),
            collecting_warnings() if plan.programs else contextlib.nullcontext(),
        ):
            violations = violations_of(loop, run.execute, run.cluster.monitor.violations)
        result = SimResult.of(loop, seed, run.initial_nodes, violations, run.counters())
        return replace(result, pairs=frozenset(run.mix_runner.verifier.pairs if run.mix_runner else ()))


def has_ready_cancels(seed: int) -> bool:
    return generator(seed, "has ready cancels").randrange(READY_CANCELS_ONE_IN) == 0


def _draws_rolling_loss(seed: int, plan: SimPlan) -> bool:
    is_drawn = generator(seed, "has rolling loss").randrange(ROLLING_LOSS_ONE_IN) == 0
    return is_drawn and _draws_all_faults(plan) and plan.seconds >= SECONDS


def _is_deep(seed: int, plan: SimPlan) -> bool:
    """Whether the thresholds in `bounds.py` shrink. Without a `FeatureMix`, only the main workload exceeds them."""
    if plan.mix is not None:
        return plan.mix.is_deep
    return _draws_all_faults(plan) and bounds.is_deep(seed)


def _draws_all_faults(plan: SimPlan) -> bool:
    return plan.scenario is None and plan.faults > 0 and not plan.kinds


def _has_old_messages(seed: int, plan: SimPlan) -> bool:
    is_drawn = plan.scenario is None and plan.tuning is None and plan.faults > 0
    return plan.old_messages or (is_drawn and has_small_budgets(seed))


def _draw_tuning(seed: int, plan: SimPlan) -> Tuning:
    tuning = plan.tuning or tuning_of(
        seed, small_budgets=_has_old_messages(seed, plan), is_long=plan.seconds >= SECONDS
    )
    if plan.mix and plan.mix.erase_within:
        return with_erasure(tuning, plan.mix.erase_within * MICROS)
    return tuning


def violations_of(
    loop: SimLoop, work: Callable[[], object], recorded: Sequence[str] = (), conditions: object = None
) -> list[str]:
    """Do a run's work up to its first violation, and end the trace with the verdict.

    The violations that a monitor has `recorded` by then replace the error. Each names `conditions`.
    """
    violations = []
    try:
        work()
    except (SimulationError, ViolationError) as error:
        suffix = f'; conditions "{conditions}"' if conditions else ""
        violations = [text + suffix for text in recorded or [_describe(error)]]
    loop.record("; ".join(violations) or "clean")
    return violations


def wait_until(loop: SimLoop, what: str, seconds: int, predicate: Callable[[], bool]) -> None:
    """Run until `predicate` holds. A timeout is a violation, because no fault explains it."""
    try:
        loop.run_until_true(predicate, limit=Micros(seconds * MICROS))
    except SimulationError as error:
        if error.__cause__ is not None:
            raise
        raise ViolationError(f"timed out after {seconds} s waiting for {what}") from None


class _SimulationRun:
    """The components of a run, and the order of its phases."""

    def __init__(self, loop: SimLoop, seed: int, plan: SimPlan) -> None:
        self.loop = loop
        self.seed = seed
        self.plan = plan
        self.choose = choose = generator(seed, "run")
        self.duration = Micros(plan.seconds * MICROS)
        self.quiet = Micros(self.duration // QUIET_SHARE)  # The run's last part, without faults.
        moving = generator(seed, "moves")
        draws_all = _draws_all_faults(plan)
        has_drawn_moves = moving.randrange(MOVES_ONE_IN) == 0
        self._has_moves = plan.moves or (draws_all and has_drawn_moves)
        has_probes = plan.scenario is None and plan.faults > 0
        drawn = draw_setup(seed)
        is_old = _has_old_messages(seed, plan)
        nodes = plan.nodes or choose.choice((3, 3, 3, 5))
        if not plan.nodes and plan.mix and plan.mix.action:
            nodes = 3  # A copy costs as much as two more nodes, and a recovery needs every group on one.
        drawn_groups = choose.choice((1, 1, 2)) + bool(self._has_moves)
        groups = plan.groups or drawn_groups
        tuning = _draw_tuning(seed, plan)
        buffer_bytes = plan.buffer_bytes
        if buffer_bytes is None and draws_all and has_small_buffers(seed):
            buffer_bytes = small_buffer_bytes(seed)
        self.cluster = SimCluster(
            loop,
            seed,
            nodes=nodes,
            clients=len(HOSTS) + has_probes,
            groups=groups,
            tuning=tuning,
            # Whether it has users, and its first feature level. `OPEN` has none, and the newest.
            setup=plan.setup or (OPEN if plan.scenario else drawn),
            buffer_bytes=buffer_bytes,
        )
        self.initial_nodes = len(self.cluster.nodes)
        self.availability = AvailabilityCheck(bound=Micros(UNAVAILABLE_SECONDS_MAX * MICROS))
        draws_cancels = draws_all and plan.features is None and plan.seconds >= SECONDS
        self.workload = Workload(
            self.cluster,
            seed,
            operations=plan.operations,
            duration=self.duration,
            message_bytes=plan.message_bytes,
            availability=self.availability,
            features=plan.features,
            limits=plan.limits,
            ready_cancels=draws_cancels and has_ready_cancels(seed),
            filters=plan.mix is not None and plan.mix.has_filters,
            changes_filters=plan.mix is not None and plan.mix.changes_filters,
            pace=MIX_PACE if plan.mix else 1.0,
        )
        self.nemesis = Nemesis(loop, self.cluster, generator(seed, "nemesis"))
        """Injects the faults."""
        self.scaler = Scaler(self.cluster, generator(seed, "scaling"), self.nemesis.crash)
        """Joins, drains and removes nodes."""
        self.nemesis.scale = self.scaler.begin
        self.shuffler = PartitionShuffler(self.cluster, moving, self.nemesis.crash)
        self.kept_faults = KeptFaults(self.cluster, generator(seed, "kept"), self.nemesis.crash)
        """Damages the kept files, which store needed messages after the log has been truncated past them."""
        self.old_messages = None
        if is_old:
            self.old_messages = OldMessages(self.cluster, generator(seed, "old"), groups=groups)
        self.probes = None  # A client that checks that ordinary calls end in time.
        if has_probes:
            self.probes = Probes(self.cluster, generator(seed, "probes"), pause=PROBE_SECONDS)
        self.hogs = plan.hogs(self.cluster, generator(seed, "hogs")) if buffer_bytes else None
        self.programs = None
        if plan.programs:
            self.programs = ProgramLoad(self.cluster, generator(seed, "programs"))
        self.mix_runner = None
        if plan.mix is not None:
            self.mix_runner = FeatureMixRunner(
                self.cluster, seed, plan.mix, tuning=tuning, workloads=self._workloads(), crash=self.nemesis.crash
            )

    def _workloads(self) -> dict[str, list[str]]:
        """By queue, the workloads that use it."""
        found = {each.name: [coverage.MESSAGING] for each in self.workload.queues}
        for queue in self.workload.queues:
            if THROTTLES in queue.features:
                found[queue.name].append(coverage.LIMITS)
        old = (old_messages.LOG, old_messages.JOBS) if self.old_messages else ()
        return found | {name: [coverage.OLD_MESSAGES] for name in old}

    def execute(self) -> None:
        """Run all phases. Raises: ViolationError, SimulationError."""
        loop, workload, cluster = self.loop, self.workload, self.cluster
        cluster.start()
        preparing = loop.create_task(self._prepare())
        self._wait("the queues to be created", START_SECONDS_MAX, preparing.done)
        preparing.result()
        workload.begin()
        for host in HOSTS:
            self._start_client(host)
        if cluster.setup.needs_upgrade:
            after = generator(self.seed, "upgrade").randrange(self.duration - self.quiet)
            loop.call_after(after, self._upgrade)
        if self._has_moves:
            self.shuffler.begin((self.duration - self.quiet) / MICROS)
        if self.mix_runner:
            self.mix_runner.begin_copy((self.duration - self.quiet) / MICROS, recovery_seconds=UNAVAILABLE_SECONDS_MAX)
        if self.plan.scenario is not None:
            self._play(self.plan.scenario)
        else:
            self._inject_faults()
        self.availability.healed(loop.now)
        loop.record("healed")
        loop.run_for(self.quiet)
        if self.probes:
            self.probes.stop()
        if self.old_messages:
            self.old_messages.stop()
        if self.mix_runner:
            self.mix_runner.stop_loads()
        if self.hogs:
            self.hogs.stop()
        if self.programs:
            self.programs.stop()
        self._check_terms()
        self._wait("enough operations", FINISH_SECONDS_MAX, lambda: workload.is_enough)
        self._wait("joins and removals", FINISH_SECONDS_MAX, lambda: self.scaler.is_done)
        self._wait("moves", FINISH_SECONDS_MAX, lambda: self.shuffler.is_done)
        workload.is_ending = True
        self._wait("empty queues", FINISH_SECONDS_MAX, lambda: workload.is_drained)
        self.availability.finish(loop.now)
        workload.names.check()
        for host in HOSTS:
            cluster.machine(host).kill()
        if self.hogs:
            self._finish("the calls beside the hogs", FINISH_SECONDS_MAX, self.hogs.check())
        if self.programs:
            self._finish("the programs", COPY_SECONDS_MAX, self.programs.check())
        if self.mix_runner:
            self._finish("the copy and the last calls", COPY_SECONDS_MAX, self.mix_runner.finish())
        if cluster.monitor.kept.corrupted:
            scrub(cluster)
            self._wait("corrupted files to be repaired", CONVERGE_SECONDS_MAX, lambda: is_scrubbed(cluster))
        self._wait("the newest feature level", CONVERGE_SECONDS_MAX, lambda: cluster.is_upgraded)
        self._wait("equal replicas", CONVERGE_SECONDS_MAX, lambda: has_converged(cluster))
        self.scaler.check()
        compare(cluster, workload.ledger, [plan.name for plan in workload.queues])
        if self.mix_runner:
            verifying = self.mix_runner.verifier.verify_primary()
            self._finish("the check of the primary", FINISH_SECONDS_MAX, verifying)
        self._check_memory_is_freed()

    def _check_memory_is_freed(self) -> None:
        rules, loop = self.cluster.buffer_rules, self.loop
        until = loop.now + CONVERGE_SECONDS_MAX * MICROS
        while rules is not None and (leak := rules.leak()) is not None:
            if loop.now > until:
                raise ViolationError(leak)
            loop.run_for(Micros(MICROS // 10))

    def _upgrade(self) -> None:
        # If the old node has been removed, the level has risen already, and later messages met no upgrade.
        agreed = [node.host.identity.level for node in self.cluster.servers.values()]
        if self.mix_runner and FEATURE_LEVEL not in agreed:
            self.mix_runner.history.note_everywhere(coverage.UPGRADE)
        self.cluster.upgrade()

    def _inject_faults(self) -> None:
        plan, choose = self.plan, generator(self.seed, "plan")
        faults = draw_plan(choose, self.duration, faults=plan.faults, kinds=plan.kinds)
        if faults and not plan.kinds and self._scales(choose):
            faults[0] = faults[0]._replace(kind=choose.choice(list(SCALING_KINDS)))
        if faults and not plan.kinds and not choose.randrange(JUMP_ALL_ONE_IN):
            at = choose.randrange(len(faults))
            faults[at] = faults[at]._replace(kind=JUMP_ALL)
        further = generator(self.seed, "further faults")
        is_full_length = _draws_all_faults(plan) and plan.seconds >= SECONDS
        if is_full_length and len(faults) > 1 and not further.randrange(FURTHER_ONE_IN):
            (faults[1],) = draw_plan(further, self.duration, faults=1, kinds=FURTHER_KINDS)
        if _draws_rolling_loss(self.seed, plan):
            rolling = generator(self.seed, "rolling loss")
            faults[-1:] = draw_plan(rolling, self.duration, faults=1, kinds=[ROLLING_LOSS])
        self.cluster.monitor.amnesia.knows_all_damage = LOSE_END in plan.kinds
        self.nemesis.start(faults)
        if faults and self.old_messages and (not plan.kinds or "rot" in plan.kinds):
            self.kept_faults.begin((self.duration - self.quiet) / MICROS)
        self._plan_client_crashes()
        self.loop.run_for(Micros(self.duration - self.quiet))
        self.nemesis.heal()
        self.cluster.end_stalls()

    def _scales(self, choose: random.Random) -> bool:
        mix = self.plan.mix
        return mix.scales if mix else not choose.randrange(SCALING_ONE_IN)

    def _play(self, scenario: Scenario) -> None:
        driver = ScenarioDriver(self.cluster, generator(self.seed, "stage"))
        task = self.loop.create_task(scenario(driver))
        self._wait("the scenario to end", SCENARIO_SECONDS_MAX, task.done)
        driver.heal()

    def _check_terms(self) -> None:
        """Bound the number of terms: a node that cannot win an election must not force one."""
        allowed = TERMS_MIN + sum(_terms_of(fault) for fault in self.nemesis.begun)
        allowed += TERMS_PER_FAULT * (self.shuffler.crashes + self.kept_faults.counters.total())
        if self.mix_runner:
            allowed += TERMS_PER_FAULT * self.mix_runner.crashes
        if self.plan.scenario is not None:
            allowed = self.plan.terms
        for group, term in self.cluster.monitor.highest_term.items():
            if term > allowed:
                raise ViolationError(f"group {group} went through {term} terms")

    def _wait(self, what: str, seconds: int, predicate: Callable[[], bool]) -> None:
        wait_until(self.loop, what, seconds, predicate)

    def _finish(self, what: str, seconds: int, work: Coroutine[Any, Any, None]) -> None:
        self._wait(what, seconds, watched(self.loop.create_task(work)).done)

    def counters(self) -> dict[str, int]:
        ledger, monitor = self.workload.ledger, self.cluster.monitor
        return {
            "operations": self.workload.operations,
            "acknowledged": ledger.acknowledged_count,
            "delivered": ledger.delivered_count,
            **self.cluster.setup.counters(),
            **(self.probes.timer.counters() if self.probes else {}),
            "elections": monitor.elections.elections,
            "terms": max(monitor.highest_term.values(), default=0),
            "entries applied": monitor.entries_applied,
            "unavailable milliseconds": self.availability.waited // 1_000,
            **count_faults([fault.kind for fault in self.nemesis.begun]),
            **monitor.kept.counters,
            **monitor.amnesia.counters(),
            **monitor.redundancy.counters,
            "disks lost": self.cluster.disks_lost,
            **(self.cluster.buffer_rules.counters() if self.cluster.buffer_rules else {}),
            **(self.hogs.counters if self.hogs else {}),
            **(self.programs.counters if self.programs else {}),
            **dict(sorted(self.kept_faults.counters.items())),
            **dict(sorted(self.scaler.counters.items())),
            **dict(sorted(self.shuffler.counters.items())),
            **self.workload.status_calls.counters,
            **dict(sorted(self.workload.outcomes.items())),
            **dict(sorted(self.mix_runner.counters.items() if self.mix_runner else ())),
        }

    # --- Clients -------------------------------------------------------------------------------

    async def _prepare(self) -> None:
        probes, machine = self.probes, self.cluster.machine("c1")
        grants = {**self.workload.grants, **(probes.grants if probes else {})}
        grants.update(self.mix_runner.grants if self.mix_runner else {})
        grants.update(self.hogs.grants if self.hogs else {})
        grants.update(self.programs.grants if self.programs else {})
        await self.cluster.create_users(grants)
        process, environment = machine.start()
        await process.spawn(self._create_queues(environment))
        machine.kill()
        if self.old_messages:
            await self.old_messages.start()
        if probes:
            await probes.start()
        if self.mix_runner:
            await self.mix_runner.start()
        if self.hogs:
            await self.hogs.start()
        if self.programs:
            await self.programs.start()

    async def _create_queues(self, environment: Environment) -> None:
        client = AsyncClient(self.cluster.url_for("c1"), outside=environment)
        for plan in self.workload.queues:
            queue = await client.create_queue(
                plan.name,
                partitions=plan.partitions,
                visibility_timeout=plan.visibility_seconds,
                audit_retention=plan.audit_seconds,
                colocate_with=plan.colocate_with,
                **plan.options,
            )
            self.workload.queue_ids[plan.name] = QueueId(queue.id)

    def _start_client(self, host: str) -> None:
        process, environment = self.cluster.machine(host).start()
        process.spawn(self._work(host, environment))

    async def _work(self, host: str, environment: Environment) -> None:
        workload = self.workload
        client = workload.client(environment, host)
        kinds = (WITH_LIMITS if self.plan.limits else HOSTS)[host]
        if workload.has_filters:
            kinds += FILTERED_SUBSCRIBERS.get(host, ())
        await together(kind(workload, client, host).run() for kind in kinds)
        await client.close()

    def _plan_client_crashes(self) -> None:
        end = self.duration - self.quiet
        for _ in range(self.choose.randint(1, CLIENT_CRASHES_MAX)):
            delay = self.choose.randrange(end)
            self.loop.call_after(delay, self._crash_client, self.choose.choice(CRASHING))

    def _crash_client(self, host: str) -> None:
        self.loop.record(f"client {host} crashes")
        self.cluster.machine(host).kill()
        self.workload.producing[host] = 0
        self._start_client(host)


def _terms_of(fault: Fault) -> int:
    """How many terms a fault explains."""
    if fault.kind in SCALING_KINDS:
        return TERMS_PER_COMBINATION + TERMS_PER_FAULT * CRASHES_PER_CHANGE
    if fault.kind == ROLLING_LOSS:
        return 2 * TERMS_PER_FAULT + TERMS_PER_COMBINATION
    if fault.kind == "freezes":
        return TERMS_PER_FAULT + fault.duration // MICROS
    if fault.kind == "crash_loop":
        return TERMS_PER_FAULT + TERMS_PER_CRASH_SECOND * fault.duration // MICROS
    return TERMS_PER_COMBINATION if fault.kind in COMBINED else TERMS_PER_FAULT


def _describe(error: BaseException) -> str:
    """Return the violation's text, or an unhandled exception with its source location."""
    cause = error.__cause__ or error
    if isinstance(cause, ViolationError) or cause is error:
        return str(cause)
    frame = traceback.extract_tb(cause.__traceback__)[-1]
    return f"{error} ({frame.filename}:{frame.lineno})"


class _TraceHandler(logging.Handler):
    """Adds raftq's log records to the event table."""

    def __init__(self, loop: SimLoop) -> None:
        super().__init__()
        self._loop = loop

    def emit(self, record: logging.LogRecord) -> None:
        process = PROCESS.get()
        text = record.msg if isinstance(record.msg, str) else _format_record(record.msg)
        self._loop.trace.note(self._loop.now, process.name if process else "", text)


def _format_record(values: Any) -> str:
    """Format a structured log record, without its level, logger and timestamp."""
    kept = {k: v for k, v in values.items() if k not in {"event", "level", "logger", "timestamp"}}
    return f"{values.get('event', '')} {' '.join(f'{k}={v}' for k, v in kept.items())}"


@contextlib.contextmanager
def _logs_into(loop: SimLoop) -> Iterator[None]:
    """Send raftq's log to the event table only, or discard it if there is no table."""
    log = logging.getLogger("raftq")
    level, propagate, handlers = log.level, log.propagate, log.handlers[:]
    log.handlers[:] = [_TraceHandler(loop)]
    log.setLevel(logging.INFO if loop.trace.keeps_events else logging.CRITICAL + 1)
    log.propagate = False
    try:
        yield
    finally:
        log.handlers[:] = handlers
        log.setLevel(level)
        log.propagate = propagate


@contextlib.contextmanager
def simulation(seed: int, *, table: bool, small_cache: bool = False, short_pins: bool = False) -> Iterator[SimLoop]:
    """The loop of one run, with raftq's log in its trace. With `table`, the trace keeps events.

    Without `small_cache`, a short run's truncated entries stay in memory, so few followers need a snapshot.
    Without `short_pins`, a leader that has sent one compacts nothing for 30 s, so no second follower does.
    """
    trace = Trace(keeps_events=table)
    # The type stubs declare socket and thread methods abstract; SimLoop omits them on purpose.
    loop = SimLoop(seed=seed, timer_slack=TIMER_SLACK, trace=trace)  # type: ignore[abstract]
    cache = patch("raftq.log.raft.log.CACHED_LOG_BYTES", SMALL_CACHE_BYTES) if small_cache else contextlib.nullcontext()
    pins = (
        patch("raftq.log.host.snapshots.transfers.SNAPSHOT_KEPT_US", SHORT_PIN_US)
        if short_pins
        else contextlib.nullcontext()
    )
    with cache, pins, loop, _logs_into(loop), seeded_logins(seed), seeded_nonces(seed):
        yield loop
