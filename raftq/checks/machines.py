"""Finds the risks of the nodes' machines, for `raftq cluster check`.

These are nodes on one kernel behind different addresses, data that a reboot erases, and wrong clocks.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.process_names import further_processes, split_process_name
from raftq.base.text.durations import rounded_duration
from raftq.base.text.plurals import abridged
from raftq.checks import replication
from raftq.checks.facts import Facts, Unknown, known
from raftq.checks.remedies import Remedies
from raftq.checks.report import SHOWN_MAX, Finding, Risk
from raftq.checks.storage import backup_command
from raftq.checks.survival import critical_domains
from raftq.checks.thresholds import CLOCK_ERROR_US

_SET_CLOCK: Final = "sudo timedatectl set-ntp true"


def shared_host(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report the hosts that a group cannot lose. A rebalance helps only where the addresses show them."""
    hidden = _hidden_hosts(facts)
    critical = {
        host
        for quorum in filter(replication.is_replicated, facts.quorums)
        for host in critical_domains(quorum._replace(obstacles={}, neighbours=None), facts.machines)
    }
    if critical.isdisjoint(hidden):
        yield from replication.shared_host(facts, remedies)
        return
    shared = " ".join(_one_kernel(names) for names in hidden.values())
    text = f"{shared} Losing one host could stop a group, and placement sees only the addresses."
    # Once each machine has its replicas behind one address, placement spreads them correctly.
    surplus = [name for names in hidden.values() for name in names if facts.hosts[name] != facts.hosts[names[0]]]
    members = [node | {"state": "draining"} if node["name"] in surplus else node for node in facts.status["nodes"]]
    drained = replace(facts, status=facts.status | {"nodes": members})
    if (risk := replication.too_few_domains("host", facts.hosts, drained, text)) is not None:
        yield risk
        return
    commands = [remedies.raftq("cluster drain --wait", name) for name in surplus]
    commands.append(remedies.raftq("cluster rebalance --wait"))
    yield Risk(f"{text} Keep the replicas of a host behind one address:", " && ".join(commands))


def _hidden_hosts(facts: Facts) -> dict[str, list[str]]:
    """Return the nodes of each host that has several addresses, those that are not draining first."""
    nodes_on: dict[str, list[str]] = {}
    for node in sorted(facts.status["nodes"], key=lambda node: node["state"] == "draining"):
        nodes_on.setdefault(facts.machines[node["name"]], []).append(node["name"])
    return {host: names for host, names in nodes_on.items() if len({facts.hosts[name] for name in names}) > 1}


def _one_kernel(names: list[str]) -> str:
    return f"Nodes {_names(names)} run on one kernel, so they are one host despite their addresses."


def host_notes(facts: Facts) -> Iterator[Finding]:
    """Say where the hosts of the verdict are not the addresses, and where they may not be the machines."""
    for names in list(_hidden_hosts(facts).values())[:SHOWN_MAX]:
        yield Finding("shared_kernel", _one_kernel(names))
    # A node that is down is not counted on, wherever it is.
    unknown = sorted((facts.hosts.keys() & facts.up) - facts.with_known_kernel)
    if unknown and len(set(facts.machines.values())) > 1:
        text = (
            f"The kernel of {_names(unknown)} is unknown. There a host is the peer address as written, "
            "so two names of one machine count as two."
        )
        yield Finding("hosts", text)


def volatile_data(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for name, machine in facts.machine_facts.items():
        if machine["is_volatile"]:
            text = (
                f"The data directory of {name} is on {machine['file_system']}, so a reboot erases it. "
                "Stop the node, copy the directory to a disk, and start it with that --data."
            )
            if all(map(replication.is_replicated, facts.quorums)):
                command = remedies.raftq("cluster wait-to-stop", _first_process(name, facts))
                yield Risk(f"{text} First wait until it may stop:", command)
            else:
                yield Risk(f"{text} First back up the cluster:", backup_command(facts, remedies))
    facts.require_nodes()
    unknown = [name for name, each in facts.machine_facts.items() if each["file_system"] is None]
    if unknown:
        raise Unknown(f"The operating system of {_names(unknown)} does not tell the file system.")


def _first_process(name: str, facts: Facts) -> str:
    """Return the name that stands for all the processes that stop together with this one."""
    first, _ = split_process_name(name)
    return first if name in further_processes(first, facts.hosts) else name


def wrong_clock(facts: Facts, _remedies: Remedies) -> Iterator[Risk]:
    """Compare the clocks, which were all read between the two times of `facts.asked`.

    A difference counts only if it is too large wherever in that span the readings fell.
    """
    known(facts.cluster)
    asked = known(facts.asked)
    clocks = {name: machine["clock"] for name, machine in facts.machine_facts.items()}
    allowed = CLOCK_ERROR_US + asked.duration
    # How far each node is from this machine at least.
    offsets = {
        name: clock - min(max(clock, asked.began), asked.began + asked.duration) for name, clock in clocks.items()
    }
    if clocks and max(clocks.values()) - min(clocks.values()) > allowed:
        yield from _disagreeing(facts, clocks, offsets, allowed)
    elif clocks and all(abs(offset) > CLOCK_ERROR_US for offset in offsets.values()):
        text = (
            f"The clock of {_names(list(clocks))} is {_difference(min(offsets.values(), key=abs))} "
            "that of the machine that runs this check. On whichever is wrong, run:"
        )
        yield Risk(text, _SET_CLOCK)
    facts.require_nodes()


def _disagreeing(facts: Facts, clocks: dict[str, int], offsets: dict[str, int], allowed: int) -> Iterator[Risk]:
    """Report the nodes that differ from the one that most hosts agree with. This machine breaks a tie.

    Hosts count instead of nodes, because the processes of one host read one clock.
    """

    def agreement(name: str) -> tuple[int, int]:
        agreeing = (each for each in clocks if abs(clocks[each] - clocks[name]) <= allowed // 2)
        return len({facts.machines[each] for each in agreeing}), -abs(offsets[name])

    reference = max(clocks, key=agreement)
    for name, clock in clocks.items():
        # With half of the allowance, at least one of two nodes that differ by more is named.
        if abs(difference := clock - clocks[reference]) > allowed // 2:
            text = (
                f"The clock of {name} is {_difference(difference)} that of {reference}, so messages can "
                "expire or fall due at the wrong time. On the host that is wrong, run:"
            )
            yield Risk(text, _SET_CLOCK)


def _difference(micros: int) -> str:
    return f"about {rounded_duration(abs(micros) / SECOND)} {'ahead of' if micros > 0 else 'behind'}"


def _names(names: list[str]) -> str:
    return abridged(sorted(names), SHOWN_MAX)
