"""Checks that removed messages really leave the files (`--erase-within`), by searching the simulated disks.

Here a message is dead once it is due for erasure. A watched queue has no audit retention and no mirror, so
that is as soon as nobody needs the message, which the queue model knows. Each message has a unique mark in its
body and in a header. Compression may hide the marks, so the check also looks for the compressed payload of
each batch that has a dead message.

Rules

1. No file of a partition's running replicas has a message that was dead by the `erased_before` that it reports.
2. On a healthy cluster, a message leaves all files of all nodes within the period, also those of the groups
   that its partition has left. So does a key that has no other message.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftq.base.batch import Batch
from raftq.base.ids import GroupId
from raftq.log.host.identity import group_directory
from raftq.log.raft.entry import Entry
from raftq.sim.checks.history import publishes
from raftq.sim.checks.key_logs import MARK_HEADER, MARK_PATTERN
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.clock import EPOCH
from raftq.sim.environment.hardware import WALL_ERROR_US_MAX

_MARGIN_US: Final = 2 * WALL_ERROR_US_MAX
"""The clocks of two nodes can differ by this much without any fault."""


class MessageTraces(NamedTuple):
    """What a committed message leaves in files."""

    where: PartitionKey
    offset: int
    mark: bytes
    key: bytes | None
    compressed: bytes
    """The payload of its batch, if that is compressed."""


class ErasureCheck:
    """Listens to the commits of a cluster. Its checks raise ViolationError."""

    def __init__(self, cluster: SimCluster) -> None:
        self.queues: set[int] = set()
        """The ids of the watched queues."""
        self._cluster = cluster
        self._live: list[MessageTraces] = []
        self._dead_since: dict[MessageTraces, int] = {}
        """By each of these virtual times, the message was dead."""
        self._lead = 0
        """The most by which any group's log time has been ahead of the true time."""
        cluster.monitor.on_commit.append(self._committed)

    def _committed(self, entry: Entry, replies: Sequence[object]) -> None:
        # `EPOCH` is the wall time at which a simulation starts.
        self._lead = max(self._lead, entry.log_time - EPOCH - self._cluster.loop.now)
        for publish in publishes(entry, replies):
            if publish.queue not in self.queues:
                continue
            batch = Batch(publish.data)
            header = batch.header
            compressed = publish.data[-header.payload_bytes :] if header.codec else b""
            where = (header.queue, header.partition)
            messages = zip(publish.offsets, batch.keys(), batch.headers(), strict=True)
            for offset, key, headers in messages:
                mark = str(headers[MARK_HEADER]).encode()
                self._live.append(MessageTraces(where, offset, mark, key, compressed))

    def note_deaths(self) -> None:
        """Note which messages are dead by now. The more often this is called, the stricter the checks are."""
        models = self._cluster.monitor.locations.partitions
        live = []
        for trail in self._live:
            if models[trail.where].is_certainly_gone(trail.offset):
                self._dead_since[trail] = self._cluster.loop.now
            else:
                live.append(trail)
        self._live = live

    def check_report(self, where: PartitionKey, group: GroupId, erased_before: int) -> int:
        """Check a group's `erased_before` against its files (rule 1). Return how many messages it covers."""
        # The report is a log time, and a clock that is ahead makes it seem later than it is.
        true_time = erased_before - EPOCH - self._lead - _MARGIN_US
        dead = [trail for trail in self.dead_by(true_time) if trail.where == where]
        remains = next(self._remains(dead, self._members(group), f"{group_directory(group)}/"), None)
        if remains is not None:
            raise ViolationError(f"erased_before is false at {true_time / 1e6:.3f} s: {remains}")
        return len(dead)

    def _members(self, group: GroupId) -> list[str]:
        """Return the group's nodes, without any whose replica runs only as it has not learned of its removal."""
        replicas = self._cluster.replicas(group)
        if not replicas:
            return []
        newest = max(replicas.values(), key=lambda replica: replica.applied_index)
        members = newest.raft.membership.members()
        return [node for node, replica in replicas.items() if replica.replica in members]

    @property
    def is_held_up(self) -> bool:
        """Whether a backup or a standby is reading some group. Erasure may then be late."""
        servers = self._cluster.servers.values()
        return any(replica.maintenance.retention.paused_by for node in servers for replica in node.host.groups.values())

    def dead_by(self, time: int) -> list[MessageTraces]:
        return [trail for trail, since in self._dead_since.items() if since < time]

    def find_remains(self, dead: Sequence[MessageTraces]) -> str | None:
        """Say where one of these messages is stored, or a key that only they have had."""
        others = set(self._dead_since).difference(dead).union(self._live)
        used_keys = {trail.key for trail in others}
        keys = sorted({trail.key for trail in dead if trail.key and trail.key not in used_keys})
        nodes = [node for node in self._cluster.servers if node not in self._cluster.removing]
        return next(self._remains(dead, nodes, "", keys), None)

    def _remains(
        self, dead: Sequence[MessageTraces], nodes: Sequence[str], directory: str, keys: Sequence[bytes] = ()
    ) -> Iterator[str]:
        if not dead:
            return
        by_mark = {trail.mark: trail for trail in dead}
        by_payload = {trail.compressed: trail for trail in dead if trail.compressed}
        for node in nodes:
            disk = self._cluster.machine(node).disk
            for path in disk.paths():
                if not path.startswith(directory):
                    continue
                contents = disk.contents(path)
                marks = MARK_PATTERN.findall(contents)
                trails = [by_mark[mark] for mark in marks if mark in by_mark]
                trails += [trail for payload, trail in by_payload.items() if payload in contents]
                for trail in trails:
                    yield (
                        f"{path} of {node} has offset {trail.offset} of {trail.where}, "
                        f"which was dead at {self._dead_since[trail] / 1e6:.3f} s"
                    )
                yield from (f"{path} of {node} has {key!r}" for key in keys if key in contents)
