"""`raftq cluster recover`: inspect a surviving node after permanent quorum loss, and recover from it.

The command works on the data directory of a stopped node. It chooses the Raft groups to recover, and
`QuorumRecovery` makes the local replica of each one its only voter. A node that was started with --processes
has one directory for each process. Group 0 is the metadata group.

The plan and its consequences are printed first, and confirmed with the node's name or `--yes`. The replicas
are listed even if nothing is changed, because the operator needs them to choose a survivor.
"""

import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import typer

from raftq.base.ids import GroupId
from raftq.base.text.parsing import decode_text, parse_path
from raftq.base.text.shell_commands import raftq_command
from raftq.cli.framework.output import print_json, print_note, print_text, print_warning
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DIRECTORY, JsonOption, YesOption
from raftq.cli.framework.suggestions import print_next_steps, step_maps
from raftq.cli.framework.tables import print_table
from raftq.copies.backup.next_steps import NextStep, after_recovery
from raftq.embedded.launcher.local_data import directories_of_node
from raftq.embedded.offline_recovery import (
    METADATA_GROUP,
    QuorumRecovery,
    RecoveryDecision,
    ReplicaReport,
    SurvivorReport,
    UnmarkedTail,
    forgotten_queues,
    share_of,
    whole_node,
)
from raftq.errors import InvalidArgument

_LOST: Final = "Writes that the lost majority acknowledged and that are not on this disk are lost permanently."
_REUSED: Final = (
    "Their offsets are used again, so versions handed out before the recovery are void, and stored "
    "positions can name other messages."
)
_UNMARKED: Final = (
    "Unacknowledged entries on this disk (at most those under 'unmarked') become committed: "
    "messages may appear whose sends did not report success."
)
_CHOICE: Final = (
    "Among several survivors choose, for each group, the one with the highest 'last term', then the "
    "highest 'last index'. Weigh that against the messages that it has lost; --survivors does."
)
_WHOLE: Final = (
    "The cluster gets a new id and continues from this node. Do not restart other nodes with their "
    "old data as it is: this node refuses them, but a majority of them would form a second cluster. "
    "Keep every surviving data directory, because it may hold the only copy of a group: prepare it "
    "with --survivors or --rejoin. Then run for each other node: raftq cluster replace NODE."
)
_REJOIN: Final = (
    "This directory gets a new identity, and waits for: raftq cluster replace NODE. Group 0 and the "
    "groups that are not recovered here are moved aside. Group 0 must have a quorum without this "
    "node, or be recovered on another one."
)
_SINGLE: Final = (
    "Group 0 must have a quorum. Replace or remove the lost nodes, before or afterwards, so that "
    "their old data directories are refused."
)

DataOption = Annotated[
    Path, typer.Option("--data", **DIRECTORY, help="Data directory of the surviving node, which must be stopped.")
]
GroupsOption = Annotated[
    list[int] | None, typer.Option("--group", min=1, help="A group that lost its majority; may be repeated.")
]
SkipOption = Annotated[
    list[int] | None, typer.Option(min=1, help="With --all or --rejoin: leave this group out; may be repeated.")
]
SurvivorsOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="The whole cluster, each group from its best survivor. FILE has the --json report of "
        "every survivor, one on each line.",
    ),
]
RejoinOption = Annotated[
    bool, typer.Option("--rejoin", help="Become this node's replacement, and bring its queue groups along.")
]
UndoOption = Annotated[
    bool, typer.Option("--undo-rejoin", help="Restore the replicas of a node that still waits to be replaced.")
]
AcceptLossOption = Annotated[
    bool, typer.Option("--accept-loss", help="Give up the messages and entries that are listed as lost.")
]
FromOption = Annotated[
    str | None, typer.Option("--from", metavar="NAME", help="With one --group: use this `group-N.forgot-*` directory.")
]
ProcessOption = Annotated[
    int | None, typer.Option(min=1, help="Of a node with --processes, only this one.  [default: all]")
]


class _RecoveryPlan(NamedTuple):
    """The recovery of one data directory.

    Attributes:
        groups: The groups to recover from their replicas in this directory.
        skipped: The groups that have a replica here, and are deliberately left out.
        rejoins: The directory gets a new identity, and joins the cluster as its own node's replacement.
        sources: For each group, the surviving node that it is taken from.
        forgotten: Describes the queues that are lost because the chosen group 0 does not know them.
    """

    groups: list[GroupId]
    skipped: Collection[GroupId] = ()
    rejoins: bool = False
    sources: Mapping[GroupId, str] = {}
    forgotten: Sequence[str] = ()

    @property
    def is_change(self) -> bool:
        return bool(self.groups) or self.rejoins


class _InspectedNode(NamedTuple):
    """The inspected directory of a node, or of one of its processes. A replica's `obstacle` bars its use."""

    recovery: QuorumRecovery
    name: str
    replicas: list[ReplicaReport]


def recover(
    data: DataOption,
    group: GroupsOption = None,
    everything: Annotated[
        bool, typer.Option("--all", help="The whole cluster: group 0, and all groups stored here.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the replicas and the plan, and change nothing.")
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
    *,
    survivors: SurvivorsOption = None,
    rejoin: RejoinOption = False,
    skip: SkipOption = None,
    source: FromOption = None,
    undo_rejoin: UndoOption = False,
    accept_loss: AcceptLossOption = False,
    process: ProcessOption = None,
) -> None:
    """Recover from permanent quorum loss, using the surviving replicas. This can lose data.

    The node must be stopped. Without `--group`, `--all`, `--survivors` or `--rejoin`, this only lists
    its replicas. A recovered replica gets a new id and becomes its group's only voter.

    ```
    raftq cluster recover --data raftq-data/n1 --json >> survivors.json
    raftq cluster recover --data raftq-data/n1 --survivors survivors.json
    raftq cluster recover --data raftq-data/n1 --group 7
    ```
    """
    named = [GroupId(number) for number in sorted(set(group or ()))]
    skipped = [GroupId(number) for number in skip or ()]
    given = {"--group": named, "--all": everything, "--rejoin": rejoin, "--skip": skipped}
    others = {"--survivors": survivors, "--from": source is not None, "--undo-rejoin": undo_rejoin}
    _check_options({**given, **others}, len(named))
    directories = directories_of_node(data, process)
    if len(directories) > 1 and (skipped or source is not None):
        raise InvalidArgument(f"{data} holds several processes; choose one with --process")
    with ExitStack() as locks:
        recoveries = [locks.enter_context(QuorumRecovery(each)) for each in directories]
        if pending := [(each, found) for each in recoveries if (found := each.pending())]:
            for recovery, decision in pending:
                _finish_first(recovery, decision, dry_run=dry_run, as_json=as_json, accepts_loss=accept_loss)
            return
        nodes = [_InspectedNode(recovery, *recovery.inspect()) for recovery in recoveries]
        if undo_rejoin:
            _undo_rejoins(nodes, dry_run=dry_run, as_json=as_json)
            return
        if rejoin:
            for node in nodes:
                node.recovery.check_rejoin()
        if source is not None:
            nodes = [nodes[0]._replace(replicas=recoveries[0].inspect_aside(named[0], source))]
        if survivors is not None or (everything and len(nodes) > 1):
            plans = _plan_from_survivors(nodes, survivors)
        elif everything or (rejoin and not named):
            plans = [
                _plan_all_groups(node.replicas, skipped, rejoins=rejoin, accepts_loss=accept_loss) for node in nodes
            ]
        else:
            plans = _plan_named_groups(nodes, named, rejoins=rejoin)
        _check_once_each(nodes, plans)
        planned = list(zip(nodes, plans, strict=True))
        if not as_json:
            for node, plan in planned:
                _show(node.name, node.replicas, node.recovery.moved_aside(), plan, has_jumps=node.recovery.has_jumps())
        changing = [(node, plan) for node, plan in planned if plan.is_change or everything]
        _check_plans(changing, accepts_loss=accept_loss)
        if changing and not (dry_run or yes):
            _confirm(nodes[0].name, as_json=as_json)
        _report(planned, {} if dry_run else _carry_out(changing), as_json=as_json)


def _check_plans(changing: list[tuple[_InspectedNode, _RecoveryPlan]], *, accepts_loss: bool) -> None:
    """Check all directories before any is changed, so that a refused command can be repeated."""
    # The processes of a node usually share one disk.
    needed_bytes = sum(node.recovery.needed_bytes(plan.groups) for node, plan in changing)
    for node, plan in changing:
        node.recovery.check(plan.groups, plan.skipped, accepts_loss=accepts_loss)
        if plan.forgotten and not accepts_loss:
            raise InvalidArgument(
                f"{plan.forgotten[0]}; add the report of another survivor, or add --accept-loss if none knows it"
            )
        node.recovery.check_space(needed_bytes)


def _carry_out(changing: list[tuple[_InspectedNode, _RecoveryPlan]]) -> dict[str, RecoveryDecision]:
    decisions = {}
    for node, plan in changing:
        decisions[node.name] = node.recovery.decide(plan.groups, rejoins=plan.rejoins)
        node.recovery.finish()
    return decisions


def _report(
    planned: list[tuple[_InspectedNode, _RecoveryPlan]], decisions: Mapping[str, RecoveryDecision], *, as_json: bool
) -> None:
    _warn_of_positions(decisions.values(), as_json=as_json)
    for node, plan in planned:
        decision = decisions.get(node.name)
        if as_json:
            print_json(_result(node.recovery.survivor(), node.replicas, plan, decision))
        elif decision is not None:
            _print_recovered(node.name, decision)
    if not as_json:
        print_next_steps(_next_steps(decisions.values()), DEFAULT_SERVERS.url)


def _warn_of_positions(decisions: Collection[RecoveryDecision], *, as_json: bool) -> None:
    """Print one warning for all processes of the node: the widest."""
    warnings = [each.positions_warning for each in decisions if each.positions_warning]
    if warnings:
        print_warning(max(warnings, key=len), as_json=as_json)


def _next_steps(decisions: Collection[RecoveryDecision]) -> list[NextStep]:
    if not any(each.rows for each in decisions):
        return []
    return after_recovery(has_new_id=any(each.cluster for each in decisions))


def _advice(decision: RecoveryDecision | None) -> dict[str, Any]:
    """The keys of a `--json` report that say what a recovery means for programs, and what to do next."""
    if decision is None:
        return {"versions_void": False, "positions_warning": None, "next_steps": []}
    return {
        "versions_void": decision.voids_versions,
        "positions_warning": decision.positions_warning,
        "next_steps": step_maps(_next_steps([decision]), DEFAULT_SERVERS.url),
    }


def _plan_named_groups(nodes: list[_InspectedNode], named: list[GroupId], *, rejoins: bool) -> list[_RecoveryPlan]:
    """Plan the recovery of each named group by the processes that have a replica of it.

    Groups that no process has are assigned to the first process, whose check then refuses them.
    """
    assigned = [{replica.group for replica in node.replicas} for node in nodes]
    assigned[0] |= set(named).difference(*assigned)
    return [_RecoveryPlan([each for each in named if each in own], rejoins=rejoins) for own in assigned]


def _check_once_each(nodes: list[_InspectedNode], plans: list[_RecoveryPlan]) -> None:
    """Check that no group is recovered by two processes, which would each become its only voter.

    Raises: InvalidArgument.
    """
    recovered_on: dict[GroupId, str] = {}
    for node, plan in zip(nodes, plans, strict=True):
        for group in plan.groups:
            if (other := recovered_on.setdefault(group, node.name)) != node.name:
                raise InvalidArgument(
                    f"both {other} and {node.name} hold group {group}; compare them with --data "
                    "alone, and choose one with --process"
                )


def _check_options(options: Mapping[str, object], groups: int) -> None:
    given = [name for name, value in options.items() if value]
    excluded = [("--all", "--group"), ("--all", "--rejoin"), ("--skip", "--group")]
    for alone in ("--survivors", "--undo-rejoin"):
        excluded += [(alone, other) for other in given if other != alone]
    for one, other in excluded:
        if one in given and other in given:
            raise InvalidArgument(f"{one} cannot be combined with {other}")
    if "--from" in given and groups != 1:
        raise InvalidArgument("--from needs exactly one --group")
    if given == ["--skip"]:
        raise InvalidArgument("--skip needs --all or --rejoin")


def _plan_all_groups(
    replicas: list[ReplicaReport], skipped: list[GroupId], *, rejoins: bool, accepts_loss: bool = False
) -> _RecoveryPlan:
    """Plan the recovery of every group that has a replica in one directory, except the `skipped` ones."""
    if absent := sorted(set(skipped) - {held.group for held in replicas}):
        raise InvalidArgument(f"--skip {absent[0]}: that group has no replica here")
    if rejoins:
        # A damaged log must not keep a node from rejoining. Its group usually has a quorum without it.
        groups = [
            held.group
            for held in replicas
            if held.group and not held.obstacle and (accepts_loss or not _has_lossy_log(held))
        ]
    else:
        groups = whole_node(replicas)
        if replicas and METADATA_GROUP not in groups:
            raise InvalidArgument("--all needs group 0, which has no replica here; use --rejoin")
    return _RecoveryPlan([group for group in groups if group not in skipped], skipped, rejoins)


def _has_lossy_log(replica: ReplicaReport) -> bool:
    return replica.needs_consent and not replica.is_log_sound


def _plan_from_survivors(nodes: list[_InspectedNode], path: Path | None) -> list[_RecoveryPlan]:
    """Plan to take each group from its best survivor: among those in `path`, or else among these processes."""
    for node in nodes:
        node.recovery.check([])
    own = [node.recovery.survivor() for node in nodes]
    survivors = own if path is None else _read_survivors(path)
    plans = []
    for node, survivor in zip(nodes, own, strict=True):
        groups, sources = share_of(survivor, survivors)
        forgotten = forgotten_queues(survivors, sources)
        skipped = [held.group for held in node.replicas if held.group not in groups]
        plans.append(_RecoveryPlan(groups, skipped, METADATA_GROUP not in groups, sources, forgotten))
    return plans


class _ReportedReplica(msgspec.Struct):
    """The part of a `--json` report that ranks one replica."""

    group: GroupId
    last_term: int
    last_index: int
    obstacle: str
    lost_messages: int = 0
    published: int = 0
    unmarked: int = 0
    unmarked_messages: int = 0
    next_queue: int = 0
    queues: tuple[int, ...] = ()


class _SurvivorReport(msgspec.Struct):
    """The part of a `--json` report that `--survivors` reads."""

    node: str
    origin: str
    groups: list[_ReportedReplica]


def _read_survivors(path: Path) -> list[SurvivorReport]:
    try:
        text = decode_text(parse_path(path).read_bytes(), str(path))
        reports = msgspec.json.Decoder(_SurvivorReport).decode_lines(text)
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}: {error.strerror}") from error
    except msgspec.DecodeError as error:
        raise InvalidArgument(
            f"{path} must hold the output of `raftq cluster recover --data DIR --json` for each survivor: {error}"
        ) from error
    return [_survivor_of(report) for report in reports]


def _survivor_of(report: _SurvivorReport) -> SurvivorReport:
    usable = [each for each in report.groups if not each.obstacle]
    return SurvivorReport(
        report.node,
        report.origin,
        positions={each.group: (each.last_term, each.last_index) for each in usable},
        lost={each.group: each.lost_messages for each in usable},
        published={each.group: each.published for each in usable if each.published},
        unmarked={each.group: UnmarkedTail(each.unmarked, each.unmarked_messages) for each in usable},
        next_queue=max((each.next_queue for each in usable), default=0),
        queues={each.group: each.queues for each in usable},
    )


def _finish_first(
    recovery: QuorumRecovery, pending: RecoveryDecision, *, dry_run: bool, as_json: bool, accepts_loss: bool
) -> None:
    """Finish a recovery that was interrupted, in place of starting a new one."""
    groups = [row.group for row in pending.rows]
    if not dry_run:
        for held in recovery.accept_losses() if accepts_loss else ():
            for problem in held.problems:
                print_note(f"group {held.group}: {problem}")
        recovery.finish()
        _warn_of_positions([pending], as_json=as_json)
    if as_json and dry_run:
        print_json({"recovered": [], "pending": groups})
    elif as_json:
        print_json({"recovered": groups, "pending": [], **_advice(pending)})
    elif dry_run:
        print_text(f"an interrupted recovery will finish at the next start: groups {groups}")
    else:
        print_text(f"finished an interrupted recovery: groups {groups}; start the node")
        print_next_steps(_next_steps([pending]), DEFAULT_SERVERS.url)


def _undo_rejoins(nodes: list[_InspectedNode], *, dry_run: bool, as_json: bool) -> None:
    """Undo the rejoin of each process that is rejoining. If none is, the first one raises the error."""
    for node in [node for node in nodes if node.recovery.is_rejoining()] or nodes[:1]:
        _undo_rejoin(node.recovery, node.name, dry_run=dry_run, as_json=as_json)


def _undo_rejoin(recovery: QuorumRecovery, name: str, *, dry_run: bool, as_json: bool) -> None:
    recovery.undo_rejoin(dry_run=dry_run)
    if as_json:
        print_json({"node": name, "undone": not dry_run})
    elif dry_run:
        print_text(f"{name} would get back its identity and the replicas that were moved aside")
    else:
        print_text(
            f"{name} has its identity and replicas back. Before you start it, recover the cluster "
            "with --all or --survivors"
        )


def _show(name: str, replicas: list[ReplicaReport], aside: list[str], plan: _RecoveryPlan, *, has_jumps: bool) -> None:
    print_text(f"{name} holds:")
    print_table(
        (
            "group",
            "replica",
            "condition",
            "term",
            "last term",
            "last index",
            "commit mark",
            "unmarked",
            "voters",
            "chain",
        ),
        [
            (
                held.group,
                held.replica,
                held.condition,
                held.term,
                held.last_term,
                held.last_index,
                held.commit_index,
                held.unmarked,
                " ".join(map(str, held.membership.voters)),
                held.last_chain.hex()[:16],
            )
            for held in replicas
        ],
    )
    for held in replicas:
        for problem in held.problems:
            print_text(f"group {held.group}: {problem}")
        if held.condition == "damaged" and not (held.needs_consent or held.obstacle):
            print_text(f"group {held.group}: no message is known to be lost by this damage")
        if held.condition == "amnesiac":
            print_text(
                f"group {held.group}: this replica has lost durable state, possibly "
                "acknowledged messages; the recovered group will lack them"
            )
        is_planned = held.group in {*plan.groups, *plan.skipped}
        if held.obstacle:
            print_text(f"group {held.group} cannot be recovered from this replica: {held.obstacle}")
        elif METADATA_GROUP in plan.groups and not is_planned:
            print_text(
                f"group {held.group} is left out: this replica was being moved, and may be far "
                f"behind. If no other survives, recover it afterwards with --group {held.group}"
            )
        elif plan.rejoins and held.group and _has_lossy_log(held) and not is_planned:
            print_text(
                f"group {held.group} is left out and moved aside, because of its losses. If no other "
                "node has more of it, bring it along with --accept-loss"
            )
    if aside:
        print_text(f"moved aside, and usable with --from: {', '.join(aside)}")
    if plan.sources:
        print_text("")
        print_table(("group", "taken from"), list(plan.sources.items()))
    for forgotten in plan.forgotten:
        print_text(f"{forgotten}: they will be lost")
    if plan.groups or plan.rejoins:
        scope = _REJOIN if plan.rejoins else _WHOLE if METADATA_GROUP in plan.groups else _SINGLE
        print_text("")
        # A group's only replica has no survivors to compare, and no lost nodes to replace.
        has_peers = any(len(held.membership.members()) > 1 for held in replicas)
        choice = [_CHOICE] if has_peers and not plan.sources else []
        scopes = [scope] if has_peers or scope != _SINGLE else []
        lost = _LOST if has_jumps else f"{_LOST} {_REUSED}"
        for warning in (lost, _UNMARKED, *choice, *scopes):
            print_text(f"- {warning}")


def _may_ask() -> bool:
    return sys.stdin.isatty()


def _confirm(name: str, *, as_json: bool) -> None:
    if as_json or not _may_ask():
        raise InvalidArgument("nothing was done: without a terminal, confirm with --yes")
    print_text("")
    if typer.prompt(f"To continue, type the node's name ({name})").strip() != name:
        raise InvalidArgument("nothing was done: that is not the node's name")


def _print_recovered(name: str, decision: RecoveryDecision) -> None:
    for row in decision.rows:
        print_text(f"group {row.group} was recovered on {name}, as replica {row.replica}")
    if decision.successor:
        print_note(f"start the node, then run: {raftq_command('cluster replace', name)}")
    else:
        print_note("start the node; `raftq cluster status` shows when the groups have leaders")


def _result(
    own: SurvivorReport, replicas: list[ReplicaReport], plan: _RecoveryPlan, decision: RecoveryDecision | None
) -> dict[str, Any]:
    return {
        "node": own.node,
        "origin": own.origin,
        "rejoins": plan.rejoins,
        "sources": [{"group": group, "node": node} for group, node in plan.sources.items()],
        "groups": [
            {
                "group": held.group,
                "replica": held.replica,
                "condition": held.condition,
                "term": held.term,
                "first_index": held.first_index,
                "last_index": held.last_index,
                "last_term": held.last_term,
                "last_chain": held.last_chain,
                "commit_index": held.commit_index,
                "unmarked": held.unmarked,
                "voters": held.membership.voters,
                "problems": held.problems,
                "obstacle": held.obstacle,
                "lost_messages": held.losses.discarded_messages,
                "lost": [each._asdict() for each in held.losses.ranges],
                "dropped": [each._asdict() for each in held.losses.dropped],
                "dropped_entries": len(held.losses.dropped_entries),
                "needs_accept_loss": held.needs_consent,
                "needed_bytes": held.needed_bytes,
                "published": held.published,
                "unmarked_messages": held.unmarked_messages,
                "next_queue": held.next_queue,
                "queues": held.queues,
            }
            for held in replicas
        ],
        "recovered": [{"group": row.group, "replica": row.replica} for row in decision.rows]
        if decision is not None
        else [],
        "cluster": f"{decision.cluster:032x}" if decision is not None and decision.cluster else "",
        **_advice(decision),
    }
