"""Deliberate bugs, planted into the real code to prove that the simulator's checkers find them.

A mutation breaks one rule by wrapping a small function. Production code has no switch for it.
`sim/bugs.py` has the scenarios that expose them.
If a wrapped function is renamed or removed, planting raises KeyError: update `MUTATIONS`.
"""

# ruff: noqa: SLF001 - mutations reach into private state on purpose.

import asyncio
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftq.base import filters
from raftq.base.batch.conditions import decode_conditions
from raftq.base.env.pauses import OwnPauses, Pauses
from raftq.base.ids import Index
from raftq.base.security.permissions import GrantPattern
from raftq.base.wire.read_requests import LATEST
from raftq.broker.metadata.table_rows import PartitionMove
from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.queue.administration import tick, truncation
from raftq.broker.queue.commands.move_commands import UNFENCE, Move, encode_move
from raftq.broker.queue.consuming import requeueing
from raftq.broker.queue.moving import loading, standby_steps
from raftq.broker.queue.ordering import per_key
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.fair_state import KeyBacklog
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.ordering.traits import MessageTraits
from raftq.broker.queue.producing import filtering as discarding_foreign
from raftq.broker.queue.producing.admit import QueueAdmission
from raftq.broker.queue.producing.conditions import ConditionChecker
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.access.guard import ConnectionGuard
from raftq.broker.server.controller.partition_moves import PartitionMover
from raftq.broker.server.handlers import receive as receive_handler
from raftq.broker.server.handlers import transaction
from raftq.broker.server.handlers.read import ReadHandler
from raftq.broker.server.handlers.receive_dispatch import ReceiveDispatcher
from raftq.broker.server.keys.key_search import WindowSearch
from raftq.broker.server.keys.read_key import ReadKeyOperation
from raftq.broker.server.listener import ClientConnection
from raftq.broker.server.metadata_view import MetadataView
from raftq.broker.server.response_memory import MemoryReserve, Reservation, ResponseMemory, ResponseRecipient
from raftq.broker.server.standby_partitions import SkippedOffsets
from raftq.broker.server.subscriptions import (
    change_plan,
    coordinator,
    seek_operations,
    stored_matches,
    subscription_copies,
)
from raftq.broker.server.subscriptions.subscription_upkeep import SubscriptionUpkeep
from raftq.client.consuming import foreign_messages, scheduler
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.reading.duplicate_records import ReaderDuplicates
from raftq.client.reading.partition_reader import PartitionReader
from raftq.client.reading.queue_reads import QueueReads
from raftq.client.reading.reader import Reader
from raftq.client.transactions import shared_commits
from raftq.client.transport.adaptive_timeouts import AdaptiveTimeouts, Stopwatch, Watchdog
from raftq.client.transport.router_cache import CacheSweeper
from raftq.copies.backup import repository, restore, store
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.cut import ConsistentCut
from raftq.errors import Conflict, ProtocolError, SessionExpired, TransactionAborted
from raftq.log.host import leadership
from raftq.log.host.delays import DelayMonitor
from raftq.log.host.erasure import Eraser
from raftq.log.host.group import Group
from raftq.log.host.proposals import PredictableEntry, Predictor
from raftq.log.host.quiet import QuietGroups
from raftq.log.host.repair.coordinator import RepairCoordinator
from raftq.log.host.snapshots import truncation as passing
from raftq.log.host.snapshots.log_queue_expiry import LogQueueExpiry
from raftq.log.host.snapshots.truncation import Truncator
from raftq.log.host.transport.tunnels import Tunnels
from raftq.log.machine import DuplicateOf, Meta
from raftq.log.raft import Message, Raft, changes, commit, election, follower, replication
from raftq.log.raft.membership import Membership
from raftq.log.raft.messages import Append, AppendReply, Heartbeat
from raftq.log.raft.persistence import DurabilityTracker
from raftq.log.raft.replica import Replica
from raftq.log.storage import recovery, walk
from raftq.log.storage.kept import writer as kept_writer
from raftq.log.storage.kept.kept_store import KeptStore
from raftq.log.storage.kept.lookup import KeptLookup
from raftq.log.storage.log_writer import LogWriter
from raftq.log.storage.patch_store import PatchStore
from raftq.log.storage.replay import LogContents
from raftq.sim.checks.redundancy import Redundancy
from raftq.worker.pool import ProcessPool

Function = Callable[..., Any]

FENCE_SECONDS: Final = 0.5


class Wrap(NamedTuple):
    """Replaces a function, method or property; `wrapper` receives the original, then its arguments."""

    owner: object
    name: str
    wrapper: Function


@contextmanager
def planted(*names: str) -> Iterator[None]:
    """Plant the named mutations in the whole process for a block, or for a decorated function.

    Raises: KeyError if a name is not in `MUTATIONS`.
    """
    with _installed([wrap for name in names for wrap in MUTATIONS[name]]):
        yield


@contextmanager
def _installed(wraps: list[Wrap]) -> Iterator[None]:
    with ExitStack() as undo:
        for owner, name, wrapper in wraps:
            original = vars(owner)[name]
            setattr(owner, name, _wrapped(original, wrapper))
            undo.callback(setattr, owner, name, original)
        yield


def _wrapped(original: Any, wrapper: Function) -> Any:
    if isinstance(original, property):
        return property(_wrapped(original.fget, wrapper))
    return lambda *args, **kwargs: wrapper(original, *args, **kwargs)


def _returns(value: object) -> Function:
    return lambda *_args, **_kwargs: value


def _scan_within_window(original: Function, queue: PerKeyQueue) -> bool:
    return queue.in_fifos < per_key.WINDOW and original(queue)


def _scan_only_if_idle(original: Function, queue: PerKeyQueue) -> bool:
    return not queue._deliverable_scanned() and original(queue)


def _ignore_change_of_priority(original: Function, *args: Any) -> Any:
    with _installed([Wrap(PerKeyQueue, "_scans_all", _returns(False))]):
        return original(*args)


def _send_before_sync(original: Function, replica: Replica, *args: Any, **kwargs: Any) -> None:
    held = len(replica.send_after)
    original(replica, *args, **kwargs)
    replica.send_now += replica.send_after[held:]
    del replica.send_after[held:]


def _free_only_local(original: Function, reservation: Reservation) -> None:
    if not (reservation.need.is_remote and reservation.size):
        original(reservation)


def _count_own_vote(original: Function, voter: Replica, *args: Any, **kwargs: Any) -> None:
    original(voter, *args, **kwargs)
    election._count(voter, voter.replica, granted=True)


def _count_own_entry(original: Function, leader: Replica, *args: Any, **kwargs: Any) -> Index:
    index: Index = original(leader, *args, **kwargs)
    leader.matches[leader.replica] = index
    commit.advance_commit(leader)
    return index


def _keep_outstanding_writes(original: Function, persistence: DurabilityTracker, index: Index) -> None:
    outstanding = persistence._outstanding.copy()
    original(persistence, index)
    persistence._outstanding = outstanding


def _commit_unchecked(original: Function, replica: Replica, message: Heartbeat) -> None:
    if message.commit_index > replica.commit_index:
        index = min(message.commit_index, replica.log.last_index)
        link = replica.log.chain(index)
        assert link is not None
        replica.commit_to(index, link)
    else:
        original(replica, message)


def _ignore_reply_term(original: Function, core: Raft, message: Message) -> None:
    if isinstance(message, AppendReply) and message.term < core.term:
        message = message._replace(term=core.term)
    original(core, message)


def _truncate_after(original: Function, replica: Replica, message: Append, match: Index) -> None:
    if message.entries and message.entries[-1].index == match < replica.log.last_index:
        replica.log.truncate(Index(match + 1))
        replica.persistence.void_from(Index(match + 1))
    original(replica, message, match)


def _skip_pre_vote(_original: Function, voter: Replica) -> None:
    election.campaign(voter)


def _pending_in_own_term(original: Function, leader: Replica) -> bool:
    return leader.log.membership_index >= leader.term_start and original(leader)


def _without_outgoing(original: Callable[[Replica], Membership], replica: Replica) -> Membership:
    return original(replica)._replace(outgoing=())


def _with_learners(original: Callable[[Replica], Membership], replica: Replica) -> Membership:
    members = original(replica)
    return members._replace(voters=tuple(sorted((*members.voters, *members.learners))))


def _committed_membership(_original: Function, replica: Replica) -> Membership:
    return replica.log.membership_at(replica.commit_index)


def _recover_without_sync(original: Function, *args: Any, **kwargs: Any) -> object:
    with _installed([Wrap(recovery, "_sync_and_close", lambda _, file: file.close())]):
        return original(*args, **kwargs)


def _retry_sync(original: Function, writer: LogWriter, error: OSError | None) -> None:
    if error is None or writer._closed:
        original(writer, error)
    else:
        writer._syncing = None
        writer._sync()


def _answer_duplicate_now(original: Function, *args: Any, **kwargs: Any) -> object:
    verdict = original(*args, **kwargs)
    return verdict._replace(index=Index(0)) if isinstance(verdict, DuplicateOf) else verdict


async def _unfence_late(original: Function, mover: PartitionMover, row: PartitionMove) -> None:
    def unfence() -> None:
        for queue, partition, source, _ in row.parts:
            if group := mover._router.leading(source):
                header = encode_move(Move(UNFENCE, queue, partition, row.move))
                group.propose(header, b"", lambda *_: None)

    timer = asyncio.get_running_loop().call_later(FENCE_SECONDS, unfence)
    try:
        await original(mover, row)
    finally:
        timer.cancel()


async def _finish_without_batches(original: Function, copy: PartitionCopy) -> None:
    vars(copy)["copy_batches"] = lambda: asyncio.sleep(0)
    await original(copy)


def _refill_all(original: Function, state: QueueGroupState, meta: Meta, gap: int) -> None:
    original(state, meta, gap)
    for partition in state.partitions.values():
        for subscription in partition.subscriptions.values():
            if subscription.throttle is not None:
                state.touch(partition)
                subscription.throttle.full_at = 0


def _one_more_slot(original: Function, queue: FairQueue, backlog: KeyBacklog) -> int:
    backlog.retrying += 1
    room: int = original(queue, backlog)
    backlog.retrying -= 1
    return room


def _ignore_requeued(original: Function, queue: FifoQueue, start: int, count: int) -> object:
    waiting, queue.waiting = queue.waiting, FifoQueue().waiting
    found = original(queue, start, count)
    queue.waiting = waiting
    return found


def _answer_at_once(original: Function, predictor: Predictor, candidate: PredictableEntry) -> None:
    original(predictor, candidate)
    if predictor.prediction is not None:
        index = candidate.position.index
        predictor.answer(predictor._group.raft.log.entries(index, Index(index + 1), 1)[0])


async def _denies(*_args: object) -> bool:
    return False


def _confirm_with_space(original: Function, lock: store.StoreLock) -> bool:
    lock.renew()
    return bool(original(lock))


def _needs_all(*, of_standby: bool) -> Function:
    def whole(original: Function, cut: ConsistentCut, queues: list[object]) -> Any:
        if (found := original(cut, queues)) != queues and (cut._known is not None) == of_standby:
            raise SessionExpired("a queue is not in service")
        return found

    return whole


def _open_unfinished(original: Function, view: MetadataView) -> bool:
    has_changed: bool = original(view)
    view.closed.clear()
    return has_changed


async def _asks_for_end_again(original: Function, reader: Reader[Any]) -> object:
    try:
        return await original(reader)
    except StopAsyncIteration:
        return await original(reader)


def _drops_batch(take: Function, partition: PartitionReader[Any], stored: object) -> bool:
    try:
        return bool(take(partition, stored))
    except ProtocolError:
        partition._next += 1
        raise


def _second_longest(recurring: Function, pauses: Pauses, now: int) -> int:
    usual: int = recurring(pauses, now)
    return max([usual, *sorted(each.micros for each in pauses._recent)[:-1]])


def _create_in_one_partition(
    next_step: Function, copies: list[change_plan.SubscriptionCopy], *rest: Any, is_idle: bool
) -> Any:
    held = [each for each in copies if each.state != "absent"]
    missing = [each for each in copies if each.state == "absent"]
    is_begun = any(each.token for each in held)
    return next_step(held if is_begun else held + missing[:1], *rest, is_idle=is_idle)


def _passes_if_applied_state_does(check: Function, it: ConditionChecker, *args: object) -> Any:
    return check(ConditionChecker(it._state), *args) and check(it, *args)


def _check_retry_again(
    admit: Function, it: QueueAdmission, command: object, header: bytes, body: bytes, *rest: Any
) -> Any:
    is_retry = isinstance(verdict := admit(it, command, header, body, *rest), DuplicateOf)
    if is_retry and body:
        conflict = it._conditions.check(decode_conditions(body), it._proposed_end)
        if isinstance(conflict, Conflict):
            return DuplicateOf(verdict.index, conflict)
    return verdict


def _conflict_at_once(read: Function, group: Group, done: Function) -> None:
    if done.__module__ == transaction.__name__:
        done(None, None)
    else:
        read(group, done)


def _abort_all_members(after_refusal: Function, members: object, error: Exception) -> object:
    if isinstance(error, TransactionAborted):
        raise error
    return after_refusal(members, error)


def _ignore_acks_taken(take: Function, room: shared_commits._CommitCapacity, member: object) -> object:
    room._acked.clear()
    return take(room, member)


def _keep_one_too_few(read_window: Function, search: WindowSearch, *args: object) -> Generator[object, None, int]:
    stop: int = yield from read_window(search, *args)
    for number, room in enumerate(search._free_slots):
        search._free_slots[number] = max(room - 1, 0)
    return stop


def _page_with_deleted(
    page: Function,
    operation: ReadKeyOperation,
    call: object,
    partition: Partition,
    fields: object,
    extent: Any,
    *others: object,
) -> object:
    removed = partition.bounds.removed
    if not partition.config.keep_last:
        partition.bounds.removed = RangeSet()
        extent = extent._replace(first=partition.bounds.earliest)
    try:
        return page(operation, call, partition, fields, extent, *others)
    finally:
        partition.bounds.removed = removed


async def _without_catch_up(find_end: Function, partition: PartitionReader[Any]) -> None:
    await find_end(partition)
    partition._planned = range(partition._planned.start, LATEST)


def _with_fixed_end(keep: Function, partition: PartitionReader[Any], *fetched: object) -> None:
    keep(partition, *fetched)
    partition._absent = replace(partition._absent, log_end=0)


def _without_filters(confirmed: Function, *arguments: Any) -> list[Any]:
    return [spec._replace(filter="") for spec in confirmed(*arguments)]


_WITHOUT_DISK_CHECK: Final = Wrap(Redundancy, "_demand", _returns(None))
"""For a bug that proves another checker, which would never see it because `Redundancy` does first."""

MUTATIONS: Final[dict[str, list[Wrap]]] = {
    # Votes, the candidate's own included, count before they are synced.
    "vote_unsynced": [
        Wrap(election, "_is_durable", _returns(True)),
        Wrap(election, "_request_votes", _send_before_sync),
        Wrap(election, "_reply", _send_before_sync),
        Wrap(election, "campaign", _count_own_vote),
    ],
    # Followers acknowledge entries, and the leader counts its own, before they are synced.
    "ack_before_fsync": [
        Wrap(follower, "_acknowledge", _send_before_sync),
        Wrap(commit, "append", _count_own_entry),
        Wrap(replication, "append", _count_own_entry),
    ],
    # A completed sync marks its indexes as durable even if they were discarded meanwhile.
    "completion_by_index": [Wrap(DurabilityTracker, "void_from", _keep_outstanding_writes)],
    # A heartbeat advances the commit index without a comparison of hash chains.
    "heartbeat_commit_unchecked": [Wrap(follower, "_compare_commit", _commit_unchecked)],
    # A leader counts acknowledgements from earlier terms.
    "older_replies_counted": [Wrap(Raft, "step", _ignore_reply_term)],
    # A follower discards its tail from where an append ends, even without a conflict.
    "truncates_what_agrees": [Wrap(follower, "_acknowledge", _truncate_after)],
    # Campaigns begin with a real election.
    "no_pre_vote": [Wrap(election, "_begin_pre_vote", _skip_pre_vote)],
    # A leader changes the membership before it has committed an entry of its own term.
    "change_before_noop": [
        Wrap(changes, "_is_noop_pending", _returns(False)),
        Wrap(changes, "_is_change_pending", _pending_in_own_term),
    ],
    # A leader changes the membership before the previous change is committed.
    "change_while_pending": [Wrap(changes, "_is_change_pending", _returns(False))],
    # In a joint configuration only the incoming voters count.
    "new_half_counted": [Wrap(Replica, "electorate", _without_outgoing)],
    # Learners count as voters.
    "learners_counted": [Wrap(Replica, "electorate", _with_learners)],
    # A configuration takes effect when it is committed, not when it is appended.
    "membership_when_committed": [Wrap(Replica, "electorate", _committed_membership)],
    # Recovery renames the rewritten tail into place without syncing it.
    "recovered_tail_unsynced": [Wrap(recovery.LogRecovery, "run", _recover_without_sync)],
    # A segment roll does not wait, so a sync of the new segment counts for the old one too.
    "completion_for_other_file": [Wrap(LogWriter, "_may_roll", _returns(True))],
    # A failed sync is retried, and a successful retry is trusted.
    "failed_sync_repeated": [Wrap(LogWriter, "_synced", _retry_sync)],
    # Repair accepts entries from which the log's hash chain does not continue.
    "patch_not_joined_behind": [Wrap(PatchStore, "joins_after", _returns(True))],
    # A duplicate is acknowledged while its original is still in flight.
    "duplicate_answered_early": [Wrap(QueueAdmission, "_check_producer", _answer_duplicate_now)],
    # A batch is admitted whatever its producer's sequence number is.
    "no_dedup": [Wrap(QueueAdmission, "_check_producer", _returns(None))],
    # A moving partition's old group serves it again if the metadata group is slow to decide on the move.
    "unfence_on_timeout": [Wrap(PartitionMover, "_copy", _unfence_late)],
    # A move leaves out what was published just before the partition was fenced, and the target does not notice.
    "last_batches_skipped": [
        Wrap(PartitionCopy, "finish", _finish_without_batches),
        Wrap(loading, "_check", _returns(())),
        _WITHOUT_DISK_CHECK,
    ],
    # A new leader starts with full token buckets.
    "refill_on_election": [Wrap(tick, "leader_changed", _refill_all)],
    # One of a key's messages in flight does not count against its limit.
    "slot_not_counted": [Wrap(FairQueue, "_room", _one_more_slot)],
    # A delivery is predicted from the new messages, although requeued ones come first.
    "prediction_skips_requeued": [Wrap(FifoQueue, "new_range_after", _ignore_requeued)],
    # A predicted response is sent as soon as it is prepared.
    "answered_before_commit": [Wrap(Predictor, "_predict", _answer_at_once)],
    # A client drops a node after half a second of silence, whatever it has measured.
    "fixed_silence_limit": [Wrap(AdaptiveTimeouts, "silence_allowed", _returns(0.0))],
    # The same, and a node also stays silent while an upload arrives.
    "upload_not_reported": [
        Wrap(AdaptiveTimeouts, "silence_allowed", _returns(0.0)),
        Wrap(ClientConnection, "_report", _returns(None)),
    ],
    # A client retries after five seconds, even while its request or the response is under way.
    "fixed_attempt_limit": [
        Wrap(AdaptiveTimeouts, "for_response", lambda _original, _self, _now, seconds, *_: seconds),
        Wrap(Watchdog, "_advanced", _returns(None)),
    ],
    # Prune keeps only the newest backups, whatever they lack.
    "last_copy_pruned": [Wrap(repository, "_still_needed", _returns(frozenset()))],
    # Prune fails if it cannot write its lock.
    "prune_needs_space": [Wrap(store.StoreLock, "confirm", _confirm_with_space)],
    # A backup must capture all partitions again (take a new cut) if a queue is created or deleted meanwhile.
    "churn_fails_backup": [
        Wrap(ConsistentCut, "_whole", _needs_all(of_standby=False)),
        Wrap(ClusterRequests, "has_deleted", _denies),
    ],
    # The same makes a standby repeat its current round of copying.
    "churn_stalls_standby": [
        Wrap(ConsistentCut, "_whole", _needs_all(of_standby=True)),
        Wrap(ClusterRequests, "has_deleted", _denies),
    ],
    # A queue that is restored beside its original forwards to the live dead-letter queue.
    "copy_shares_dead_letters": [Wrap(restore._RestoreRun, "_is_shared", _denies)],
    # A queue that is being restored accepts sends before its messages are imported.
    "restore_takes_sends": [Wrap(MetadataView, "refresh", _open_unfinished)],
    # A leader with a slow sync transfers its leadership, even if no follower is faster.
    "transfer_without_evidence": [
        Wrap(leadership, "_faster_followers", lambda _original, raft, *_, **__: set(raft.progress))
    ],
    # Election timeouts ignore the measured delays.
    "fixed_election_timeout": [Wrap(DelayMonitor, "update", _returns(None))],
    # A node takes its own freezes for its peers' pauses, expects them again, and withholds its vote.
    "own_pause_blames_peers": [
        Wrap(OwnPauses, "deduct", lambda _original, _self, micros, _now: micros),
        Wrap(Pauses, "recurring", _second_longest),
        Wrap(election, "_is_without_leader", lambda _, it: it.now - it.contact >= it.silence_limit(it.leader)),
    ],
    # A node that has failed twice is mistaken for one that is starved of CPU.
    "failures_pass_for_slowness": [Wrap(Pauses, "recurring", _second_longest)],
    # A client takes its own freeze for a slow response.
    "client_pause_blames_nodes": [Wrap(Stopwatch, "elapsed", lambda _original, _self, began, now: now - began)],
    # The time in which a large entry arrives counts as silence.
    "arrival_is_silence": [Wrap(Raft, "peer_delayed", _returns(None))],
    # A node goes on reporting a group as quiet (idle, without heartbeats) after its leader has stepped down.
    "quiet_after_step_down": [Wrap(QuietGroups, "_list", lambda list_, it, group, row: row and list_(it, group, row))],
    # Groups stay quiet for as long as the connection is open.
    "quiet_without_beats": [Wrap(QuietGroups, "_expire", _returns(None))],
    # Two nodes whose link is cut stay apart, although both reach a third.
    "no_tunnels": [Wrap(Tunnels, "seek", _returns(None))],
    # A busy consumer keeps what it has fetched ahead.
    "busy_worker_keeps_jobs": [Wrap(ConsumerFeed, "tick", _returns([]))],
    # A worker receives from a queue with delivery limits although it has no free slot.
    "limited_without_slot": [
        Wrap(ConsumerFeed, "fetch_for", lambda set_, it, slots, free: set_(it, slots or it.is_limited, free))
    ],
    # A worker leaves a limit per key to the cluster, which does not count an overdue handler.
    "overdue_loses_key": [Wrap(scheduler, "_key_slots", _returns(float("inf")))],
    # A job that is run alone, as it may have crashed a worker, occupies the whole worker, even if that has
    # processes.
    "suspect_takes_worker": [
        Wrap(
            scheduler.MessageScheduler,
            "__init__",
            lambda init, it, now, isolation_us=0, **_: init(it, now, isolation_us=isolation_us),
        )
    ],
    # A worker stops fetching once its buffer is full of messages that wait for their keys.
    "hot_key_fills_buffer": [Wrap(ConsumerFeed, "_is_searching", _returns(False))],
    # Jobs that are run alone may occupy every process.
    "suspects_take_all_processes": [Wrap(ProcessPool, "_free_for_isolation", _returns(1_000))],
    # A worker always prefers the same queue.
    "first_queue_first": [Wrap(scheduler.MessageScheduler, "_rank", lambda _, __, feed: (0, feed.queue))],
    # A leader reports the end of a partition without confirming that it still leads.
    "end_not_confirmed": [Wrap(ReadHandler, "_serve_confirmed", lambda _, it, *args: it._serve(*args))],
    # A reader that should stop at a log's end (one pass) goes on until it finds no new message.
    "pass_chases_end": [Wrap(Reader, "__anext__", _asks_for_end_again)],
    # Opening a reader does not fix its position.
    "latest_at_first_read": [Wrap(Reader, "open", lambda _, it: asyncio.sleep(0, it))],
    # A reader goes on after a batch that it could not decrypt.
    "error_drops_batch": [Wrap(PartitionReader, "_take", _drops_batch)],
    # A pass fetches what is appended meanwhile only as fast as its application reads, and so may never end.
    "pass_never_ends": [Wrap(PartitionReader, "find_end", _without_catch_up)],
    # A pass stops at its first end, although it has met removed offsets.
    "pass_misses_key": [Wrap(PartitionReader, "_keep", _with_fixed_end)],
    # A cursor is committed to whichever queue has the name.
    "cursor_by_name": [Wrap(QueueReads, "_pinned", lambda _, it, request: it._call(request))],
    # A waiting reader does not notice that it is closed.
    "close_leaves_waiting": [Wrap(Reader, "close", lambda *_: asyncio.sleep(0))],
    # A reader takes duplicates for new messages.
    "duplicates_unmarked": [Wrap(ReaderDuplicates, "among", _returns(()))],
    # A new subscription is created in only one partition.
    "subscribed_in_part": [Wrap(change_plan, "next_step", _create_in_one_partition)],
    # Only a delivery counts as use of a subscription.
    "polls_are_no_use": [
        Wrap(SubscriptionUpkeep, "_note_poll", _returns(False)),
        Wrap(SubscriptionUpkeep, "_is_used", _returns(False)),
    ],
    # Expected versions ignore the writes that are proposed but not yet applied.
    "lost_update": [Wrap(ConditionChecker, "check", _passes_if_applied_state_does)],
    # The retry of a stored append has its conditions checked again.
    "false_conflict": [Wrap(QueueAdmission, "_admit_commit", _check_retry_again)],
    # A leader reports a conflict without confirming that it still leads.
    "conflict_not_confirmed": [Wrap(Group, "read", _conflict_at_once)],
    # A leader serves a key without confirming that it still leads.
    "key_read_not_confirmed": [Wrap(Group, "read_with_early_acks", lambda _, __, done: done(None, None))],
    # One stale ack aborts all transactions that share its commit.
    "member_fails_with_group": [Wrap(shared_commits, "_after_refusal", _abort_all_members)],
    # Two transactions that acknowledge the same message share a commit, and both succeed.
    "member_commits_with_group": [Wrap(shared_commits._CommitCapacity, "take", _ignore_acks_taken)],
    # `keep_last=N` keeps only N - 1 messages of a key.
    "removes_live_message": [Wrap(WindowSearch, "_read_window", _keep_one_too_few)],
    # `read_key` returns deleted messages for as long as the index and the files have them.
    "deleted_key_returns": [Wrap(ReadKeyOperation, "_page", _page_with_deleted)],
    # `retain_bytes` counts what the leader stores, with removed messages and the growth by splitting.
    "size_limit_counts_removed": [Wrap(LogQueueExpiry, "_measures", _returns(False))],
    # A round of erasure ends once the old log files are deleted.
    "erasure_skips_kept_files": [Wrap(Eraser, "_rewrite_kept_files", _returns(()))],
    # A promotion skips the batches after its checkpoint without a jump, and readers and `read_key` get them.
    "skipped_batches_visible": [
        Wrap(standby_steps, "_promote", lambda promote, *arguments, **_: promote(*arguments, floor=0)),
        Wrap(SkippedOffsets, "of", lambda *_: RangeSet()),
    ],
    # The log is never truncated beyond a message that is still needed.
    "release_stops_at_oldest": [Wrap(passing, "choose_passing_point", _returns(0))],
    # A follower that installs a snapshot gives up all its entries, and fetches them again.
    "snapshot_discards_log": [Wrap(LogContents, "may_keep_before", _returns(False))],
    # A snapshot keeps only the entries that the replica knows to be committed.
    "unconfirmed_entries_dropped": [Wrap(LogContents, "unconfirmed", lambda *_: {})],
    # The log is truncated past needed messages while two replicas are down or fetching.
    "passing_without_majority": [
        Wrap(Truncator, "_intact_through", lambda _, truncator: truncator._group.raft.last_index)
    ],
    # A segment is deleted before the kept file, to which its live messages are copied, is synced.
    "kept_file_unsynced": [Wrap(kept_writer, "wait_for", _returns(())), _WITHOUT_DISK_CHECK],
    # Recovery ignores the record of how far the log was synced.
    "durable_end_ignored": [Wrap(walk, "read_durable_end", _returns(0))],
    # Missing kept files do not count as damage in elections.
    "incomplete_leads": [Wrap(RepairCoordinator, "report_damage", lambda mark, it: it.fetcher.is_open and mark(it))],
    # The messages of a lost kept file are mistaken for settled ones.
    "loss_reads_as_gap": [Wrap(KeptStore, "lose", _returns(None)), Wrap(KeptLookup, "first_needed", _returns(None))],
    # Keys and timestamps are kept for every message behind an old one.
    "columns_not_folded": [Wrap(MessageTraits, "fold", _returns(None))],
    # A client keeps the producers and metadata of deleted queues.
    "client_keeps_queues": [Wrap(CacheSweeper, "add", _returns(None))],
    # A connection keeps its permissions for deleted queues.
    "node_keeps_queues": [Wrap(ConnectionGuard, "_forget_deleted", _returns(None))],
    # Messages are delivered whether or not there is memory for the response.
    "delivery_without_reservation": [Wrap(ReceiveDispatcher, "_reserve", _returns(True))],
    # The memory for a forwarded request's response is never freed.
    "reservation_leaked": [Wrap(Reservation, "free", _free_only_local)],
    # A client that has stopped reading keeps its connection and its memory.
    "stalled_client_kept": [Wrap(ResponseMemory, "_disconnect_stalled", _returns(None))],
    # Every client with unsent responses is mistaken for a stalled one.
    "slow_client_dropped": [Wrap(ResponseRecipient, "has_stalled", lambda _, it: it.is_client)],
    # Small responses wait behind bulk ones.
    "small_response_waits": [Wrap(MemoryReserve, "allocate", _returns(None))],
    # A request counts only once it is complete.
    "upload_not_counted": [Wrap(ClientConnection, "_count_upload", _returns(None))],
    # A filter takes "order..paid" for "order.paid".
    "empty_words_skipped": [Wrap(filters, "_words", lambda split, text: [word for word in split(text) if word])],
    # A leader that reads stored batches for a filter overlooks one match in each step.
    "stored_match_missed": [
        Wrap(stored_matches.FoundMatches, "add", lambda add, found, offsets, others: add(found, offsets[1:], others))
    ],
    # A seek takes the matches from the scan that has counted them, but not the first.
    "seek_misses_a_match": [
        Wrap(stored_matches.FoundMatches, "part", lambda part, found, start, stop: part(found, start + 1, stop))
    ],
    # A new partition gets the queue's subscriptions without their filters.
    "growth_drops_filter": [Wrap(subscription_copies, "confirmed", _without_filters)],
    # A receive creates a subscription again that has had a filter.
    "receive_recreates_unfiltered": [
        Wrap(receive_handler, "_asks_to_create", _returns(True)),
        Wrap(coordinator._SubscriptionChange, "_check_filter", _returns(None)),
    ],
    # A receiver does not notice that a redriven dead letter is for another subscription.
    "letter_returns_to_all": [
        Wrap(foreign_messages, "may_have_markers", _returns(False)),
        Wrap(discarding_foreign, "may_have_foreign", _returns(False)),
    ],
    # A grant on one subscription covers all of its queue.
    "grant_covers_others": [
        Wrap(GrantPattern, "includes", lambda test, it, queue, _: test(it, queue, it.subscriptions))
    ],
    # Order by key looks no further than a window of waiting messages.
    "window_stalls_keys": [
        Wrap(PerKeyQueue, "is_window_full", lambda _, it: it.in_fifos >= per_key.WINDOW),
        Wrap(PerKeyQueue, "needs_scan", _scan_within_window),
    ],
    # Order by key looks at new messages only when no earlier one is deliverable.
    "urgent_not_scanned": [
        Wrap(PerKeyQueue, "_look_ahead", _scan_only_if_idle),
        Wrap(PerKeyQueue, "needs_scan", _scan_only_if_idle),
    ],
    # The ordinary messages that directly follow an urgent one of their key are delivered with it.
    "priority_covers_run": [Wrap(PerKeyQueue, "_deliverable_part", _ignore_change_of_priority)],
    # An ack from before a seek settles a message that was to come again.
    "old_ack_settles": [Wrap(requeueing, "coming_again", _returns([]))],
    # A seek moves only the first partition.
    "seek_misses_partitions": [
        Wrap(seek_operations, "encode_seek", lambda encode, it: encode(it._replace(partition=0)))
    ],
    # Log truncation also drops messages that are still needed.
    "truncation_unchecked": [Wrap(truncation, "_refused", _returns(None))],
}
