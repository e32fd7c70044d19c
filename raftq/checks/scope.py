"""Says what `raftq cluster check` has examined. It lists only what it has facts about."""

from collections.abc import Iterator

from raftq.base.text.plurals import counted
from raftq.checks.facts import Facts, Missing
from raftq.checks.report import Finding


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
