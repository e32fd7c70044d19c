"""Finds the risks to Raft quorums, for `raftq cluster check`.

These are nodes that are down or fail their trial, replicas that cannot vote, and replicas that would fail together.
The check's verdict follows from them: whether the cluster would keep serving if it lost a node, a host or a rack now.
"""

import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from raftq.base.ids import METADATA_GROUP
from raftq.base.placement.quorum import QUARANTINED, Quorum
from raftq.base.placement.replica_planner import can_lose_one, host_of, is_loopback, metadata_voter_count
from raftq.base.process_names import further_processes, split_process_name
from raftq.base.text.quantities import abridged, counted
from raftq.checks.cluster_facts import BEHIND, Facts, Missing, Unknown, known
from raftq.checks.fitness_report import RESTART, SHOWN_MAX, Remedies, Risk, Survival, variable
from raftq.checks.trial import failures

_ANSWERS: Final = {True: "yes", False: "no", None: "unchecked"}

_WAIT: Final = "cluster check --wait 10m"


def survival(facts: Facts) -> Survival:
    """Return the verdict. Incomplete facts can prove a "no", but never a "yes"."""
    host = _survives(facts, facts.machines)
    rack = _survives(facts, facts.racks) if facts.racks else None
    if rack and len(facts.racks) < len(facts.hosts):
        rack = None
    return Survival(node=_survives(facts, {name: name for name in facts.hosts}), host=host, rack=rack)


def verdict(facts: Facts, survives: Survival) -> str:
    rack = _ANSWERS[survives.rack] if facts.racks else "unknown (no node has --rack)"
    return f"Survives losing a node: {_ANSWERS[survives.node]}; a host: {_ANSWERS[survives.host]}; a rack: {rack}."


def critical_domains(quorum: Quorum, domain_of: Mapping[str, str]) -> set[str]:
    """Return the failure domains, such as hosts, that the group cannot lose. `domain_of` gives each node's."""
    # While a link is cut, a node without a replica may be carrying the group's traffic.
    involved = quorum.neighbours or quorum.nodes.values()
    nodes_in: dict[str, list[str]] = {}
    for node in involved:
        if node in domain_of:
            nodes_in.setdefault(domain_of[node], []).append(node)
    return {domain for domain, nodes in nodes_in.items() if not quorum.is_majority(quorum.able(without=nodes))}


def _survives(facts: Facts, domain_of: Mapping[str, str]) -> bool | None:
    quorums = facts.quorums
    if not isinstance(facts.trial, Missing):
        quorums = [facts.trial.applied_to(each) for each in quorums]
    if any(not each.has_leader or critical_domains(each, domain_of) for each in quorums):
        return False
    try:
        facts.require_replicas()
        return None if known(facts.trial).pending else True
    except Unknown:
        return None


def no_quorum(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    stopped = [quorum for quorum in facts.quorums if is_stopped(quorum)]
    if facts.quorums and not stopped:
        return
    if stopped:
        text = f"No quorum serves {_groups(stopped)}, as {facts.status['node']} sees it."
    else:
        text = f"Node {facts.status['node']} has not joined a cluster yet."
    if down := facts.hosts.keys() - facts.up:
        advice = "If the data is lost, see `raftq cluster recover --help`. Otherwise start"
        yield Risk(f"{text} {advice} {_names(down)}, each on its host:", RESTART)
    else:
        yield Risk(f"{text} All nodes are up, so wait for an election:", remedies.raftq(_WAIT))


def no_response(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report a cluster that is too slow to be checked, so that it does not pass."""
    if any(map(is_stopped, facts.quorums)):
        return
    for part in (facts.cluster, facts.trial, facts.queues):
        if isinstance(part, Missing) and part.is_outage:
            advice = "Look for a slow node or disk with `raftq cluster status`, and check again:"
            yield Risk(f"{part.reason} {advice}", remedies.raftq(_WAIT))
            return


def is_stopped(quorum: Quorum) -> bool:
    """Return whether a group cannot serve. A replica that is behind only slows it down."""
    obstacles = {replica: why for replica, why in quorum.obstacles.items() if why != BEHIND}
    return not quorum.has_leader or quorum._replace(obstacles=obstacles).is_lost


def node_down(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for node in facts.status["nodes"]:
        name = node["name"]
        if node["replacement"]:
            text = f"Node {name} has started with an empty data directory. If the old one is lost:"
            yield Risk(text, remedies.raftq("cluster replace", name))
        elif name not in facts.up:
            text = f"Node {name} is down or cut off. On {facts.hosts[name]}, run:"
            yield Risk(text, _restart(name, facts, remedies))


def _restart(name: str, facts: Facts, remedies: Remedies) -> str:
    """Return the command that restarts a node. It also stops the other processes, which a quorum may need."""
    first, _ = split_process_name(name)
    processes = {first, *further_processes(first, facts.hosts)}
    if any(facts.hosts.get(each) == facts.hosts[name] for each in processes & facts.up):
        return f"{remedies.raftq('cluster wait-to-stop', first)} && {RESTART}"
    return RESTART


def rebuild_waiting(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report each host whose failed nodes keep their replicas, so that no other host gets a majority."""
    shares_hosts = 1 < len(set(facts.hosts.values())) < len(facts.hosts)
    if not shares_hosts or facts.up.issuperset(facts.hosts):
        return
    failed = known(facts.cluster)["failed"]
    by_host: dict[str, list[str]] = {}
    for name in sorted(failed.keys() & facts.hosts.keys()):
        by_host.setdefault(facts.hosts[name], []).append(name)
    for host, names in by_host.items():
        numbers = {number for name in names for number in failed[name]}
        if waiting := [quorum for quorum in facts.quorums if quorum.group in numbers]:
            yield _waiting_for(host, names, waiting, facts, remedies)


def _waiting_for(host: str, names: list[str], waiting: list[Quorum], facts: Facts, remedies: Remedies) -> Risk:
    full = {name for name, node in facts.nodes.items() if node["is_full"]}
    able = facts.up.intersection(_staying(facts)) - full
    factor = facts.status["replication_factor"] or 3
    voters = max(factor, *(len(quorum.nodes) for quorum in waiting))
    sizes = Counter(facts.hosts[name] for name in able).values()
    lacking = max(voters - sum(min(size, voters // 2) for size in sizes), 1)
    text = (
        f"The rebuild of {_groups(waiting)} waits for {_names(names)} on {host}, because it would "
        "put a majority of a group's voters on one host. Bring that host back, or add "
        f"{counted(lacking, 'other host')}."
    )
    if len(able) < factor:
        return _add_nodes(facts, f"{text} Too few nodes are left to give it up.")
    advice = "To give the host up for good, and accept that one lost disk can then lose messages:"
    commands = (remedies.raftq("cluster remove --wait", name) for name in reversed(names))
    return Risk(f"{text} {advice}", " && ".join(commands))


def replica_behind(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    affected: dict[tuple[str, str], list[Quorum]] = {}
    for quorum in facts.quorums:
        for node, why in quorum.cannot_vote().items():
            if node in facts.up:
                affected.setdefault((node, why), []).append(quorum)
    for (node, why), quorums in sorted(affected.items()):
        text = f"Node {node} {why}, so it does not count for {_groups(quorums)}."
        if why == QUARANTINED:
            advice = "Restart it with an empty data directory, keep the old one, and run:"
            yield Risk(f"{text} {advice}", remedies.raftq("cluster replace", node))
        else:
            advice = "It recovers by itself if its disk and network work. Wait for that:"
            yield Risk(f"{text} {advice}", remedies.raftq(_WAIT))
    facts.require_replicas()


def trial_failed(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report what failed when the nodes tried their disks and their connections to each other."""
    trial = known(facts.trial)
    advice = "The verdict does not count on what failed. Repair it, and wait for the trial to pass:"
    for text in failures(trial, facts.status):
        yield Risk(f"{text} {advice}", remedies.raftq(_WAIT))
    if late := trial.pending | (facts.up - trial.responding):
        text = f"The trial has no result yet from {_names(late)}. Check again:"
        yield Risk(text, remedies.raftq(_WAIT))


def cut_link(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for link in facts.status["cut_links"]:
        text = (
            f"Nodes {' and '.join(link['nodes'])} reach each other only through {link['via']}. "
            "Repair the network between their peer ports, and wait for them to reconnect:"
        )
        yield Risk(text, remedies.raftq(_WAIT))


def single_copy(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    exposed = [quorum for quorum in facts.quorums if not is_replicated(quorum)]
    if not exposed:
        return
    text = f"Losing one node or disk could stop {_groups(exposed)}, because there are fewer than three copies."
    if (lacking := 3 - len(_staying(facts))) > 0:
        yield _add_nodes(facts, f"{text} Add {counted(lacking, 'node')}.")
    elif facts.status["replication_factor"] == 1:
        command = remedies.raftq("cluster configure --replication-factor 3 --wait")
        yield Risk(f"{text} Keep three:", command)
    else:
        yield Risk(f"{text} Add the missing ones:", remedies.raftq("cluster rebalance --wait"))


def shared_host(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    return _shared("host", facts.hosts, facts, remedies)


def shared_rack(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    return _shared("rack", facts.racks, facts, remedies)


def _shared(kind: str, domain_of: Mapping[str, str], facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report groups that one lost host or rack would stop. Voters that are down or too few are other risks."""
    domains: set[str] = set()
    exposed = []
    for quorum in filter(is_replicated, facts.quorums):
        if critical := critical_domains(quorum._replace(obstacles={}, neighbours=None), domain_of):
            domains |= critical
            exposed.append(quorum)
    if not exposed:
        return
    if len(domains) == 1:
        text = f"Losing {kind} {_names(domains)} would stop {_groups(exposed)}."
    else:
        text = f"Losing one of the {kind}s {_names(domains)} could stop {_groups(exposed)}."
    if (risk := too_few_domains(kind, domain_of, facts, text)) is not None:
        yield risk
        return
    if kind == "host" and _has_host_in_two_racks(facts):
        text += " Racks are spread first, so restart the nodes of each host with the same --rack."
    if down := set(_staying(facts)) - facts.up:
        text += f" A node that is down takes no replica, so first start {_names(down)}."
    yield Risk(f"{text} Spread the replicas:", remedies.raftq("cluster rebalance --wait"))


def too_few_domains(kind: str, domain_of: Mapping[str, str], facts: Facts, text: str) -> Risk | None:
    """Return `text` as a risk that asks for more nodes, or None if the hosts or racks are enough."""
    sizes = list(Counter(domain_of.get(node) for node in _staying(facts)).values())
    if not (added := _nodes_needed(sizes, facts)):
        return None
    lacking = counted(added, "more node")
    return _add_nodes(facts, f"{text} The cluster needs {lacking}, each with a {kind} of its own.")


def _nodes_needed(sizes: list[int], facts: Facts) -> int:
    """Return how many nodes to add, each on a new host and rack, so that any one host or rack can be lost.

    `sizes` is the number of nodes in each existing host, or in each rack.
    """
    factor = facts.status["replication_factor"] or 3
    host_sizes = list(Counter(facts.hosts[node] for node in _staying(facts)).values())
    added: list[int] = []
    while True:
        # More nodes can give the metadata group more voters, which must be spread too.
        voters = max(factor, metadata_voter_count(host_sizes + added, factor))
        if can_lose_one(sizes + added, voters):
            return len(added)
        added.append(1)


def _has_host_in_two_racks(facts: Facts) -> bool:
    pairs = {(facts.hosts[node], rack) for node, rack in facts.racks.items()}
    return len(pairs) > len({host for host, _ in pairs})


def _add_nodes(facts: Facts, text: str) -> Risk:
    """Return a risk whose remedy starts a node with the same ports as the one that responded."""
    own = next(node for node in facts.status["nodes"] if node["name"] == facts.status["node"])
    client = own["client"] or f"{host_of(own['peer'])}:7400"
    client_port = int(client.rpartition(":")[2])
    peer_port = int(own["peer"].rpartition(":")[2])
    reported = facts.nodes.get(own["name"])
    scheme = "raftqs" if reported and reported["tls"] else "raftq"
    host = host_of(client)
    url = f"{scheme}://[{host}]:{client_port}" if ":" in host else f"{scheme}://{client}"
    address = variable("ADDRESS")
    command = (
        f"raftq node --name {address} --data raftq-{address} --listen {address}:{client_port} "
        f"--peer-listen {address}:{peer_port} --join {shlex.quote(url)}"
    )
    needed = ["its ADDRESS"]
    if facts.racks:
        command += f" --rack {variable('RACK')}"
        needed.append("its RACK")
    if facts.status["secured"]:
        needed.append("RAFTQ_ADMIN_PASSWORD")
    if scheme == "raftqs":
        needed += ["RAFTQ_TLS_CERT", "RAFTQ_TLS_KEY", "RAFTQ_TLS_CA"]
    if is_loopback(facts.hosts[own["name"]]):
        text += (
            " Other machines cannot reach loopback, so first restart each node with a network address "
            "in --listen and --peer-listen, and check again."
        )
    return Risk(f"{text} On each new host, set {', '.join(needed)}, and run:", command)


def is_replicated(quorum: Quorum) -> bool:
    return all(len(voters) >= 3 for voters in quorum.majorities)


def _staying(facts: Facts) -> list[str]:
    nodes = facts.status["nodes"]
    return [node["name"] for node in nodes if node["state"] not in {"draining", "removing"}]


def _names(names: Collection[str]) -> str:
    return abridged(sorted(names), SHOWN_MAX)


def _groups(quorums: Sequence[Quorum]) -> str:
    numbers = ["0 (metadata)" if each.group == METADATA_GROUP else each.group for each in quorums]
    return f"{'group' if len(numbers) == 1 else 'groups'} {abridged(numbers, SHOWN_MAX)}"
