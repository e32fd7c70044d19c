"""`raftq cluster wait-to-stop`, which delays a planned stop of a node until no Raft group would lose its quorum.

It is meant to run just before a node is stopped, for example in a rolling restart. Several nodes may run it
at once, so each announces its stop to the cluster in two steps: first that it wants to stop, and then, if
that is safe, that it is leaving. The others count a leaving node as down.

The nodes that stay must also have passed their trial (`raftq.base.placement.trial`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, Self

from raftq.base.env import loop
from raftq.base.placement.trial import TrialResults
from raftq.base.process_names import further_processes
from raftq.base.wire import operations as ops
from raftq.checks.trial import TRIAL_SECONDS, direct_links, failures, run_trials
from raftq.cli.cluster.scaling import NodeArgument
from raftq.cli.framework.connect import advised, connected, open_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.client.client import AsyncClient

POLL_SECONDS: Final = 2
SHUTDOWN_SECONDS: Final = 60
"""A pod that is being replaced lacks its DNS name for a while. After this long, the cluster counts as deleted."""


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
