"""Works out whether a cluster would keep serving if it lost a node, a host or a rack now.

The result is the verdict of `raftq cluster check`.
"""

from collections.abc import Mapping
from typing import Final

from raftq.base.placement.quorum import Quorum
from raftq.checks.facts import Facts, Missing, Unknown, known
from raftq.checks.report import Survival

_ANSWERS: Final = {True: "yes", False: "no", None: "unchecked"}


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
