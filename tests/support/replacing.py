"""Wipes and replaces simulated nodes."""

from raftq.base.wire.errors import NotLeader
from raftq.errors import RaftqError

GROUPS = (0, 1, 2, 3)


def ask(world, victim, *, through=None, seconds=20):
    """`raftq cluster replace`, asked again until it is accepted."""
    for _ in range(seconds * 10):
        for name in [through] if through else [n for n in world.nodes if n != victim]:
            try:
                return world.connect(name).try_control(do="replace_node", name=victim)
            except (RaftqError, NotLeader, AssertionError) as error:
                problem = error
        world.run(0.1)
    raise problem


def wiped(world, victim):
    """The node is killed, and comes back with an empty directory."""
    node = world.kill(victim)
    world.wipe(victim)
    world.start(victim)
    return node.host.identity


def has_changed(world, victim):
    """Whether every group has the new replica as a voter, and nobody else of that node."""
    return all(_group_has_changed(world, victim, group) for group in GROUPS)


def _group_has_changed(world, victim, group):
    leaders = [node for node in world.nodes.values() if group in node.host.groups and node.host.groups[group].leading]
    if len(leaders) != 1:
        return False
    machine = leaders[0].metadata.machine
    raft = leaders[0].host.groups[group].raft
    known = machine.group(group)
    return (
        not known.leaving
        and raft.commit_index >= raft.status().membership_index
        and raft.membership.outgoing == raft.membership.learners == ()
        and raft.membership.voters == tuple(sorted(r.replica for r in known.replicas))
    )


def has_replaced(world, name, group, before):
    """Whether the node runs another replica of the group than these."""
    running = world.nodes[name].host.groups.get(group)
    return running is not None and running.replica not in before


def wait_until_changed(world, victim, seconds=20):
    world.until(lambda: has_changed(world, victim), seconds)


def restore(disk, kept):
    for path, content in kept.items():
        if "/" in path:
            disk.make_directory(path.rpartition("/")[0])
        file = disk.open(path, create=True)
        file.write(0, (content,))
        file.sync_now()
        file.close()
        disk.sync_directory(path.rpartition("/")[0])
