"""The files of a stopped simulated cluster, which many tests can damage and start again."""

from contextlib import contextmanager

from raftq.broker.server.replicas import recover
from raftq.log.storage.offline_reader import entries_in, read_replica
from support.lost_majority import Offline
from support.replacing import restore
from support.server_world import SECOND, ServerCluster


class StoppedCluster:
    """What `scenario(client)` leaves on the disks of a cluster with one queue group."""

    def __init__(self, names, scenario, *, tuning, **config):
        self.names, self.tuning = names, tuning
        with ServerCluster(*names, groups=1, tuning=tuning, **config) as world:
            began = world.client_environment.clock.wall()
            world.carry_out(scenario)
            world.run(5)
            self.seconds = (world.client_environment.clock.wall() - began) / SECOND + 10
            self.files = {}
            for name in names:
                world.kill(name)
                self.files[name] = Offline(world, name).keep()

    @contextmanager
    def copy(self):
        """A world whose nodes have these files, and are not running."""
        with ServerCluster(*self.names, groups=1, tuning=self.tuning, start=False, seed=2) as world:
            world.run(self.seconds)
            for name, files in self.files.items():
                restore(world.machines[name].disk, files)
            yield world


def stored_entries(disk, directory="group-1"):
    """The path, position and entry of everything in a log."""
    stored = read_replica(disk.names(directory), lambda name: disk.open(f"{directory}/{name}"))
    for live in stored.ranges:
        path = f"{directory}/{live.name}"
        for found in entries_in(disk.open(path), live):
            yield path, found.position, found.entry


def lose_durable_end(disk, directory="group-1"):
    """Delete the record of how far a log is synced, so that the loss of its end looks like a power cut's."""
    for name in disk.names(directory):
        if name.startswith("durable-"):
            disk.lose_file(f"{directory}/{name}")


def find_body(disk, body):
    """The only file of group 1 that has these bytes, and their position."""
    paths = [path for path in disk.paths() if path.startswith("group-1/")]
    [path] = [path for path in paths if body in disk.contents(path)]
    return path, disk.contents(path).index(body)


def force(world, name, groups=(1,), *, accepts_loss=False):
    """Recover these groups of a stopped node, and return the reports from before."""

    def work(environment):
        identity, reports = recover.examine(environment)
        recover.check(identity, reports, list(groups), accepts_loss=accepts_loss)
        recover.decide(environment, identity, reports, list(groups))
        recover.finish(environment)
        return reports

    return Offline(world, name).run(work)


def leaderless(world):
    """The groups that no running node leads."""
    led = {group.group for node in world.nodes.values() for group in node.host.groups.values() if group.leading}
    return sorted({0, 1} - led)
