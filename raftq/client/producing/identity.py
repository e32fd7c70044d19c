"""Manages a producer's id, epoch and sequence numbers in one partition, which make its retries idempotent.

Each partition stores the epoch and last sequence of every producer id. A named producer's id is a
hash of its name, and opening it fences the previous holder. An unnamed producer has a random id,
which needs no opening.

After a sequence gap, either kind calls `renew`. That raises the epoch, so that no earlier batch can
enter the log, and returns the last sequence that did. An unnamed producer sends its id as the
request's `opener`, which allows the server to evict it when idle.

A name belongs to the producer that holds it in partition 0; see `take_name`.
"""

from contextlib import suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, PartitionNumber, ProducerId
from raftq.base.task_groups import at_most
from raftq.base.wire import operations as ops
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import ProducerFenced, ProtocolError, RaftqError

_OPENINGS_AT_ONCE: Final = 32


class ProducerIdentity:
    """A producer's id, epoch and next sequence number in one partition."""

    def __init__(
        self, router: Router, info: QueueInfo, partition: PartitionNumber, name: str | None, min_sequence: int = 0
    ) -> None:
        entropy = router.outside.entropy
        number = entropy.bits(64) if name is None else xxh3_64_intdigest(name.encode())
        self.producer = ProducerId(number or 1)
        self.epoch = 0
        self.next_sequence = 0
        self.last_offset = -1
        """The offset of the producer's last message, as of the last opening."""
        self.evicted_time = -1
        """As of the last opening: the partition may have forgotten storing batches with times up to this one."""
        self.rival_epoch = 0
        """The epoch of another holder of the name, as of the last `claim`; 0 if there was none."""
        self._router = router
        self.queue = info
        self._partition = partition
        self._has_name = name is not None
        self._description = "this producer" if name is None else f"producer {name!r}"
        self._request: ops.OfProducer = {
            "queue": info.id,
            "partition": partition,
            "producer": self.producer,
            "opener": self.producer if name is None else entropy.bits(64) or 1,
        }
        if min_sequence:
            self._request["min_sequence"] = min_sequence

    @property
    def group(self) -> GroupId:
        """The Raft group that hosts the partition, as far as the client knows; partitions can move."""
        return self._router.latest(self.queue).groups[self._partition]

    def known_queue(self) -> QueueInfo:
        """Return the queue's metadata as the client last saw it."""
        known = self._router.known(self.queue.name)
        return known if known is not None and known.id == self.queue.id else self.queue

    async def refresh_queue(self, seconds: float) -> None:
        """Bring `known_queue` up to date, if the metadata is available."""
        with suppress(RaftqError):
            await self._router.recent_queue(self.queue.name, seconds)

    def stored_in(self, group: GroupId) -> None:
        """Note the group that took a batch. If it is another, look up where the partition is now."""
        if group != self.group:
            self._router.suspect_move(self.queue.name)

    def resume(self, producer: ProducerId, epoch: int, sequence: int) -> None:
        """Continue as an unnamed producer that began in another cluster."""
        self.producer, self.epoch, self.next_sequence = producer, epoch, sequence
        self._request["producer"] = self._request["opener"] = producer

    async def take_over(self, seconds: float, deciding: "ProducerIdentity | None" = None) -> None:
        """Fence whoever holds the name in this partition, unless `deciding` has lost it; see `take_name`.

        Raises: ProducerFenced, other RaftqError.
        """
        await self.claim(seconds)
        while self.rival_epoch:
            if deciding is not None:
                await deciding.confirm(seconds)
            await self.claim(seconds)

    async def confirm(self, seconds: float) -> None:
        """Check that it still holds the name. Raises: ProducerFenced, other RaftqError."""
        request = ops.OPEN_PRODUCER(**self._request, epoch=0)  # No holder has that epoch.
        reply = await self._router.call(request, seconds, group=self.group, queue=self.queue)
        if not reply["opened"]:
            raise self._fenced_error()

    async def claim(self, seconds: float) -> None:
        """Take the name if it is free or still has `rival_epoch`, and update that. Raises: RaftqError."""
        reply = await self._router.with_retries(
            lambda deadline: self._open(self.rival_epoch, deadline.left()), seconds, group=self.group
        )
        self.rival_epoch = 0 if reply["opened"] else int(reply["epoch"])

    def _fenced_error(self) -> ProducerFenced:
        return ProducerFenced(f"{self._description} was fenced by a newer producer of that name; this one must stop")

    async def renew(self, seconds: float) -> None:
        """Start a new epoch, so that no earlier batch can enter the log. Safe to retry after any
        outcome.

        Raises: ProducerFenced, other RaftqError, NotLeader, Moved.
        """
        reply = await self._open(self.epoch, seconds)
        if not reply["opened"] and not self._has_name:
            # Nobody else has its random id. The partition has gone back to before this epoch began.
            reply = await self._open(reply["epoch"], seconds)
        if not reply["opened"]:
            raise self._fenced_error()

    async def skip_to(self, sequence: int, seconds: float) -> None:
        """As `renew`, and the next sequence number is then at least `sequence`."""
        self._request["min_sequence"] = sequence
        await self.renew(seconds)

    async def _open(self, epoch: int, seconds: float) -> ops.ProducerState:
        deadline = self._router.deadline(seconds)
        connection = await self._router.to_leader(self.group, seconds)
        await self._router.check_queue(connection, self.queue, deadline.left())
        reply = await connection.control(ops.OPEN_PRODUCER(**self._request, epoch=epoch), deadline.left())
        try:
            if reply["opened"]:
                self.epoch = int(reply["epoch"])
                self.next_sequence = int(reply["last_sequence"]) + 1
                self.evicted_time = int(reply.get("evicted_time", -1))
                self.last_offset = reply["last_offset"]
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolError(f"unexpected response to opening a producer: {reply!r}") from error
        return reply


async def take_name(router: Router, info: QueueInfo, name: str, seconds: float) -> list[ProducerIdentity]:
    """Fence the name's holder in every partition, and return the new identity in each.

    Partition 0 decides between concurrent openers, or each could win some partitions. In the others, an opener
    fences only an epoch that it has read before it last confirmed partition 0. The winner's epochs begin after
    the loser's last confirmation, so the loser never fences them.

    Raises: ProducerFenced if a later opener has won, other RaftqError.
    """
    deciding = ProducerIdentity(router, info, PartitionNumber(0), name)
    await deciding.take_over(seconds)
    # The previous holder may have partitions that were added after the first lookup.
    recent = await router.recent_queue(info.name, seconds)
    if recent.id == info.id and len(recent.groups) > len(info.groups):
        info = recent
    others = [ProducerIdentity(router, info, PartitionNumber(number), name) for number in range(1, len(info.groups))]
    unclaimed = others
    while unclaimed:
        await at_most(_OPENINGS_AT_ONCE, (identity.claim(seconds) for identity in unclaimed))
        await deciding.confirm(seconds)
        unclaimed = [identity for identity in unclaimed if identity.rival_epoch]
    return [deciding, *others]
