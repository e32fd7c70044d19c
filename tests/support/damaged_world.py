"""A simulated cluster in which one group loses its quorum."""

from itertools import combinations

from raftq import AsyncClient
from raftq.base.placement import partition_for
from raftq.broker.server.replicas.replica_store import amnesia_path
from raftq.embedded.readiness import not_ready
from raftq.log.storage import small_file
from support.growing_world import Growing

FIVE = ("n1", "n2", "n3", "n4", "n5")


class Damaged(Growing):
    """A cluster with the queue `jobs`, whose partition `partition` is in the group `dead`."""

    def prepare(self, **config):
        self.until(lambda: not self.unready())
        url = ",".join(f"{name}:70" for name in self.names)
        self.client = AsyncClient(url, outside=self.client_environment, timeout=5)
        self.call(self.client.create_queue("jobs", partitions=len(self.names), **config))
        self.dead, self.down = 1, ["n2", "n3"]
        if len(self.names) == 5:
            self.dead, self.down = next(
                (lost[0], pair) for pair in combinations(self.names, 2) if len(lost := self.lost_without(*pair)) == 1
            )
        self.partition = self.groups_of("jobs").index(self.dead)
        self.key = next(
            key
            for key in (b"%d" % number for number in range(100))
            if partition_for(key, len(self.names)) == self.partition
        )
        return self

    def lost_without(self, *names):
        found = self.call(self.client.cluster.what_if(*names))
        return [each["group"] for each in found["groups"] if not each["quorum"]]

    def groups_of(self, queue):
        return self.nodes[self.leader(0)].metadata.queue(queue).groups

    def unready(self):
        return {name: why for name, node in self.nodes.items() if (why := not_ready(node))}

    def kill_group(self, seconds=2):
        for name in self.down:
            self.kill(name)
        self.run(seconds)

    def revive(self):
        self.start(*self.down)
        self.until(lambda: not self.unready())
        self.run(6)

    def forget(self, name, group):
        """Restart a node whose replica has lost durable state."""
        disk = self.nodes[name].environment.disk
        small_file.save(disk, amnesia_path(group), b"amnesiac")
        self.kill(name)
        self.start(name)

    def drain(self, queue):
        found = []
        while messages := self.call(self.client.receive(queue, max_messages=100, wait=1)):
            self.call(self.client.ack(messages))
            found += messages
        return found

    def timed(self, coroutine):
        clock = self.client_environment.clock
        began = clock.monotonic()
        return self.call(coroutine), (clock.monotonic() - began) / 1e6
