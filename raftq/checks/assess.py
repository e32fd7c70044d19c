"""Builds the report of `raftq cluster check`, by applying every rule to the facts about a cluster."""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from raftq.base.limits import FEATURE_LEVEL, MIB
from raftq.base.text.plurals import abridged
from raftq.checks import access, addresses, machines, queues, replication, storage
from raftq.checks.facts import Facts, Unknown
from raftq.checks.remedies import Remedies
from raftq.checks.report import SHOWN_MAX, Finding, FitnessReport, Risk
from raftq.checks.scope import examined
from raftq.checks.survival import survival, verdict
from raftq.checks.thresholds import DISK_LOW_BYTES

RULES: Final[dict[str, Callable[[Facts, Remedies], Iterator[Risk]]]] = {
    "no_quorum": replication.no_quorum,
    "no_response": replication.no_response,
    "node_down": replication.node_down,
    "rebuild_waiting": replication.rebuild_waiting,
    "replica_behind": replication.replica_behind,
    "trial_failed": replication.trial_failed,
    "cut_link": replication.cut_link,
    "dead_address": addresses.dead_address,
    "single_copy": replication.single_copy,
    "shared_host": machines.shared_host,
    "shared_rack": replication.shared_rack,
    "disk_full": storage.disk_full,
    "volatile_data": machines.volatile_data,
    "wrong_clock": machines.wrong_clock,
    "no_backup": storage.no_backup,
    "backup_old": storage.backup_old,
    "open_port": access.open_port,
    "no_tls": access.no_tls,
    "certificate_expiring": access.certificate_expiring,
    "certificate_unusable": access.certificate_unusable,
    "token_expiring": access.token_expiring,
    "login_refused": access.login_refused,
    "unconsumed_subscription": queues.unconsumed_subscription,
    "beyond_retention": queues.beyond_retention,
    "unmatched_messages": queues.unmatched_messages,
}
"""The rules by the names of their risks. Scripts rely on those names."""


def assess(facts: Facts, remedies: Remedies, ignore: Collection[str] = ()) -> FitnessReport:
    """Return the report. Ignoring a risk never changes the verdict."""
    found, unchecked = [], []
    for name, rule in RULES.items():
        try:
            for risk in rule(facts, remedies):
                found.append(Finding(name, risk.text, risk.remedy))
        except Unknown as reason:
            unchecked.append(Finding(name, str(reason)))
    notes = list(_notes(facts))
    try:
        notes += queues.early_acks(facts)
    except Unknown as reason:
        unchecked.append(Finding("early_acks", str(reason)))
    survives = survival(facts)
    return FitnessReport(
        verdict=verdict(facts, survives),
        survives=survives,
        risks=[each for each in found if each.name not in ignore],
        ignored=[each for each in found if each.name in ignore],
        unchecked=[each for each in unchecked if each.name not in ignore],
        notes=notes,
        examined=list(examined(facts)),
    )


def _notes(facts: Facts) -> Iterator[Finding]:
    yield from machines.host_notes(facts)
    yield from addresses.address_notes(facts)
    if facts.racks and (unracked := sorted(facts.hosts.keys() - facts.racks.keys())):
        text = f"No rack is set for {abridged(unracked, SHOWN_MAX)}. Start every node with --rack."
        yield Finding("missing_rack", text)
    for name, disk in facts.nodes.items():
        if disk["free_bytes"] < DISK_LOW_BYTES and not disk["is_full"]:
            text = f"The disk of {name} has only {disk['free_bytes'] // MIB} MiB free."
            yield Finding("disk_low", text)
    if names := queues.formerly_unmatched(facts):
        text = (
            f"Earlier messages of {abridged(names, SHOWN_MAX)} matched no filter. `raftq queue describe` counts them."
        )
        yield Finding("formerly_unmatched", text)
    limits = {
        node["name"]: limit
        for node in facts.status["nodes"]
        if (limit := node["max_feature_level"]) and limit < FEATURE_LEVEL
    }
    if limits:
        text = (
            f"The feature level is held at {min(limits.values())} of {FEATURE_LEVEL} by "
            f"{abridged(list(limits), SHOWN_MAX)}. It rises by itself once every node runs this release, "
            "and none has --max-feature-level."
        )
        yield Finding("held_feature_level", text)
    placement = facts.status.get("placement", ())
    is_moving = any(set(group["nodes"]) != set(group["target"]) for group in placement)
    if is_moving or facts.status.get("partition_moves"):
        yield Finding("moving", "Replicas or partitions are moving, so the verdict may change.")
