"""The input of `raftq cluster check`: what is known about a cluster, and why the rest is not.

`gather.py` fills it in, and the rules read it.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, TypeVar

from raftq.base.addresses import Address
from raftq.base.ids import GroupId, ReplicaId
from raftq.base.placement.quorum import DOWN, Quorum, TrialResults
from raftq.base.placement.replica_planner import host_of
from raftq.base.text.quantities import abridged
from raftq.base.wire import operations as ops
from raftq.checks.fitness_report import SHOWN_MAX

BEHIND: Final = "is catching up"

_Value = TypeVar("_Value")


class Missing(NamedTuple):
    """Stands for facts that could not be gathered. `reason` is a sentence."""

    reason: str
    is_outage: bool = False
    """Whether the cluster should have responded, and did not."""


_NOT_TRIED: Final = Missing("The nodes were not tried.")


_NOT_ASKED: Final = Missing("The nodes were not asked for their clocks.")


class TimeSpan(NamedTuple):
    """A span in microseconds, which `began` at that time of the checking machine's wall clock."""

    began: int
    duration: int


class AddressTrial(NamedTuple):
    """The checking client's attempt to connect to the address that a node advertises to clients."""

    address: Address
    failure: str | None
    is_host_reached: bool
    """Whether the client has connected to the same host at an address in its URL."""


class Unknown(Exception):
    """A rule needs facts that are missing. The message says why they are."""


def known(value: _Value | Missing) -> _Value:
    """Return the value. Raises: Unknown."""
    if isinstance(value, Missing):
        raise Unknown(value.reason)
    return value


@dataclass(frozen=True)
class Facts:
    """Everything that the rules look at. Any user gets the `status`, even without a quorum."""

    status: ops.Status
    cluster: ops.ClusterFacts | Missing
    queues: list[ops.NamedSample] | Missing
    trial: TrialResults | Missing = _NOT_TRIED
    asked: TimeSpan | Missing = _NOT_ASKED
    """From the request for `cluster` to its response."""
    addresses: dict[str, AddressTrial] | Missing = _NOT_TRIED
    """By node, for those that are up."""

    @cached_property
    def hosts(self) -> dict[str, str]:
        """The host of each node's peer address, by which replicas are placed."""
        return {node["name"]: host_of(node["peer"]) for node in self.status["nodes"]}

    @cached_property
    def machines(self) -> dict[str, str]:
        """The host of each node for the verdict: addresses that share a kernel are joined, as in `a+b`."""
        joined = {host: {host} for host in self.hosts.values()}
        host_with: dict[str, str] = {}
        for name, kernel in self.kernels.items():
            host = self.hosts[name]
            hosts = joined[host] | joined[host_with.setdefault(kernel, host)]
            joined |= dict.fromkeys(hosts, hosts)
        return {name: "+".join(sorted(joined[host])) for name, host in self.hosts.items()}

    @cached_property
    def machine_facts(self) -> dict[str, ops.MachineFacts]:
        """The members that reported on their machines."""
        return {name: node["machine"] for name, node in self.nodes.items() if name in self.hosts}

    @cached_property
    def kernels(self) -> dict[str, str]:
        """The kernel of each node that knows it."""
        machines = self.machine_facts
        return {name: kernel for name in machines if (kernel := machines[name]["kernel"])}

    @cached_property
    def with_known_kernel(self) -> set[str]:
        """The nodes that would be found to share a kernel if they did."""
        return {name for name in self.kernels if not self.machine_facts[name]["is_kernel_masked"]}

    @cached_property
    def racks(self) -> dict[str, str]:
        """The rack of each node that has one."""
        return {node["name"]: rack for node in self.status["nodes"] if (rack := node["rack"])}

    @cached_property
    def nodes(self) -> dict[str, ops.NodeFacts]:
        """The nodes that reported their facts."""
        nodes = {} if isinstance(self.cluster, Missing) else self.cluster["nodes"]
        return dict(sorted(nodes.items()))

    @cached_property
    def up(self) -> set[str]:
        if isinstance(self.cluster, Missing):
            return {node["name"] for node in self.status["nodes"] if node["up"]}
        return set(self.cluster["nodes"])

    @cached_property
    def quorums(self) -> list[Quorum]:
        """Each group's voters, and why any cannot vote. The reasons are complete if `require_replicas` passes."""
        if isinstance(self.cluster, Missing):
            return list(_quorums_by_status(self.status, self.up))
        return list(_quorums_by_facts(self.cluster))

    def require_replicas(self) -> None:
        """Check that the state of every running replica is known. Raises: Unknown."""
        known(self.cluster)

    def require_nodes(self) -> None:
        """Check that `nodes` and `machine_facts` have every member. Raises: Unknown."""
        self.require_replicas()
        _require_responses(self.hosts.keys() - self.up)

    def each_disk(self) -> Iterator[tuple[str, ops.NodeFacts | ops.NodeLoad]]:
        """Yield the latest report on each node's disk, and then raise Unknown if some have none."""
        silent = set()
        for node in self.status["nodes"]:
            name = node["name"]
            report = self.nodes.get(name) or node["load"]
            if report and name in self.up:
                yield name, report
            else:
                silent.add(name)
        _require_responses(silent)

    def each_queue(self) -> Iterator[ops.NamedSample]:
        """Yield the queues whose partitions all responded, and then raise Unknown if there are others."""
        queues = known(self.queues)
        yield from (queue for queue in queues if not queue["unavailable_partitions"])
        if partial := [queue["name"] for queue in queues if queue["unavailable_partitions"]]:
            raise Unknown(f"Partitions of {abridged(partial, SHOWN_MAX)} did not respond.")


def _require_responses(silent: set[str]) -> None:
    if silent:
        raise Unknown(f"There was no response from {abridged(sorted(silent), SHOWN_MAX)}.")


def _quorums_by_facts(cluster: ops.ClusterFacts) -> Iterator[Quorum]:
    behind = {tuple(each) for node in cluster["nodes"].values() for each in node["behind"]}
    for row in cluster["groups"]:
        yield Quorum(
            group=row["group"],
            nodes={replica: node for replica, node, _ in row["voters"]},
            majorities=tuple(map(tuple, row["majorities"])),
            obstacles={
                replica: obstacle or BEHIND
                for replica, _, obstacle in row["voters"]
                if obstacle or (row["group"], replica) in behind
            },
            has_leader=row["has_leader"],
            neighbours=cluster["neighbours"],
        )


def _quorums_by_status(status: ops.Status, up: set[str]) -> Iterator[Quorum]:
    voters: dict[GroupId, list[str]] = {}
    leaders: dict[GroupId, str | None] = {}
    for placed in status["placement"]:
        if placed["state"] == "active":
            voters[placed["group"]] = placed["voters"] or placed["nodes"]
            leaders[placed["group"]] = placed["leader"]
    # Without a leader, only a replica can tell the voters from the learners.
    for local in status["groups"]:
        names = [each["node"] for each in local["replicas"] if each["voter"]]
        if names and not leaders.get(local["group"]):
            voters[local["group"]] = names
            leaders[local["group"]] = local["leader"]
    for group, names in sorted(voters.items()):
        nodes = {ReplicaId(number): name for number, name in enumerate(names)}
        obstacles = {replica: DOWN for replica, name in nodes.items() if name not in up}
        yield Quorum(group, nodes, (tuple(nodes),), obstacles, has_leader=leaders[group] in up)
