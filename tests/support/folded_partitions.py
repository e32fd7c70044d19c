"""Finds a simulated cluster's only partition, and has its settled messages folded."""

from raftq.log.machine import TruncationBound


def groups(site):
    (node,) = site.nodes.values()
    return [each for number, each in node.host.groups.items() if number]


def hosted(site):
    """The group with the only partition, and that partition."""
    return next((g, each) for g in groups(site) for each in g.machine._state.partitions.values())


def pass_all(site, audit_from=None):
    group, partition = hosted(site)
    machine, bound = (
        group.machine,
        TruncationBound(partition.queue, partition=0, offset=0, passed=4, arrival=0, audit_from=audit_from),
    )
    group.propose(machine.release_past_command(*machine.released, (bound,)), b"", lambda *_: None)
    site.run(1)
    assert partition.bounds.passed == 4
    return partition
