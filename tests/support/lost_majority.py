"""A simulated cluster that loses all nodes but one, and the directory of that survivor."""

from raftq.broker.server.replicas import recover, replica_manifest
from raftq.broker.server.replicas.inspection import inspect_all
from raftq.log.host import identity as identities
from support.server_world import NAMES

GROUPS = [0, 1, 2, 3]


class Offline:
    """A stopped node's directory, as the command has it."""

    def __init__(self, world, name):
        self.world = world
        self.machine = world.machines[name]
        self.disk = self.machine.disk

    def run(self, work):
        """Do it as a process of its own, to the end; what it gave, or the error."""
        process, environment = self.machine.start()
        found = []

        async def main():
            environment.disk.lock()
            try:
                found.append(work(environment))
            finally:
                environment.disk.unlock()

        task = process.spawn(main())
        self.world.until(task.done)
        try:
            task.result()
        finally:
            self.machine.kill()
        return found[0]

    def holdings(self):
        return self.run(self._look)

    @staticmethod
    def _look(environment):
        identity = identities.stored(environment.disk, boot=environment.boot)
        return inspect_all(environment.disk, identity, replica_manifest.load(environment.disk))

    def decide(self, groups=GROUPS, *, accepts_loss=False):
        def work(environment):
            identity = identities.stored(environment.disk, boot=environment.boot)
            holdings = inspect_all(environment.disk, identity, replica_manifest.load(environment.disk))
            recover.check(identity, holdings, list(groups), accepts_loss=accepts_loss)
            return recover.decide(environment, identity, holdings, list(groups))

        return self.run(work)

    def finish(self):
        return self.run(recover.finish)

    def keep(self):
        return {path: self.disk.contents(path) for path in self.disk.paths()}


def lose_all_but(world, survivor):
    kept = {}
    for name in NAMES:
        disk = world.machines[name].disk
        world.kill(name)
        kept[name] = {path: disk.contents(path) for path in disk.paths()}
        if name != survivor:
            world.wipe(name)
    return kept
