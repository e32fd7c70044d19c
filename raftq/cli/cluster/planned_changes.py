"""The `raftq cluster` commands for planned changes: they move replicas, partitions and leaders, and retire nodes.

`wait-to-stop` delays a planned stop of a node until no Raft group would lose its quorum.

It is meant to run just before a node is stopped, for example in a rolling restart. Several nodes may run it
at once, so each announces its stop to the cluster in two steps: first that it wants to stop, and then, if
that is safe, that it is leaving. The others count a leaving node as down.

The nodes that stay must also have passed their trial (`raftq.base.placement.quorum`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Annotated, Any, Final, NamedTuple, Self, cast

import typer

from raftq.base.env import loop
from raftq.base.limits import MIB
from raftq.base.placement.quorum import TrialResults
from raftq.base.process_names import further_processes
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.checks.trial import TRIAL_SECONDS, direct_links, failures, run_trials, tried_impact
from raftq.cli.framework.connect import advised, connected, open_client, with_client
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DURATION, JsonOption, ServerOptions
from raftq.cli.framework.tables import print_table
from raftq.client.administration.cluster_admin import ClusterAdmin, Transferred
from raftq.client.client import AsyncClient

NodeArgument = Annotated[str, typer.Argument(metavar="NAME", help="The node's name.")]
WaitOption = Annotated[bool, typer.Option("--wait", help="Show progress until it has finished.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show the plan and change nothing.")]

POLL_SECONDS: Final = 2
SHUTDOWN_SECONDS: Final = 60
"""A pod that is being replaced lacks its DNS name for a while. After this long, the cluster counts as deleted."""


def rebalance(
    wait: WaitOption = False,
    dry_run: DryRunOption = False,
    force: Annotated[bool, typer.Option("--force", help="Also separate partitions that transactions span.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Start no further partition move.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Spread replicas and leaders over nodes and racks, and partitions over groups, starting now.

    Exit status with --wait: 1 if a partition could not be moved.

    ```
    raftq cluster rebalance --dry-run
    raftq cluster rebalance --wait
    ```
    """
    _ClusterChange(servers, wait=wait and not cancel, dry_run=dry_run, as_json=as_json).run(
        lambda admin: admin.rebalance(dry_run=dry_run, force=force, cancel=cancel),
        "no further partition move will start" if cancel else "the cluster is balanced",
    )


def drain(
    name: NodeArgument,
    cancel: Annotated[bool, typer.Option("--cancel", help="Let it hold replicas again.")] = False,
    wait: WaitOption = False,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Move all replicas off a node. It stays a member and still forwards client requests.

    ```
    raftq cluster drain n2 --wait
    raftq cluster drain n2 --cancel
    ```
    """
    _ClusterChange(servers, wait=wait, dry_run=dry_run, as_json=as_json).run(
        lambda admin: admin.drain(name, cancel=cancel, dry_run=dry_run),
        f"node {name} {'accepts replicas again' if cancel else 'is drained'}",
        node=None if cancel else name,
    )


def remove(
    name: NodeArgument,
    wait: WaitOption = False,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Drain a node, running or dead, and remove it for good. Its process then exits.

    Refused if the remaining nodes cannot hold every group at its replication factor.

    ```
    raftq cluster remove n2 --dry-run
    raftq cluster remove n2 --wait
    ```
    """
    _ClusterChange(servers, wait=wait, dry_run=dry_run, as_json=as_json).run(
        lambda admin: admin.remove(name, dry_run=dry_run), f"node {name} is removed", node=name
    )


def transfer(
    group: Annotated[int, typer.Argument(min=0, help="The group; 0 holds the metadata.")],
    name: NodeArgument,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Transfer a group's leadership to another of its voters.

    ```
    raftq cluster transfer 2 n3
    ```
    """

    async def work(client: AsyncClient) -> Transferred:
        with ProgressBar() as bar:
            if not dry_run:
                bar.phase("transferring leadership")
            return await client.cluster.transfer(group, name, dry_run=dry_run)

    result = with_client(servers, work)
    if as_json:
        print_json({**result, "dry_run": dry_run})
    else:
        verb = "would lead" if dry_run else "leads"
        print_text(f"{name} {verb} group {group} (before: {result['before']})")


def what_if(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="The nodes that fail.")],
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show which groups and queues would lose quorum if these nodes stopped now.

    Only replicas that can vote now count: not learners, nor those that are down, lost or damaged.
    Nor does a node that fails to write a file or to connect to its peers when it is asked to.
    Exit status: 0 if every group keeps its quorum, else 1.

    ```
    raftq cluster what-if n2
    raftq cluster what-if n2 n5 --json
    ```
    """
    found, failed = with_client(servers, lambda client: tried_impact(client, names))
    if as_json:
        print_json({**found, "trial_failures": failed})
    else:
        rows = [
            (g["group"], _names(g["voters"]), _names(g["left"]), "kept" if g["quorum"] else "LOST")
            for g in found["groups"]
        ]
        print_table(("group", "voters", "remaining", "quorum"), rows)
        if found["down"]:
            print_text(f"already down: {_names(found['down'])}")
        for group in found["groups"]:
            for node, why in group.get("cannot_vote", {}).items():
                if why != "is down":
                    print_text(f"group {group['group']}: {node} {why}")
        for text in failed:
            print_text(text)
        lost = [str(g["group"] or "0 (metadata)") for g in found["groups"] if not g["quorum"]]
        verdict = f"these groups would lose quorum: {', '.join(lost)}"
        print_text(f"without {_names(names)}, {verdict if lost else 'every group keeps its quorum'}")
        if found["queues"]:
            print_text(f"affected queues: {_names(found['queues'])}")
    if not found["safe"]:
        raise typer.Exit(1)


def configure(
    replication_factor: Annotated[int | None, typer.Option(help="Replicas of each queue group: 1, 3 or 5.")] = None,
    down_timeout: Annotated[
        float | None, typer.Option(help="Rebuild a node's replicas elsewhere once it is down this long.", **DURATION)
    ] = None,
    max_moves: Annotated[int | None, typer.Option(min=1, help="Groups or partitions moved at a time.")] = None,
    auto_rebalance: Annotated[
        bool | None, typer.Option(help="Rebalance replicas and leaders without being asked.", show_default=False)
    ] = None,
    groups: Annotated[int | None, typer.Option(min=1, help="Raise the number of groups.")] = None,
    wait: WaitOption = False,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show or change the replication factor and the controller's settings.

    ```
    raftq cluster configure
    raftq cluster configure --replication-factor 5 --wait
    raftq cluster configure --down-timeout 30m --no-auto-rebalance
    ```
    """
    _ClusterChange(servers, wait=wait, dry_run=dry_run, as_json=as_json).run(
        lambda admin: admin.configure(
            replication_factor=replication_factor,
            down_timeout=down_timeout,
            max_moves=max_moves,
            auto_rebalance=auto_rebalance,
            groups=groups,
            dry_run=dry_run,
        ),
        "these settings are in effect",
    )


class _ClusterChange:
    """Starts a change, prints its plan and follows its progress."""

    def __init__(self, servers: ServerOptions, *, wait: bool, dry_run: bool, as_json: bool) -> None:
        self._servers = servers
        self._wait = wait and not dry_run
        self._dry_run = dry_run
        self._as_json = as_json

    def run(self, start: Callable[[ClusterAdmin], Awaitable[ops.Plan]], done: str, node: str | None = None) -> None:
        async def work(client: AsyncClient) -> ops.Plan:
            result = await start(client.cluster)
            if not self._as_json:
                _show_plan(result)
            if self._wait:
                await _follow(client.cluster, node)
            return result

        result = with_client(self._servers, work)
        if self._as_json:
            print_json({**result, "dry_run": self._dry_run, "waited": self._wait})
        elif self._dry_run:
            print_text(f"dry run: {counted(len(result['steps']), 'step')} planned, nothing was changed")
        elif self._wait or not (result["steps"] or node):
            is_limited = result.get("notes") or (result.get("problems") and not self._wait)
            print_text(f"{done}, except as noted above" if is_limited else done)
        else:
            print_text("started; repeat with --wait to follow it, or see `raftq cluster status`")


def _names(names: list[str]) -> str:
    return ", ".join(names) or "-"


def _show_plan(result: ops.Plan) -> None:
    if settings := dict(cast("dict[str, Any]", result.get("settings", {}))):
        settings["down_timeout"] = f"{settings.pop('down_timeout_us') / 1e6:.0f} s"
        print_table(("setting", "value"), [(k.replace("_", "-"), v) for k, v in settings.items()])
    if steps := [step for step in result["steps"] if step["action"] != "partition"]:
        rows = [(s["group"], s["action"], _names(s["before"]), _names(s["after"]), s["blocked"]) for s in steps]
        print_table(("group", "step", "from", "to", "blocked by"), rows)
    if moves := [_move_row(step) for step in result["steps"] if step["action"] == "partition"]:
        print_table(("queue", "partition", "from group", "to group", "size"), moves)
    for label, key in (("note", "notes"), ("warning", "problems")):
        for text in cast("list[str]", result.get(key, [])):
            print_text(f"{label}: {text}")


def _move_row(step: ops.PlannedStep) -> tuple[object, ...]:
    (name, number), *others = step["partitions"]
    size = "running" if step["running"] else f"{step['bytes'] / MIB:.1f} MiB"
    partitions = f"{number} and {len(others)} more" if others else number
    return name, partitions, step["source"], step["group"], size


async def _follow(admin: ClusterAdmin, node: str | None) -> None:
    """Show progress until the change has finished, and print once each reason why a step is blocked."""
    total, shown = 0, ""
    noted: set[str] = set()

    def show(progress: ops.ClusterProgress) -> None:
        nonlocal total, shown
        steps = progress["steps"]
        total = max(total, len(steps))
        if (text := f"{counted(len(steps), 'step')} left") != shown:
            shown = text
            bar.step(text, total - len(steps), total)
        notes = {f"group {s['group']} waits: {s['blocked']}" for s in steps if s["blocked"]}
        notes.update(progress.get("problems", ()) if progress["rebalancing"] else ())
        if not steps and node in progress["departing"]:
            notes.add(f"node {node} waits: {progress['departing'][node]}")
        for note in sorted(notes - noted):
            bar.note(note)
        noted.update(notes)

    with ProgressBar() as bar:
        await admin.wait(node, on_progress=show)


class _StoppingMachine(NamedTuple):
    """The machine that is about to stop.

    Attributes:
        names: The node's processes, which stop together. It has several if it runs with --processes.
        others: The other machines, each named by its first process.
    """

    names: list[str]
    others: list[str]

    @classmethod
    def find(cls, name: str, nodes: list[ops.NodeStatus]) -> Self:
        hosts = {node["name"]: node["peer"].rpartition(":")[0] for node in nodes}
        further = further_processes(name, hosts)
        # The first process may have been removed. A name that is just wrong is left to the cluster to refuse.
        names = [name, *further] if name in hosts or not further else further
        implied = {each for first in hosts for each in further_processes(first, hosts)}
        return cls(names, [each for each in hosts if each not in {*names, *implied}])


def wait_to_stop(name: NodeArgument, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Wait until a node can stop without taking a group's quorum away. It stops nothing.

    For a node with --processes, this covers all of them, because they stop together.

    Each node first tries to write a file and to connect to its peers. One that fails is not counted
    on. It may itself stop for its repair, if a majority of the others has passed.

    Once it returns, the same command for other nodes counts this one as down, until it restarts or
    for 60 s. It does not wait for a group that has no quorum anyway, or fewer than three voters,
    or if all nodes are being stopped. It fails if the cluster does not respond within --timeout.

    ```
    raftq cluster wait-to-stop n2 && systemctl restart raftq
    ```
    """
    with advised():
        loop.run(until_spared(name, lambda: connected(servers, open_client), _resolves, print_note))
    if as_json:
        print_json({"node": name})
    else:
        print_text(f"node {name} can stop")


async def until_spared(
    name: str,
    connect: Callable[[], AbstractAsyncContextManager[AsyncClient]],
    resolves: Callable[[str], Awaitable[bool]],
    note: Callable[[str], None],
) -> None:
    """Return when no group needs the node for its quorum, or when the whole cluster is being shut down.

    Raises: RaftqError if the cluster cannot be queried.
    """
    noted, deserted_seconds = None, 0
    while True:
        # A new connection each time, so that the wait ends when the nodes' DNS names are deleted.
        async with connect() as client:
            status = await client.status()
            machine = _StoppingMachine.find(name, status["nodes"])
            trial = await run_trials(client, status, TRIAL_SECONDS)
            # The second round announces that this node is leaving, then checks that no other has done so too.
            for is_leaving in (False, True):
                stops = await _announce(client, machine.names, is_leaving=is_leaving)
                impact = await client.cluster.what_if(*machine.names)
                if groups := _groups_that_need(machine, impact, stops["leaving"], trial, direct_links(status)):
                    break
            else:
                return
            if is_leaving:
                await _announce(client, machine.names, is_leaving=False)
            nodes = (await client.status())["nodes"]
        staying = [node for node in nodes if node["name"] not in stops["announced"]]
        is_sound = not (trial.suspects or trial.pending) and not any(
            group.get("cannot_vote") for group in impact["groups"]
        )
        if not staying and is_sound:
            return
        # Different pauses, so that two nodes whose announcements collided do not collide again.
        pause = POLL_SECONDS + sum(first > name for first in machine.others) % 3
        is_deserted = not any(node["up"] for node in staying) and not any(
            [await resolves(node["peer"].rpartition(":")[0]) for node in staying]
        )
        deserted_seconds = deserted_seconds + pause if is_deserted else 0
        if deserted_seconds > SHUTDOWN_SECONDS:
            return
        reasons = _reasons(name, machine, groups, trial, status)
        if reasons != noted:
            for reason in reasons:
                note(reason)
            noted = reasons
        await asyncio.sleep(pause)


def _reasons(
    name: str, machine: _StoppingMachine, groups: list[int], trial: TrialResults, status: ops.Status
) -> list[str]:
    """Say why the node has to wait."""
    reasons = [f"waiting: group(s) {', '.join(map(str, groups))} need node {name}", *failures(trial, status)]
    if trial.pending:
        reasons.append(f"The trial has no result yet from {', '.join(sorted(trial.pending))}.")
    # If only this node has failed, it waits for one that is down or leaving, and that wait will end.
    if trial.failed.intersection(machine.names) and trial.suspects.difference(machine.names):
        reasons.append(
            f"Node {name} has failed the trial, but the cluster may be serving through it. If nothing "
            "can be repaired while it runs, stop it without this command, and expect an interruption."
        )
    return reasons


async def _announce(client: AsyncClient, names: list[str], *, is_leaving: bool) -> ops.Stops:
    """Announce the stop of the processes `names`, and return all planned stops."""
    for name in names:
        stops = await client._call(ops.ANNOUNCE_STOP(name=name, is_leaving=is_leaving))  # noqa: SLF001
    return stops


async def _resolves(host: str) -> bool:
    try:
        await asyncio.get_running_loop().getaddrinfo(host, None)
    except OSError:
        return False
    return True


def _groups_that_need(
    machine: _StoppingMachine,
    impact: ops.Impact,
    leaving: list[str],
    trial: TrialResults,
    linked: dict[str, list[str]] | None,
) -> list[int]:
    """Return the groups that have a quorum, could keep one without this machine later, and would lose it now."""
    absent = {*machine.names, *leaving, *trial.pending}

    def needs(group: ops.GroupImpact) -> bool:
        voters, half = {*group["voters"]}, len(group["voters"]) // 2
        stopping = voters.intersection(machine.names) - group.get("cannot_vote", {}).keys()
        # "left" has the voters that can vote without this machine.
        has_quorum = len(group["left"]) + len(stopping) > half
        staying = {*group["left"]} - {*leaving}
        # A node that has failed is no exception: the group may be serving through its open files and links.
        keeps_quorum = trial.most_connected(staying, without=absent, linked=linked) > half
        # Among three machines, a rebalance ends one machine's majority. Among fewer, nothing does.
        is_spread = len(voters - {*machine.names}) > half
        could_spare = is_spread or (len(voters) >= 3 and len(machine.others) >= 2)
        return bool(stopping) and has_quorum and could_spare and not keeps_quorum

    return [group["group"] for group in impact["groups"] if needs(group)]
