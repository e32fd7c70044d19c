"""`raftq simulate`: runs whole clusters in virtual time, with faults drawn from a seed.

This module parses the flags, runs `raftq.sim` once for each seed, and prints the results. A series of seeds
is a campaign.

A campaign also measures coverage. A pair is a queue option or a workload, combined with an action such as a
move or a restore. A seed "judges" a pair if its run verifies such a queue's messages after that action. The
table of all pairs is `crossings` in JSON.
"""

import itertools
import math
import time
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from raftq.base.queue_options import OPTIONS
from raftq.cli.framework.output import print_error, print_json, print_note, print_text
from raftq.cli.framework.parent import exit_with_pool
from raftq.cli.framework.shared_options import DURATION, JsonOption, canonical
from raftq.cli.framework.tables import print_table
from raftq.errors import InvalidArgument

if TYPE_CHECKING:
    from raftq.sim.checks.feature_coverage import Coverage
    from raftq.sim.progress.conditions import Conditions
    from raftq.sim.simulation import SimResult

FAILED = 1
CAMPAIGN_SEEDS = 200
"""A campaign of this many seeds without flags must cover every pair. Even the rarest comes up a few times."""
FURTHER_SEEDS_MAX = 20
"""The most extra seeds that are run for missed pairs. About half of those chosen for a pair cover it."""
_LONE_MODES = ("appends", "removal", "ageing", "failover", "programs", "copies", "tasks")
"""The flags that combine with no other."""

KindsOption = Annotated[
    list[str] | None, typer.Option("--kind", help="Only faults of this kind, e.g. kill; may be repeated.")
]
OneSeedOption = Annotated[int | None, typer.Option(min=0, help="One seed: the same as --first SEED --seeds 1.")]
NodesOption = Annotated[int | None, typer.Option(min=1, max=9, help="Number of nodes. By default the seed chooses.")]
LastingOption = Annotated[
    float | None, typer.Option("--for", **DURATION, help="Run seeds for this long, then print a summary.")
]
MovesOption = Annotated[bool, typer.Option("--moves", help="Move partitions in every run, not in one of three.")]
LimitsOption = Annotated[bool, typer.Option("--limits", help="Use fair queues, delivery limits and pauses.")]
BuffersOption = Annotated[
    bool, typer.Option("--buffers", help="Give every run a small buffer budget, and stalled clients.")
]
TableOption = Annotated[bool, typer.Option("--table", help="Print the events, with one column per node.")]
ProgressOption = Annotated[
    bool, typer.Option("--progress", help="Make hardware slow, and demand that calls end in time.")
]
FixedConditionsOption = Annotated[
    str | None, typer.Option(help='--progress with only these conditions, e.g. "sync=500ms mbit=10".')
]
BackupsOption = Annotated[
    bool, typer.Option("--backups", help="Give every run a pipeline, and a restored, promoted or recovered copy.")
]
FleetOption = Annotated[bool, typer.Option("--fleet", help="Run fleets of workers, and check the scheduling rules.")]
FailoverOption = Annotated[
    bool, typer.Option("--failover", help="Inject one fault after another, and time every call.")
]
AgeingOption = Annotated[
    bool, typer.Option("--ageing", help="Check that files and objects level off under steady churn.")
]
AppendsOption = Annotated[bool, typer.Option("--appends", help="Give every run conditional appends and key reads.")]
RemovalOption = Annotated[
    bool, typer.Option("--removal", help="Give every run split batches, and logs whose keys are removed and erased.")
]
ProgramsOption = Annotated[
    bool, typer.Option("--programs", help="Run short programs on new clients while nodes restart.")
]
WithProgramsOption = Annotated[
    bool, typer.Option("--with-programs", help="Add those programs to the usual workloads and faults.")
]
CopiesOption = Annotated[
    bool, typer.Option("--copies", help="Take backups and standbys from a primary that goes back in time.")
]
TasksOption = Annotated[
    bool, typer.Option("--tasks", help="Run tasks and flows through deploys, crashes and restores.")
]
BugOption = Annotated[str | None, typer.Option(help="Plant this known bug and run the scenario that detects it.")]


class _Campaign(NamedTuple):
    """The settings that the flags give to every seed's run. `options` apply to the default mode, with faults."""

    options: dict[str, Any]
    bug: str | None
    backups: bool
    progress: bool
    conditions: "Conditions | None"
    fleet: bool
    failover: bool
    ageing: bool
    appends: bool
    removal: bool
    programs: bool = False
    copies: bool = False
    tasks: bool = False

    def check(self) -> None:
        """Refuse flags that cannot be combined, such as those of the default mode with another mode."""
        flags = _flags(self.options) + ["--bug"] * (self.bug is not None)
        modes = [f"--{name}" for name in ("progress", "backups", "fleet") if getattr(self, name)]
        alone = [f"--{name}" for name in _LONE_MODES if getattr(self, name)]
        if alone and (others := flags + modes + alone[1:]):
            raise typer.BadParameter(f"{alone[0]} does not combine with {others[0]}")
        if flags and self.progress:
            raise typer.BadParameter(f"--progress takes --conditions, but not {flags[0]}")
        if flags and self.backups:
            raise typer.BadParameter(f"--backups takes --progress, but not {flags[0]}")
        if self.fleet and (flags := flags + ["--backups"] * self.backups):
            raise typer.BadParameter(f"--fleet takes --progress, but not {flags[0]}")
        if self.options["nodes"] == 1 and self.options["faults"] and self.bug is None:
            _check_kinds_for_one_node(self.options["kinds"])

    def must_cross_all(self, seeds: int) -> bool:
        """Whether the campaign must cover every pair.

        A flag that changes what a seed draws may rule out some.
        """
        modes = (self.bug, self.backups, self.progress, self.fleet, self.failover, self.ageing)
        workloads = (self.appends, self.removal, self.programs, self.copies, self.tasks)
        is_restricted = any(modes) or any(workloads) or _flags(self.options)
        return seeds >= CAMPAIGN_SEEDS and not is_restricted

    def run(self, seed: int) -> "SimResult":
        from raftq.sim.ageing import run_ageing  # noqa: PLC0415
        from raftq.sim.bugs import run_bug  # noqa: PLC0415
        from raftq.sim.checks.feature_coverage import APPENDS, PIPELINE, REMOVAL  # noqa: PLC0415
        from raftq.sim.copy_scenario import run_copies  # noqa: PLC0415
        from raftq.sim.failover_mode import run_failover  # noqa: PLC0415
        from raftq.sim.fleet.fleet_run import run_fleet, with_fleet  # noqa: PLC0415
        from raftq.sim.program_scenario import run_programs  # noqa: PLC0415
        from raftq.sim.progress.conditions import draw_conditions  # noqa: PLC0415
        from raftq.sim.progress.run import run_backups, run_progress  # noqa: PLC0415
        from raftq.sim.simulation import simulate as run_with_faults  # noqa: PLC0415
        from raftq.sim.task_scenario import run_tasks  # noqa: PLC0415

        if self.bug is not None:
            return run_bug(self.bug, seed)
        table = self.options["table"]
        if self.ageing or self.programs:
            return (run_ageing if self.ageing else run_programs)(seed, table=table)
        if self.copies or self.tasks:
            return (run_copies if self.copies else run_tasks)(seed, table=table)
        if self.progress:
            run = run_backups if self.backups else run_progress
            result = run(seed, self.conditions or draw_conditions(seed), table=table)
            return with_fleet(result, table=table) if self.fleet else result
        if self.fleet or self.failover:
            return (run_fleet if self.fleet else run_failover)(seed, table=table)
        if self.removal:
            return run_with_faults(seed, table=table, workload=REMOVAL)
        if self.backups or self.appends:
            return run_with_faults(seed, table=table, workload=PIPELINE if self.backups else APPENDS)
        return run_with_faults(seed, **self.options)

    def command(self, seed: int) -> str:
        """The command that repeats one run."""
        modes = [f"--{name}" for name in ("backups", "fleet", *_LONE_MODES) if getattr(self, name)]
        command = " ".join([f"raftq simulate --seed {seed}", *modes])
        if self.bug is not None:
            return f"{command} --bug {self.bug}"
        if self.progress:
            fixed = f' --conditions "{self.conditions}"' if self.conditions else ""
            return f"{command} --progress{fixed} --table"
        return " ".join([command, *_flags(self.options), "--table"])


def simulate(
    seed: OneSeedOption = None,
    seeds: Annotated[int, typer.Option("--seeds", "-n", min=1, help="Number of seeds.")] = 20,
    lasting: LastingOption = None,
    first: Annotated[int, typer.Option("--first", min=0, help="First seed.")] = 1,
    nodes: NodesOption = None,
    seconds: Annotated[float, typer.Option(**DURATION, help="Virtual time under load.")] = 30,
    operations: Annotated[int, typer.Option(min=1, help="Client operations.")] = 2_000,
    faults: Annotated[int, typer.Option(min=0, help="Number of faults to inject per seed.")] = 5,
    kind: KindsOption = None,
    moves: MovesOption = False,
    limits: LimitsOption = False,
    progress: ProgressOption = False,
    conditions: FixedConditionsOption = None,
    backups: BackupsOption = False,
    fleet: FleetOption = False,
    bug: BugOption = None,
    jobs: Annotated[int, typer.Option("--jobs", "-j", min=1, help="Seeds to run in parallel.")] = 1,
    table: TableOption = False,
    as_json: JsonOption = False,
    failover: FailoverOption = False,
    ageing: AgeingOption = False,
    appends: AppendsOption = False,
    buffers: BuffersOption = False,
    removal: RemovalOption = False,
    programs: ProgramsOption = False,
    with_programs: WithProgramsOption = False,
    copies: CopiesOption = False,
    tasks: TasksOption = False,
) -> None:
    """Run the real node and client code on simulated disks, networks and clocks.

    Runs are deterministic, so a seed reproduces its failure. Checkers look for lost, duplicated and
    reordered messages, two leaders in a term, and diverging logs. Exits with status 1 on a
    violation.

    At the end, a table shows how many seeds have checked each queue option after each action, such
    as a move or a restore. With 200 seeds or more and no flag that changes their runs, the command
    also fails if a pair was never checked, unless raftq refuses that pair. Before that, it tries up
    to 20 further seeds.

    ```
    raftq simulate --seeds 100 --jobs 2
    raftq simulate --for 1h --jobs 8
    raftq simulate --seed 4711 --table
    raftq simulate --seeds 300 --kind mistakes
    raftq simulate --seeds 300 --progress
    raftq simulate --seeds 300 --fleet
    raftq simulate --seeds 300 --backups
    raftq simulate --seeds 8 --bug ack-before-fsync
    ```
    """
    # The simulator is slow to import, and restarts this process with a fixed hash seed.
    from raftq.sim.environment.entropy import fix_hashes  # noqa: PLC0415

    kinds, bug = _read_names(kind or (), bug)
    _check_durations(seconds, lasting)
    first, seeds = (first, seeds) if seed is None else (seed, 1)
    fix_hashes()
    options: dict[str, Any] = {
        "nodes": nodes,
        "seconds": round(seconds),
        "operations": operations,
        "faults": faults,
        "kinds": kinds,
        "moves": moves,
        "limits": limits,
        "table": table,
        **({"buffers": True} if buffers else {}),
        **({"with_programs": True} if with_programs else {}),
    }
    fleet = fleet or (progress and conditions is None and not backups)
    progress = progress or conditions is not None
    campaign = _Campaign(
        options, bug, backups, progress, _read_conditions(conditions), fleet, failover=failover,
        ageing=ageing, appends=appends, removal=removal, programs=programs, copies=copies,
        tasks=tasks,
    )  # fmt: skip
    _run_campaign(campaign, range(first, first + seeds), lasting, jobs=jobs, as_json=as_json)


def _run_campaign(campaign: _Campaign, seeds: range, lasting: float | None, *, jobs: int, as_json: bool) -> None:
    campaign.check()
    if lasting is not None:
        return _soak(lasting, seeds.start, jobs, campaign, as_json=as_json)
    return _run_seeds(seeds, jobs, campaign, as_json=as_json)


def _check_durations(seconds: float, lasting: float | None) -> None:
    if not 5 <= seconds < math.inf or not (lasting is None or 1 <= lasting < math.inf):
        raise typer.BadParameter("--seconds must be at least 5 seconds, and --for at least 1")


def _run_seeds(seeds: range, jobs: int, campaign: _Campaign, *, as_json: bool) -> None:
    """Run the seeds and print each result.

    Programs expect only results in the JSON output, so the coverage table is added to the last one.
    """
    from raftq.sim.checks.feature_coverage import Coverage  # noqa: PLC0415

    failed, coverage = [], Coverage()
    for result in _results(seeds, jobs, campaign):
        if not result.is_clean:
            failed.append(result.seed)
        coverage.seeds.update(result.pairs)
        crossings = {}
        if result.seed == seeds[-1]:
            _mark_refused(coverage)
            for further in () if failed else _further_results(coverage, seeds, campaign):
                if not further.is_clean:
                    failed.append(further.seed)
                coverage.seeds.update(further.pairs)
            crossings = _crossings(coverage, len(seeds), campaign)
        if as_json:
            print_json(_as_map(result, campaign.bug) | crossings)
        else:
            _show(result, campaign.bug)
    _conclude(failed, len(seeds), campaign, coverage, as_json=as_json)


def _mark_refused(coverage: "Coverage") -> None:
    from raftq.sim.refused_combinations import refused_among  # noqa: PLC0415

    if coverage.seeds:
        coverage.refused = refused_among(coverage.unjudged())


def _further_results(coverage: "Coverage", seeds: range, campaign: _Campaign) -> "Iterator[SimResult]":
    """Run later seeds for the pairs that are not covered yet, so that a campaign does not fail by chance.

    The caller adds each result to `coverage`.
    """
    from raftq.sim.feature_mix import next_seed_for  # noqa: PLC0415

    if not campaign.must_cross_all(len(seeds)):
        return
    seed = seeds[-1]
    for _ in range(FURTHER_SEEDS_MAX):
        if not coverage.unjudged():
            return
        pair = coverage.unjudged()[0]
        seed = next_seed_for(pair, seed + 1)
        print_note(f"also running seed {seed}, which may judge {pair}")
        result = campaign.run(seed)
        if not result.is_clean:
            print_note(f"seed {seed}: {result.violations[0]}")
        yield result


def _crossings(coverage: "Coverage", seeds: int, campaign: _Campaign) -> dict[str, Any]:
    """Return the coverage table as a JSON field, or nothing if no pair was covered."""
    if not coverage.seeds:
        return {}
    return {"crossings": coverage.as_map() | {"required": campaign.must_cross_all(seeds)}}


def _print_crossings(coverage: "Coverage") -> None:
    from raftq.sim.checks.feature_coverage import ACTIONS, OPTION_ACTIONS, WORKLOADS  # noqa: PLC0415

    tables = (("option", OPTIONS, OPTION_ACTIONS), ("workload", WORKLOADS, ACTIONS))
    for title, subjects, actions in tables:
        rows = [(subject, *cells.values()) for subject, cells in coverage.rows(subjects)]
        print_table((title, *actions), rows)


def _read_names(kinds: Iterable[str], bug: str | None) -> tuple[tuple[str, ...], str | None]:
    from raftq.sim.bugs import BUGS  # noqa: PLC0415
    from raftq.sim.faults.fault_plan import ALL_KINDS  # noqa: PLC0415
    from raftq.sim.operators.mistakes import MISTAKES, is_mistake_run  # noqa: PLC0415

    known = list(dict.fromkeys((*ALL_KINDS, *MISTAKES, "mistakes")))
    kinds = tuple(canonical(name, known) for name in kinds)
    bug = bug and canonical(bug, BUGS)
    for name in kinds:
        if name not in known:
            raise typer.BadParameter(f"unknown --kind {name}; choose from {', '.join(known)}")
    kinds = tuple(each for name in kinds for each in (MISTAKES if name == "mistakes" else [name]))
    if is_mistake_run(kinds) and not set(kinds) <= set(MISTAKES):
        raise typer.BadParameter(f"{', '.join(MISTAKES)} combine only with each other")
    if bug is not None and bug not in BUGS:
        raise typer.BadParameter(f"unknown --bug {bug}; choose from {', '.join(BUGS)}")
    return kinds, bug


def _check_kinds_for_one_node(kinds: tuple[str, ...]) -> None:
    from raftq.sim.faults.fault_plan import SINGLE_NODE_KINDS  # noqa: PLC0415
    from raftq.sim.operators.mistakes import is_mistake_run  # noqa: PLC0415

    if is_mistake_run(kinds) or (kinds and set(kinds) <= set(SINGLE_NODE_KINDS)):
        return
    raise typer.BadParameter(
        "these faults need more than one node; with --nodes 1, pass --faults 0, "
        "--kind jump_all, --kind join or --kind mistakes"
    )


def _read_conditions(text: str | None) -> "Conditions | None":
    from raftq.sim.progress.conditions import Conditions  # noqa: PLC0415

    try:
        return None if text is None else Conditions.parse(text)
    except InvalidArgument as error:
        raise typer.BadParameter(f"--conditions: {error}") from error


def _flags(options: dict[str, Any]) -> list[str]:
    """The flags that set these options of a run with faults."""
    from raftq.sim.simulation import FAULTS, OPERATIONS, SECONDS  # noqa: PLC0415

    defaults = {"nodes": None, "seconds": SECONDS, "operations": OPERATIONS, "faults": FAULTS}
    flags = [f"--{name} {options[name]}" for name in defaults if options[name] != defaults[name]]
    flags += [f"--kind {kind}" for kind in options["kinds"]]
    switches = ("moves", "limits", "buffers", "with_programs")
    return flags + [f"--{name.replace('_', '-')}" for name in switches if options.get(name)]


def _conclude(failed: Collection[int], seeds: int, campaign: _Campaign, coverage: "Coverage", *, as_json: bool) -> None:
    if coverage.seeds and not as_json:
        _print_crossings(coverage)
    if failed:
        again = campaign.command(min(failed))
        print_error("Violation", f"{len(failed)} of {seeds} seeds are not clean; to reproduce: {again}")
        raise typer.Exit(FAILED)
    if campaign.must_cross_all(seeds) and (unjudged := coverage.unjudged()):
        pairs = ", ".join(map(str, unjudged))
        print_error("Violation", f"{seeds} seeds are clean, but none has judged: {pairs}")
        raise typer.Exit(FAILED)
    if not as_json:
        print_text(f"{seeds} seeds are clean")


def _results(seeds: range, jobs: int, campaign: _Campaign) -> "Iterator[SimResult]":
    if jobs == 1 or len(seeds) == 1:
        yield from map(campaign.run, seeds)
        return
    with ProcessPoolExecutor(jobs, initializer=exit_with_pool) as pool:
        yield from pool.map(campaign.run, seeds)


def _results_until(deadline: float, first: int, jobs: int, campaign: _Campaign) -> "Iterator[SimResult]":
    """Yield results as runs finish. No run starts after `deadline` (monotonic seconds)."""
    seeds = itertools.count(first)
    running: set[Future[SimResult]] = set()
    with ProcessPoolExecutor(jobs, initializer=exit_with_pool) as pool:
        while True:
            while len(running) < jobs and time.monotonic() < deadline:
                running.add(pool.submit(campaign.run, next(seeds)))
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for each in done:
                yield each.result()


def _soak(seconds: float, first: int, jobs: int, campaign: _Campaign, *, as_json: bool) -> None:
    """Run seeds from `first` on for `seconds`. Print those that fail, and then the totals."""
    from raftq.sim.simulation import RunTotals  # noqa: PLC0415

    summary = RunTotals()
    begun = time.monotonic()
    for result in _results_until(begun + seconds, first, jobs, campaign):
        summary.add(result)
        if not result.is_clean:
            print_note(f"seed {result.seed}: {result.violations[0]}")
            if campaign.bug is not None:
                print_note(_describe_search(campaign.bug, result))
    _mark_refused(summary.coverage)
    if not summary.failed:
        seeds = range(first, first + summary.seeds)
        for further in _further_results(summary.coverage, seeds, campaign):
            summary.add(further)
    totals = summary.as_map(time.monotonic() - begun)
    crossings = _crossings(summary.coverage, summary.seeds, campaign)
    if as_json:
        print_json(totals | crossings)
    else:
        faults: Iterable[tuple[str, int]] = totals.pop("faults").items()
        del totals["failed_seeds"]
        rows = [(name.replace("_", " "), value) for name, value in totals.items()]
        print_table(("", "total"), rows)
        print_table(("fault", "times"), faults)
    _conclude(summary.failed, summary.seeds, campaign, summary.coverage, as_json=as_json)


def _is_found(bug: str, result: "SimResult") -> bool:
    from raftq.sim.bugs import KNOWN_BUGS  # noqa: PLC0415

    return KNOWN_BUGS[bug].is_found_in(result)


def _describe_search(bug: str, result: "SimResult") -> str:
    """The line that follows the violations of a run with a planted bug."""
    if _is_found(bug, result):
        return f"  {bug} is found: the run has its expected violation"
    return f"  {bug} is not found: it is expected to cause another violation"


def _as_map(result: "SimResult", bug: str | None) -> dict[str, Any]:
    return {
        "seed": result.seed,
        "nodes": result.nodes,
        "clean": result.is_clean,
        "violations": list(result.violations),
        **({} if bug is None else {"bug_found": _is_found(bug, result)}),
        "trace_hash": result.trace_hash,
        "counters": result.counters,
        "events": [event._asdict() for event in result.events],
    }


def _show(result: "SimResult", bug: str | None) -> None:
    if result.events:
        from raftq.sim.environment.trace import table  # noqa: PLC0415

        names = [f"n{number}" for number in range(1, result.nodes + 1)]
        for line in table(result.events, names):
            print_text(line)
    counters = result.counters
    print_text(
        f"seed {result.seed}: {'clean' if result.is_clean else 'VIOLATION'}, {result.nodes} nodes, "
        f"{counters.get('operations', 0)} operations, {counters.get('faults', 0)} faults, "
        f"trace {result.trace_hash}"
    )
    for violation in result.violations:
        print_text(f"  {violation}")
    if bug is not None and result.violations:
        print_text(_describe_search(bug, result))
