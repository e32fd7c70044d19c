"""A simulated cluster in which some replicas split batches and others do not, with a released client."""

import compat_split as split
from support.server_world import CLIENT_PORT, SECOND, ServerCluster
from support.standby_world import Site

from raftq.host import identity
from raftq.host.tuning import Tuning
from raftq.server.compat import old_audits
from raftq.storage.sizes import Sizes

TUNING = Tuning(
    snapshot_entries=20,
    retention_micros=SECOND,
    live_batches=4,
    sizes=Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024),
)


class Cluster(ServerCluster):
    """Nodes on which `use` runs the release's client. `site` adds a cluster of one node."""

    def __init__(self, released, *names, groups):
        super().__init__(*names, groups=groups, tuning=TUNING)
        self.released = released

    def site(self, name):
        return Site(self, [name], seed=1, groups=1, tuning=TUNING)

    def use(self, scenario, *others, **options):
        """The result of `scenario`, which gets a released client of this cluster and of each other one."""

        def connect(site, **options):
            url = ",".join(f"{name}:{CLIENT_PORT}" for name in site.names)
            client = self.released("client.client").AsyncClient
            return client(url, outside=self.client_environment, **options)

        async def whole():
            clients = [connect(self, **options), *map(connect, others)]
            try:
                return await scenario(*clients)
            finally:
                for client in clients:
                    await client.close()

        task = self.client_process.spawn(whole())
        self.until(task.done, 600)
        return task.result()

    async def mirror(self, queue):
        """Republish the queue to the site `target`."""
        member = self.released("federation.member").ClusterClient
        async with (
            member(f"n1:{CLIENT_PORT}", outside=self.client_environment) as source,
            member(f"target:{CLIENT_PORT}", outside=self.client_environment) as target,
        ):
            mirror = self.released("federation.mirrors.mirror").Mirror(source, target, queue)
            await mirror.run(once=True)

    def save_as_served(self, root):
        """The release reads these files only through a node, which names the level of its logs."""
        from support.server_offline import save

        save(self, root)
        for path in root.glob(f"*/{identity.PATH}"):
            path.write_bytes(old_audits.identity_file(path.read_bytes(), [5]))

    def keep_whole(self, name, group):
        self.until(lambda: group in self.nodes[name].host.groups)
        self.group(name, group).log.kept.may_split = lambda: False

    def lead(self, name, group=1):
        if self.leader(group) != name:
            self.group(self.leader(group), group).transfer(name)
            self.leader(group, among=[name])

    def kept_batches(self, name, queue):
        """The base offset and count of the queue's batches on that node, once they have left its log."""
        row = self.nodes[name].metadata.queue(queue)
        log = self.group(name, row.groups[0]).log
        batches = log.batches(row.queue, 0, 0, len(split.JOBS), 1 << 30)
        is_kept = log.below.concerns(row.queue, 0, batches[-1].base_offset)
        return [(each.base_offset, each.count) for each in batches] if is_kept else []

    def age(self, filler, expected):
        """Run jobs until each pair of node and queue has these batches in its kept files."""
        for _ in range(20):
            self.carry_out(lambda client: split.churn(client, filler, 10))
            self.run(5)
            found = {place: self.kept_batches(*place) for place in expected}
            if found == expected:
                return
        assert found == expected


def table_offsets(released, root, queue, replicas):
    options = {"path": str(root), "table": "messages", "queue": queue, "replicas": replicas}
    schema = released("spark.tables").schema_of("messages", ["offset"])
    reader = released("spark.source").RaftqDataSource(options).reader(schema)
    batches = (batch for partition in reader.partitions() for batch in reader.read(partition))
    return sorted(offset for batch in batches for offset in batch["offset"].to_pylist())


WHOLE_JOBS = [(offset, split.BATCH) for offset in range(0, len(split.JOBS), split.BATCH)]
SPLIT_JOBS = [(0, split.BATCH), *((offset, 1) for offset in split.DEAD[2:])]
SPLIT_EVENTS = [(offset, 1) for offset in range(split.FIRST_EVENT, split.BATCH)]
