"""Adapts a moved or restored partition to the group that it arrives in: its sessions, log time and log indexes.

`loading` calls it on the decoded state, before the partition goes into service.
"""

from array import array
from collections.abc import Generator, Mapping
from typing import Final

from raftq.broker.queue.moving.rewrite import SORT_COLUMN, rewrite_column
from raftq.broker.queue.moving.shift import LogTimeShift
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import UNKNOWN_CHECKSUM, AssignedBatch, Producers
from raftq.broker.queue.structures.chunks import Steps, batches

_SESSION_IN_HEAD: Final = 1


def rebase(
    partition: Partition, *, shift: int, sessions: Mapping[int, int], index: int, keeps_owners: bool
) -> Generator[None, None, Partition]:
    """Change a partition that was just decoded and is in no group, in steps.

    Args:
        partition: The partition to change and return.
        shift: Microseconds to add to its log times.
        sessions: The session that takes over each session's deliveries. Attempt histories keep the old ids.
        index: The log index that a retry of any earlier batch waits for; 0 keeps the indexes.
        keeps_owners: False in another cluster, where user ids and batches' checksums differ.
    """
    yield from _rebase_producers(partition.producers, index, keeps_owners=keeps_owners)
    for subscription in partition.subscriptions.values() if sessions else ():
        yield from _reassign_deliveries(subscription.in_flight, sessions)
    if shift:
        yield from LogTimeShift(shift).partition(partition)
    partition.digest = partition.saved = b""
    return partition


def _rebase_producers(producers: Producers, index: int, *, keeps_owners: bool) -> Steps:
    """Adapt each producer's `window` of recent batches, a flat array of `AssignedBatch` rows.

    A retry would wait for an index of the source's log, which this one may never reach. And a batch's
    checksum covers the queue id, so in another cluster a retry would not match its original.
    """
    fields = len(AssignedBatch._fields)
    indexes = AssignedBatch._fields.index("index")
    checksums = AssignedBatch._fields.index("checksum")
    new_index = array("Q", [index])
    unknown = array("Q", [UNKNOWN_CHECKSUM])
    for some in batches(producers.values()):
        for producer in some:
            if index:
                producer.window[indexes::fields] = new_index * (len(producer.window) // fields)
            if not keeps_owners:
                producer.owner = 0
                producer.window[checksums::fields] = unknown * (len(producer.window) // fields)
        yield


def _reassign_deliveries(in_flight: Deliveries, sessions: Mapping[int, int]) -> Steps:
    """Give deliveries to their new sessions, in all three forms: rows, objects and compressed ones."""

    def holder(session: int) -> int:
        return session and sessions.get(session, session)

    rows = in_flight._rows  # noqa: SLF001
    column = deliveries._SESSION  # noqa: SLF001
    for positions in batches(rows.positions()):
        for at in positions:
            rows.set(at, column, holder(rows.value(at, column)))
        yield
    for flights in batches(in_flight._objects.values()):  # noqa: SLF001
        for flight in flights:
            flight.session = holder(flight.session)
        yield
    stored = in_flight.stored
    if stored is None or all(holder(session) == session for session in stored.holders):
        return
    yield from rewrite_column(stored._heads, _SESSION_IN_HEAD, holder)  # noqa: SLF001
    yield from rewrite_column(stored._by_session, SORT_COLUMN, holder)  # noqa: SLF001
    # A session and its proxy from an earlier move may both have deliveries.
    merged: dict[int, list[int]] = {}
    for session, (count, messages) in stored.holders.items():
        other_count, other_messages = merged.get(holder(session), (0, 0))
        merged[holder(session)] = [count + other_count, messages + other_messages]
    stored.holders = dict(sorted(merged.items()))
