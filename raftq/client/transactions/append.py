"""Validates the arguments of an `append`, and builds its condition and its `Conflict` error.

An append stores messages in one partition atomically, optionally only at an expected offset or key version.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.batch import key_hash
from raftq.base.batch.conditions import NONE, AppendCondition
from raftq.base.ids import PartitionNumber, only_partition
from raftq.base.limits import MAX_KEY_BYTES
from raftq.base.placement.partitioner import partition_for
from raftq.base.text.quantities import counted
from raftq.client.encryption import seal_dead_error
from raftq.client.options import check_number
from raftq.client.producing.outgoing import MessageColumns
from raftq.client.producing.producer import too_large_error
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import AccessDenied, Conflict, InvalidArgument, MessageTooLarge, QueueNotFound

Versions = Mapping[bytes, int | None]
_NUMBER_MAX: Final = (1 << 63) - 1


class PreparedAppend(NamedTuple):
    """Messages for one partition, already encrypted, and what they expect of it."""

    queue: QueueInfo
    partition: PartitionNumber
    bodies: list[bytes]
    keys: list[bytes]
    headers: list[bytes]
    expected_offset: int | None
    expected_versions: Versions

    def size(self) -> int:
        return sum(map(len, [*self.bodies, *self.keys, *self.headers]))

    def condition(self) -> AppendCondition:
        versions = [
            (key_hash(key), NONE if version is None else version) for key, version in self.expected_versions.items()
        ]
        offset = NONE if self.expected_offset is None else self.expected_offset
        return AppendCondition(self.queue.id, self.partition, offset, versions)

    def conflict(self, next_offset: int, current: Versions) -> Conflict | None:
        """Return the error for these current values, or None if they are the expected ones."""
        versions = {key: current[key] for key in self.expected_versions}
        if changed := [key for key in versions if versions[key] != self.expected_versions[key]]:
            problem = f"key {changed[0]!r:.100} does not have the expected version"
        elif self.expected_offset not in {None, next_offset}:
            problem = f"the next offset is {next_offset}, not {self.expected_offset}"
        else:
            return None
        error = Conflict(
            f"{self.queue.name!r}, partition {self.partition}: {problem}. Nothing was stored; read again and retry"
        )
        error.log, error.partition = self.queue.name, self.partition
        error.next_offset, error.versions = next_offset, versions
        return error


class AppendArguments:
    """What the caller has given, validated and copied. Raises: InvalidArgument."""

    def __init__(
        self,
        log: str,
        messages: MessageColumns,
        partition: int | None,
        expected_offset: int | None,
        expected_versions: Versions | None,
        expected_queue_id: int | None,
    ) -> None:
        if partition is not None:
            check_number(partition, "partition")
        if expected_offset is not None:
            check_number(expected_offset, "expected_offset")
        if expected_queue_id is not None:
            check_number(expected_queue_id, "expected_queue_id")
        self._log = log
        self._messages = messages
        self._partition = partition
        self._offset = expected_offset
        self._versions = {} if expected_versions is None else _checked_versions(expected_versions)
        self._queue_id = expected_queue_id

    async def prepare(self, router: Router, seconds: float) -> PreparedAppend:
        """Choose the partition and encrypt the bodies.

        Raises: InvalidArgument, MessageTooLarge, QueueNotFound, AccessDenied.
        """
        queue = await router.queue(self._log, seconds)
        try:
            return self._prepared(router, queue)
        except QueueNotFound:
            queue = await router.current_queue(self._log, seconds)
        except AccessDenied, InvalidArgument, MessageTooLarge:
            queue = await router.recent_queue(self._log, seconds)  # Its options may have changed.
        return self._prepared(router, queue)

    def _prepared(self, router: Router, queue: QueueInfo) -> PreparedAppend:
        if self._queue_id not in {None, queue.id}:
            raise QueueNotFound(
                f"queue {queue.name!r} has the id {queue.id}, not {self._queue_id}, so it was deleted "
                "and created again. Nothing was stored; read again and retry"
            )
        bodies = self._messages.bodies
        keys = self._messages.keys or [b""] * len(bodies)
        headers = self._messages.headers or [b""] * len(bodies)
        names_partition = self._partition is not None or any(keys) or self._versions
        if self._offset is not None and not names_partition:
            only_partition(queue.name, len(queue.groups))
        partition = _partition(queue, self._partition, keys, self._versions)
        bodies = stored_bodies(router, queue, bodies)
        if seal := router.sealer(queue):
            headers = [seal_dead_error(each, seal) for each in headers]
        return PreparedAppend(queue, partition, bodies, keys, headers, self._offset, self._versions)


def stored_bodies(router: Router, queue: QueueInfo, bodies: list[bytes]) -> list[bytes]:
    """Encrypt bodies if their queue is encrypted. Raises: AccessDenied, MessageTooLarge."""
    seal = router.sealer(queue)
    sealed = bodies if seal is None else list(map(seal, bodies))
    if sealed and (longest := max(map(len, sealed))) > queue.max_message_bytes:
        raise too_large_error(queue.name, longest, queue.max_message_bytes)
    return sealed


def _checked_versions(versions: Versions) -> Versions:
    if type(versions) is not dict and not isinstance(versions, Mapping):
        raise InvalidArgument("expected_versions must map keys to versions")
    for key, version in versions.items():
        if type(key) is not bytes or not 0 < len(key) <= MAX_KEY_BYTES:
            raise InvalidArgument(f"a key in expected_versions must be 1 to {MAX_KEY_BYTES} bytes, not {key!r:.100}")
        if version is not None and (type(version) is not int or not 0 <= version <= _NUMBER_MAX):
            raise InvalidArgument(
                f"a version must come from read_key, a receipt or a Conflict, or be None, not {version!r:.100}"
            )
    return dict(versions)


def _partition(
    queue: QueueInfo, given: int | None, keys: Sequence[bytes | None], versions: Versions
) -> PartitionNumber:
    count = len(queue.groups)  # `groups` has each partition's Raft group.
    if versions and not queue.indexes_keys:
        raise InvalidArgument(
            f"expected_versions needs a queue created with index_keys=True, and {queue.name!r} was not"
        )
    if given is not None and given >= count:
        raise InvalidArgument(f"queue {queue.name!r} has {counted(count, 'partition')}")
    if count == 1:
        return PartitionNumber(0)
    found = {partition_for(key, count) for key in {*keys, *versions} if key}
    if given is not None:
        found.add(PartitionNumber(given))
    if len(found) > 1:
        raise InvalidArgument(
            f"an append goes to one partition, but this one involves partitions {sorted(found)} of "
            f"{queue.name!r}; use keys of one partition (see partition_of)"
        )
    return found.pop() if found else PartitionNumber(0)
