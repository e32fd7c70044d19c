"""Builds the report of `raftq cluster check`, by applying every rule to the facts about a cluster.

The report also says what was examined, and lists only what there are facts about.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from raftq.base.limits import FEATURE_LEVEL, MIB
from raftq.base.text.quantities import abridged, counted
from raftq.checks import node_risks, quorum_risks, subscription_risks
from raftq.checks.cluster_facts import Facts, Missing, Unknown
from raftq.checks.fitness_report import DISK_LOW_BYTES, SHOWN_MAX, Finding, FitnessReport, Remedies, Risk
from raftq.checks.quorum_risks import survival, verdict

RULES: Final[dict[str, Callable[[Facts, Remedies], Iterator[Risk]]]] = {
    "no_quorum": quorum_risks.no_quorum,
    "no_response": quorum_risks.no_response,
    "node_down": quorum_risks.node_down,
    "rebuild_waiting": quorum_risks.rebuild_waiting,
    "replica_behind": quorum_risks.replica_behind,
    "trial_failed": quorum_risks.trial_failed,
    "cut_link": quorum_risks.cut_link,
    "dead_address": node_risks.dead_address,
    "single_copy": quorum_risks.single_copy,
    "shared_host": node_risks.shared_host,
    "shared_rack": quorum_risks.shared_rack,
    "disk_full": node_risks.disk_full,
    "volatile_data": node_risks.volatile_data,
    "wrong_clock": node_risks.wrong_clock,
    "no_backup": node_risks.no_backup,
    "backup_old": node_risks.backup_old,
    "open_port": node_risks.open_port,
    "no_tls": node_risks.no_tls,
    "certificate_expiring": node_risks.certificate_expiring,
    "certificate_unusable": node_risks.certificate_unusable,
    "token_expiring": node_risks.token_expiring,
    "login_refused": node_risks.login_refused,
    "unconsumed_subscription": subscription_risks.unconsumed_subscription,
    "beyond_retention": subscription_risks.beyond_retention,
    "unmatched_messages": subscription_risks.unmatched_messages,
}
"""The rules by the names of their risks. Scripts rely on those names."""


def examined(facts: Facts) -> Iterator[Finding]:
    """Yield each subject with a phrase that counts what was seen of it."""
    tried = () if isinstance(facts.trial, Missing) else facts.trial.tried
    addresses = () if isinstance(facts.addresses, Missing) else facts.addresses
    loads = [node for node in facts.status["nodes"] if node["load"] and node["name"] in facts.up]
    disks = facts.nodes.keys() | {node["name"] for node in loads}
    machines = facts.machine_facts
    file_systems = [name for name in machines if machines[name]["file_system"]]
    for name, subject, count, unit in (
        ("quorums", "the quorums of", len(facts.quorums), "group"),
        ("trial", "the trial of", len(tried), "node"),
        ("addresses", "the client addresses of", len(addresses), "node"),
        ("kernels", "the kernels of", len(facts.with_known_kernel), "node"),
        ("disks", "the free space of", len(disks), "node"),
        ("file_systems", "the file systems of", len(file_systems), "node"),
        ("clocks", "the clocks of", len(machines), "node"),
        ("access", "the ports, certificates and logins of", len(facts.nodes), "node"),
    ):
        if count:
            yield Finding(name, f"{subject} {counted(count, unit)}")
    if not isinstance(facts.cluster, Missing):
        yield Finding("backups", "the age of the last backup")
        yield Finding("tokens", "the expiry of tokens")
        if "early_acks" in facts.cluster:
            yield Finding("acks", "the queues' acknowledgement modes")
    if not isinstance(facts.queues, Missing):
        partial = sum(bool(queue["unavailable_partitions"]) for queue in facts.queues)
        exception = f", except for {counted(partial, 'queue')}" if partial else ""
        yield Finding("subscriptions", f"the queues' consumers and filters{exception}")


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
        notes += subscription_risks.early_acks(facts)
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
    yield from node_risks.host_notes(facts)
    yield from node_risks.address_notes(facts)
    if facts.racks and (unracked := sorted(facts.hosts.keys() - facts.racks.keys())):
        text = f"No rack is set for {abridged(unracked, SHOWN_MAX)}. Start every node with --rack."
        yield Finding("missing_rack", text)
    for name, disk in facts.nodes.items():
        if disk["free_bytes"] < DISK_LOW_BYTES and not disk["is_full"]:
            text = f"The disk of {name} has only {disk['free_bytes'] // MIB} MiB free."
            yield Finding("disk_low", text)
    if names := subscription_risks.formerly_unmatched(facts):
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
