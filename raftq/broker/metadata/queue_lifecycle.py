"""Applies the metadata commands that create, update, grow and delete queues, and places their partitions.

Each change raises the queue's version, and is complete once the leaders of all its partitions have reported
that version. The package docstring shows the states.

A queue with `expires_after` is deleted once it is unused. Its uses and its deletion go through one log, so a use
either comes first and prevents the deletion, or learns of it. The metadata leader decides when its time has run out.

A queue's row also ties it to other queues, in two ways:

- It may forward its dead letters to a dead-letter queue, with some user's permissions. The former sources of an
  encrypted dead-letter queue are remembered, because it may still store messages that were encrypted with their keys.
- A transaction commits in one Raft group, so a partition move must not separate its partitions. Queues that
  shared a transaction, directly or through others, have the same `family` id in their rows. A row is deleted
  with its queue. `reach` says how widely the family's transactions have ranged over partition numbers: it is
  the highest that any of them had.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, Literal

from msgspec.structs import replace

from raftq.base import levels
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, KIB, MAX_PARTITIONS, MAX_QUEUE_NAME
from raftq.base.placement import Ring
from raftq.base.security.permissions import SYSTEM_QUEUES, User
from raftq.broker.metadata import accounts, partition_moves, plain_cbor
from raftq.broker.metadata.commands import (
    MAX_ID,
    AvoidList,
    CreateQueue,
    CreateSystemQueue,
    DeleteQueue,
    ExpireQueue,
    GrowQueue,
    PartitionDropped,
    PartitionReady,
    PartitionRefused,
    PartitionsAdded,
    RecordTransaction,
    RenewQueues,
    UpdateQueue,
)
from raftq.broker.metadata.groups import dedicated
from raftq.broker.metadata.replies import QueueReply
from raftq.broker.metadata.table_rows import DeadLetterSource, DeleteRefusal, Forwarder, Queue, TransactionUse
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, InvalidArgument, InvalidQueueName, QueueExists, QueueInStandby, QueueNotFound

FORMER_SOURCES_MAX: Final = 100
"""For each target queue and user, so that one user's sources never displace another's."""

ONE_NUMBER: Final = 1
"""The transaction used only partitions with one and the same number."""
SAME_NUMBERS: Final = 2
"""The transaction acknowledged messages of several partitions, and sent only to those partition numbers."""
ANY_NUMBERS: Final = 3
"""The transaction combined partitions of any numbers."""

MAX_QUEUES: Final = 100_000
MAX_ALL_PARTITIONS: Final = 1_000_000
"""Across all queues. Both bound each node's memory and the time to take a snapshot."""
FORMER_MAX_QUEUES: Final = 10_000
FORMER_MAX_ALL_PARTITIONS: Final = 100_000
"""The limits below `levels.MANY_QUEUES`."""
MAX_CONFIG_BYTES: Final = 64 * KIB
"""Encoded size. Fits all options, and 64 labels with names and values of 256 ASCII characters."""
MAX_ALL_CONFIG_BYTES: Final = FORMER_MAX_QUEUES * MAX_CONFIG_BYTES
"""Across all queues, so that a snapshot fits its file with any number of them."""
MAX_DEDICATED_PARTITIONS: Final = 64
"""Per queue. Even an idle group costs each of its nodes a heartbeat a second and a directory."""
RETRY_AFTER_SECONDS: Final = 1
_FULL_RETRY_SECONDS: Final = 3_600
"""Longer than a client's timeout, so that a call at a limit fails at once."""

_NAME: Final = re.compile(rf"(?!\.|__)[A-Za-z0-9._-]{{1,{MAX_QUEUE_NAME}}}")
_DLQ: Final = "dead_letter_queue"
_STATE_AFTER_UPDATE: Final = {"creating": "creating", "active": "updating", "updating": "updating"}
"""The state after an update, by the state before it. Other states refuse updates."""


def dead_letter_target_of(queue: Queue) -> str:
    """Return the name of the queue's dead-letter queue, or "" if it has none."""
    return queue.config.get("dead_letter_queue") or ""


def missing_on_source(user: User, source: str, forwarder: Forwarder) -> str | None:
    """The permission that `user` lacks to take messages out of `source`, if any."""
    if user.may("receive", source) or user.may(forwarder.permission, source):
        return None
    return forwarder.permission


def end_forwarding(tables: Tables, source: Queue) -> None:
    """Record that `source` stops forwarding. Its target may still store messages encrypted with its key."""
    tables.restart_expiry(dead_letter_target_of(source))  # It may just have been given dead letters.
    target = tables.queue_named(dead_letter_target_of(source))
    if not levels.FORWARDING_USERS.at(tables.level) or target is None or not target.config.get("encrypted"):
        return
    added = DeadLetterSource(source.name, source.forwarder)
    former = [each for each in target.former_sources if each != added]
    same_user = [each for each in former if _user_of(each) == _user_of(added)]
    if len(same_user) >= FORMER_SOURCES_MAX:
        former.remove(same_user[0])
    tables.put_queue(replace(target, former_sources=(*former, added)))


def _user_of(source: DeadLetterSource) -> int:
    return source.forwarder.user if source.forwarder else 0


def dead_letter_sources_of(
    target: Queue, forwarding_to: Callable[[str], Iterable[Queue]], is_allowed: Callable[[DeadLetterSource], bool]
) -> set[str]:
    """The queues whose dead letters reach or have reached `target`, directly or through others."""
    found: set[str] = set()
    pending = [target]
    while pending:  # The state machine refuses cycles.
        queue = pending.pop()
        found.update(each.name for each in queue.former_sources if is_allowed(each))
        for each in forwarding_to(queue.name):
            if is_allowed(DeadLetterSource(each.name, each.forwarder)):
                found.add(each.name)
                pending.append(each)
    return found


def is_transaction_recorded(rows: Mapping[QueueId, TransactionUse], queues: Collection[QueueId], reach: int) -> bool:
    """Whether recording such a transaction would change nothing."""
    first, *others = (rows.get(queue) for queue in queues)
    if first is None or first.reach < reach:
        return False
    return all(row is not None and row.family == first.family for row in others)


def record_transaction(tables: Tables, command: RecordTransaction) -> None:
    """Merge the queues of a transaction, and their families, into one family."""
    rows = tables.transaction_use
    queues = [queue for queue in command.queues if queue in tables.queues]
    if not queues or is_transaction_recorded(rows, queues, command.reach):
        return
    families = [rows[queue].family for queue in queues if queue in rows]
    related = [row for row in rows.values() if row.family in families]
    family, reach = min(queues + families), max([command.reach, *(row.reach for row in related)])
    for queue in (*queues, *(row.queue for row in related)):
        rows[queue] = TransactionUse(queue, family, reach)
    tables.version += 1


def create(tables: Tables, command: CreateQueue, *, is_standby: bool = False) -> QueueReply:
    """Create a queue and place its partitions, unless it exists with the same configuration.

    Raises: InvalidQueueName, InvalidArgument, QueueExists, Busy.
    """
    is_system = isinstance(command, CreateSystemQueue) and command.name in SYSTEM_QUEUES
    if not (is_system or _NAME.fullmatch(command.name)):
        raise InvalidQueueName
    known = tables.queue_named(command.name)
    if known is not None:
        partition_moves.check_not_exported(tables, known.queue)  # It may have moved to another cluster.
        _check_not_deleting(known)
        present, wanted = _declared(known.config), _declared(command.config)
        if _same(present, wanted):
            _check_still_colocated(tables, known)
            return _reply(tables, known)
        raise QueueExists(
            f"queue {command.name!r} exists with another configuration: it differs in "
            f"{', '.join(_differing(present, wanted))}; update_queue changes what can be changed"
        )
    partitions = _checked_partitions(command.config)
    _check_dead_letter_queue(tables, command.name, command.config)
    limit = _limit(tables, MAX_QUEUES, FORMER_MAX_QUEUES)
    if len(tables.queues) >= limit or tables.next_queue > MAX_ID:
        raise _full("queues", limit, MAX_QUEUES)
    # `accounts` enforces the creator's own limits.
    accounts.check_queue_quota(tables, command.creator, free=limit - len(tables.queues))
    _check_capacity(tables, command.creator, command.config, partitions)
    _check_config_bytes(tables, command.creator, len(plain_cbor.encode(command.config)))
    queue = Queue(
        queue=tables.next_queue,
        name=command.name,
        config=command.config,
        version=1,
        state="creating",
        groups=_placed(tables, command, partitions),
        reported=(0,) * partitions,  # The last version that each partition has reported.
        # The user on whose behalf dead letters are forwarded.
        forwarder=_forwarder(command, "manage"),
        creator=command.creator,
    )
    base = tables.queue_named(command.config.get("colocate_with") or "")
    if base is not None and base.placement:  # `placement` counts the moves of its partitions.
        # Nothing reads the original groups, but they are replicated state.
        queue = replace(queue, placement=1, first_groups=base.homes)
    tables.next_queue = QueueId(tables.next_queue + 1)
    partition_moves.name_reused(tables, queue.name)
    tables.put_queue(queue)
    if not is_standby:
        accounts.settle_orphaned_grants(tables, queue)
    tables.restart_expiry(dead_letter_target_of(queue))
    # A restored queue keeps the record of its use in transactions, so that moves do not split those.
    if (ties := command.ties) is not None and ties.reach:
        record_transaction(tables, RecordTransaction((queue.queue, QueueId(ties.used_with)), ties.reach))
    return _reply(tables, queue)


def update(tables: Tables, command: UpdateQueue | GrowQueue) -> QueueReply:
    """Apply a user's update of a queue, which must be neither exported nor a standby.

    Raises: QueueNotFound, InvalidArgument, Busy.
    """
    queue = _named(tables, command.name)
    partition_moves.check_not_exported(tables, queue.queue)
    tables.check_not_standby(queue)
    return change(tables, queue, command)


def change(tables: Tables, queue: Queue, command: UpdateQueue | GrowQueue) -> QueueReply:
    """Validate and store a queue's new configuration, and place any new partitions.

    Raises: InvalidArgument, Busy.
    """
    is_same = _same(queue.config, command.config)
    forwarder = _forwarder(command, "receive")
    if is_same and forwarder is not None:
        # Also while it is being deleted, which waits for its dead letters to be forwarded.
        if forwarder != queue.forwarder:
            tables.put_queue(replace(queue, forwarder=forwarder))
        return _reply(tables, queue)
    _check_not_deleting(queue)
    if is_same:
        return _reply(tables, queue)
    if queue.version != command.expected_version:
        raise Busy(
            f"queue {queue.name!r} was changed meanwhile; read it again and retry", retry_after=RETRY_AFTER_SECONDS
        )
    partitions = _checked_partitions(command.config)
    _check_not_growing(queue)
    more = partitions - len(queue.groups)
    if more < 0 or bool(more) != isinstance(command, GrowQueue):
        raise InvalidArgument(
            f"queue {queue.name!r} has {len(queue.groups)} partitions; "
            f"their number cannot be changed to {partitions} by this command"
        )
    if queue.has_grown and command.config.get("dedup_window_us"):
        raise InvalidArgument(
            f"queue {queue.name!r} cannot deduplicate: it has grown, and producers that use its "
            "former partition count would send the same id to a different partition; create another queue"
        )
    if _placement(command.config) != _placement(queue.config):
        raise InvalidArgument(
            f"queue {queue.name!r} cannot be moved: colocate_with and dedicated can only be set when a queue is created"
        )
    added_bytes = len(plain_cbor.encode(command.config)) - len(plain_cbor.encode(queue.config))
    if added_bytes > 0:
        _check_config_bytes(tables, queue.creator, added_bytes)
    is_redirected = command.config.get(_DLQ) != queue.config.get(_DLQ)
    if is_redirected:
        _check_dead_letter_queue(tables, queue.name, command.config)
    if isinstance(command, GrowQueue):
        partition_moves.check_not_copying(tables, queue, only_external=True)
        ignored = frozenset(command.ignored if isinstance(command.ignored, tuple) else ())
        _check_can_grow(tables, queue, more, ignored)
        adding = _more_groups(tables, queue, more, _avoid(command), same_groups=command.same_groups)
        queue = replace(queue, adding=adding, has_grown=True)
    if is_redirected:
        end_forwarding(tables, queue)
        tables.restart_expiry(command.config.get(_DLQ) or "")
    if is_redirected or forwarder is not None:
        queue = replace(queue, forwarder=forwarder)
    state = _STATE_AFTER_UPDATE[queue.state]
    queue = replace(queue, config=command.config, version=queue.version + 1, state=state, used_at=0)
    tables.put_queue(queue)
    return _reply(tables, queue)


def _forwarder(
    command: CreateQueue | UpdateQueue | GrowQueue, permission: Literal["manage", "receive"]
) -> Forwarder | None:
    user = command.forwarding_user
    return Forwarder(user, permission) if isinstance(user, int) else None


def added(tables: Tables, command: PartitionsAdded) -> QueueReply:
    """Make the new partitions visible."""
    queue = tables.queues.get(command.queue)
    if queue is None:
        return _deleted_reply(tables, command.queue)
    # `adding` has the groups of the partitions that clients do not see yet.
    if queue.adding and queue.version == command.version:
        queue = _with_new_partitions(queue)
        tables.put_queue(queue)
    return _reply(tables, queue)


def _with_new_partitions(queue: Queue) -> Queue:
    reported = queue.reported + (0,) * len(queue.adding)
    return replace(queue, groups=queue.groups + queue.adding, adding=(), reported=reported)


def _check_not_growing(queue: Queue) -> None:
    if queue.adding:
        raise Busy(f"partitions are being added to queue {queue.name!r}; retry", retry_after=RETRY_AFTER_SECONDS)


def _check_can_grow(tables: Tables, queue: Queue, more: int, ignored: frozenset[QueueId]) -> None:
    """Check that no colocated queue and no limit prevents more partitions. Raises: InvalidArgument, Busy."""
    for other in tables.tied_by_name(queue):
        if other.groups != queue.groups or other is queue or other.queue in ignored:
            continue
        base, other_base = _placement(queue.config)[0], _placement(other.config)[0]
        if queue.name == other_base or (base and base in (other.name, other_base)):
            # The server replaces <queue ID> with the name if the caller may see that queue.
            raise InvalidArgument(
                f"partitions cannot be raised: queue {queue.name!r} is colocated with "
                f"<queue {other.queue}> (colocate_with), and transactions need matching partitions"
            )
    _check_capacity(tables, queue.creator, queue.config, more)


def _check_capacity(tables: Tables, creator: str, config: dict[str, Any], more: int) -> None:
    """Check the cluster's and the creator's limits on partitions. Raises: Busy, Throttled."""
    limit = _limit(tables, MAX_ALL_PARTITIONS, FORMER_MAX_ALL_PARTITIONS)
    free = limit - sum(tables.load.values())
    if more > free:
        raise _full("partitions", limit, MAX_ALL_PARTITIONS)
    accounts.check_partition_quota(tables, creator, more, free=free, is_dedicated=bool(_placement(config)[1]))


def _check_config_bytes(tables: Tables, creator: str, more: int) -> None:
    """Check the cluster's and the creator's limits on the size of configurations. Raises: Busy, Throttled."""
    if levels.MANY_QUEUES.at(tables.level):
        free = MAX_ALL_CONFIG_BYTES - tables.config_bytes
        if more > free:
            raise _full("bytes of queue options", MAX_ALL_CONFIG_BYTES, MAX_ALL_CONFIG_BYTES)
        accounts.check_config_bytes(tables, creator, more, free=free)


def _limit(tables: Tables, highest: int, former: int) -> int:
    return highest if levels.MANY_QUEUES.at(tables.level) else min(highest, former)


def _full(what: str, limit: int, highest: int) -> Busy:
    text = f"a cluster has at most {limit} {what}; delete queues"
    if limit < highest:
        text += f", or upgrade every node: feature level {levels.MANY_QUEUES.level} allows {highest}"
    return Busy(text, retry_after=_FULL_RETRY_SECONDS, reason="cluster_limit")


def _more_groups(
    tables: Tables, queue: Queue, more: int, avoid: AvoidList, *, same_groups: bool
) -> tuple[GroupId, ...]:
    """Groups for new partitions: first those with the fewest of this queue, then of all queues."""
    if _placement(queue.config)[1]:
        if same_groups:
            raise InvalidArgument(
                "partitions cannot be raised: 0.1.0 clients are connected and would not notice new "
                f"dedicated groups of queue {queue.name!r}; upgrade or stop them first"
            )
        return dedicated(tables, more, avoid)
    ring, own, load = tables.ring(), Counter(queue.groups), Counter(tables.load)
    candidates = _usable(own if same_groups or ring is None else ring.groups, avoid)
    groups = []
    for _ in range(more):
        group = min(candidates, key=lambda each: (own[each], load[each]))
        own[group] += 1
        load[group] += 1
        groups.append(group)
    return tuple(groups)


def _avoid(command: CreateQueue | GrowQueue) -> AvoidList:
    return command.avoid if isinstance(command.avoid, AvoidList) else AvoidList()


def _usable(groups: Iterable[GroupId], avoid: AvoidList) -> list[GroupId]:
    """Return the groups that have a quorum, sorted. Raises: Busy if none has."""
    usable = sorted(group for group in groups if group not in avoid.groups)
    if not usable:
        raise Busy(
            "no group that could host the new partitions has a quorum; see `raftq cluster status`",
            retry_after=RETRY_AFTER_SECONDS,
        )
    return usable


def delete(tables: Tables, command: DeleteQueue) -> QueueReply:
    """Start deleting a queue: at once with `force`, otherwise by first sealing it against publishes.

    Raises: QueueNotFound, InvalidArgument.
    """
    queue = _named(tables, command.name)
    if command.queue not in (None, queue.queue):
        return _deleted_reply(tables, command.queue)
    # A standby, the passive copy of another cluster's queue, has a `move` once it is promoted.
    if (standby := tables.standbys.get(queue.queue)) and not standby.move:
        if not command.force:
            raise QueueInStandby(
                f"queue {queue.name!r} is a standby copy; delete it with force, or keep its "
                "messages with `raftq queue promote`"
            )
        return discard(tables, queue)
    other = queue.config.get(_DLQ)
    if command.force and queue.state != "deleting" and other and tables.queue_named(other) is None:
        raise InvalidArgument(
            f"the remaining messages of {queue.name!r} would go to {other!r}, which does not exist; create "
            f"it again, or update {queue.name!r} with dead_letter_queue=None to discard them"
        )
    partition_moves.before_delete(tables, queue, command)
    changed = queue
    if queue.state == "deleting":
        # Keep the version, so that dropped partitions need not be reported again.
        changed = replace(queue, force=queue.force or command.force)
    elif command.force:
        changed = _next(_with_new_partitions(queue), "deleting", force=True)
    elif queue.state != "sealing":
        _check_not_growing(queue)
        changed = _next(queue, "sealing")
    if changed != queue:
        tables.put_queue(changed)
    return _reply(tables, changed)


def discard(tables: Tables, queue: Queue) -> QueueReply:
    """Delete a standby queue, whose messages go to no dead-letter queue."""
    if queue.state != "deleting":
        queue = _next(_with_new_partitions(queue), "deleting", force=True)
        tables.put_queue(queue)
    return _reply(tables, queue)


def ready(tables: Tables, command: PartitionReady) -> QueueReply:
    """Record that a partition is configured, or sealed and empty. Raises: QueueNotFound, InvalidArgument."""
    queue = _reported(tables, command)
    if queue is None:
        return _deleted_reply(tables, command.queue)
    if command.version > queue.version:
        raise InvalidArgument(f"queue {queue.name!r} has no version {command.version} yet")
    if command.version < queue.version or queue.state == "deleting":
        return _reply(tables, queue)  # A late report of an obsolete request.
    return _record_report(tables, queue, command.partition)


def refused(tables: Tables, command: PartitionRefused) -> QueueReply:
    """Record that a partition is not empty, which cancels the delete unless dropping has begun.

    Raises: QueueNotFound, InvalidArgument.
    """
    queue = _reported(tables, command)
    if queue is None:
        return _deleted_reply(tables, command.queue)
    if command.version != queue.version or queue.force:
        return _reply(tables, queue)
    refusal = DeleteRefusal(command.version, command.partition, command.reason)
    if queue.state == "sealing":
        # Nothing was dropped yet. The next version reopens the sealed partitions.
        tables.put_queue(_next(queue, "updating", refusal=refusal))
    elif queue.state == "deleting" and queue.refusal is None:
        # Other partitions may be dropped already, so record the refusal and keep retrying.
        tables.put_queue(replace(queue, refusal=refusal))
    return _reply(tables, tables.queues[queue.queue])


def dropped(tables: Tables, command: PartitionDropped) -> QueueReply:
    """Record that a partition was dropped. The last such report removes the queue.

    Raises: QueueNotFound, InvalidArgument.
    """
    queue = _reported(tables, command)
    if queue is None:
        return _deleted_reply(tables, command.queue)
    if queue.state != "deleting":
        raise InvalidArgument(f"queue {queue.name!r} is not being deleted")
    return _record_report(tables, queue, command.partition)


def _record_report(tables: Tables, queue: Queue, partition: PartitionNumber) -> QueueReply:
    """Record that a partition reached the current version, and advance the state once all have."""
    if queue.reported[partition] == queue.version:
        return _reply(tables, queue)
    reported = list(queue.reported)
    reported[partition] = queue.version
    queue = replace(queue, reported=tuple(reported))
    if not queue.adding and all(version == queue.version for version in queue.reported):
        if queue.state == "deleting":
            end_forwarding(tables, queue)
            accounts.end_filtered_grants(tables, queue)
            tables.remove_queue(queue)
            return _deleted_reply(tables, queue.queue)
        if queue.state == "sealing":
            queue = _next(queue, "deleting")
        else:
            queue = replace(queue, state="active")
    tables.put_queue(queue)
    return _reply(tables, queue)


def _next(queue: Queue, state: str, *, force: bool = False, refusal: DeleteRefusal | None = None) -> Queue:
    return replace(queue, version=queue.version + 1, state=state, force=force, refusal=refusal)


def _named(tables: Tables, name: str) -> Queue:
    queue = tables.queue_named(name)
    if queue is None:
        raise QueueNotFound(f"no queue {name[:MAX_QUEUE_NAME]!r} exists")
    return queue


def _reported(tables: Tables, command: PartitionReady | PartitionRefused | PartitionDropped) -> Queue | None:
    """The queue that a report refers to; None if it has been deleted."""
    queue = tables.queues.get(command.queue)
    if queue is None:
        if command.queue >= tables.next_queue:
            raise QueueNotFound(f"queue {command.queue} was never created")
        return None
    if command.partition >= len(queue.groups):
        raise InvalidArgument(f"queue {queue.name!r} has no partition {command.partition}")
    return queue


def _check_not_deleting(queue: Queue, *, may_be_hidden: bool = False) -> None:
    if queue.state in {"sealing", "deleting"}:
        shown = queue.queue if may_be_hidden else queue.name
        raise Busy(f"queue {shown!r} is being deleted; retry when it is gone", retry_after=RETRY_AFTER_SECONDS)


def _declared(config: dict[str, Any]) -> dict[str, Any]:
    """Return the configuration without `paused`, for comparing a repeated create with the existing queue.

    An application that declares its queue must keep working while an operator pauses it.
    """
    return {name: value for name, value in config.items() if name != "paused"}


def _same(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether two configurations are equal. Their encodings are compared, because in Python True equals 1."""
    return plain_cbor.encode(one) == plain_cbor.encode(other)


def _differing(one: dict[str, Any], other: dict[str, Any]) -> list[str]:
    """The options that differ, by their public names, which lack the `_us` suffix."""
    first, second = (
        {name: plain_cbor.encode({name: value}) for name, value in config.items()} for config in (one, other)
    )
    return [name.removesuffix("_us") for name in sorted(first | second) if first.get(name) != second.get(name)]


def _checked_partitions(config: dict[str, Any]) -> int:
    """Check a configuration's size and placement options, and return its partition count."""
    if len(plain_cbor.encode(config)) > MAX_CONFIG_BYTES:
        raise InvalidArgument(f"a configuration has at most {MAX_CONFIG_BYTES} bytes")
    partitions = config.get("partitions", 1)
    if type(partitions) is not int or not 1 <= partitions <= MAX_PARTITIONS:
        raise InvalidArgument(f"partitions must be 1 to {MAX_PARTITIONS}")
    _, is_dedicated = _placement(config)
    if type(is_dedicated) is not bool:
        raise InvalidArgument("dedicated must be true or false")
    if is_dedicated and partitions > MAX_DEDICATED_PARTITIONS:
        raise InvalidArgument(
            f"a dedicated queue has at most {MAX_DEDICATED_PARTITIONS} partitions, because each is a Raft "
            "group of its own"
        )
    return partitions


def _placement(config: dict[str, Any]) -> tuple[object, object]:
    """The options `colocate_with` ("" if unset) and `dedicated`."""
    return config.get("colocate_with") or "", config.get("dedicated", False)


def _colocated_groups(tables: Tables, name: object, partitions: int, avoid: AvoidList) -> tuple[GroupId, ...]:
    """The groups of the queue `name`, for a new queue that is colocated with it."""
    other = tables.queue_named(name) if isinstance(name, str) else None
    if other is None:
        raise InvalidArgument(f"colocate_with={name!r:.100}: there is no such queue; create it first")
    _check_not_deleting(other)
    _check_not_growing(other)
    partition_moves.check_not_copying(tables, other, only_external=False)
    if len(other.groups) != partitions:
        raise InvalidArgument(
            f"queue {other.name!r} has {len(other.groups)} partitions, so a queue colocated with it "
            f"(colocate_with) needs as many, not {partitions}"
        )
    if dead := [group for group in other.groups if group in avoid.groups]:
        raise InvalidArgument(
            f"colocate_with={other.name!r}: that queue has a partition in group {dead[0]}, which has "
            "no quorum; restore the group first (see `raftq cluster status`)"
        )
    return other.groups


def _check_still_colocated(tables: Tables, queue: Queue) -> None:
    """Raise QueueExists if the `colocate_with` queue was recreated in other groups."""
    other = tables.queue_named(queue.config.get("colocate_with") or "")
    if other is None or (other.has_grown and other.queue < queue.queue):
        return  # It is still the same queue, if any.
    if other.groups != queue.groups:
        raise QueueExists(
            f"queue {queue.name!r} exists, but is no longer colocated with {other.name!r}, which was "
            f"recreated in other groups; delete {queue.name!r} and create it again, or use no transactions across both",
            reason="not_colocated",
        )


def _check_dead_letter_queue(tables: Tables, name: str, config: dict[str, Any]) -> None:
    """Check that the dead-letter queue exists, accepts all messages and closes no cycle.

    Raises: InvalidArgument, Busy.
    """
    wanted = config.get(_DLQ)
    if not wanted:
        return
    chain = [wanted if type(wanted) is str else ""]
    # Existing queues form no cycle, so this loop ends.
    while (queue := tables.queue_named(chain[-1])) is not None:
        _check_not_deleting(queue, may_be_hidden=len(chain) > 1)
        chain.append(queue.config.get(_DLQ) or "")
    if name in chain:
        raise InvalidArgument(f"{_DLQ}={wanted!r}: dead letters of {name!r} would come back to it")
    if len(chain) == 1:
        raise InvalidArgument(f"{_DLQ}={wanted!r}: there is no such queue; create it first")
    other = _named(tables, wanted).config
    if other.get("ordering") == "timestamp":
        raise InvalidArgument(
            f"{_DLQ}={wanted!r}: it is ordered by timestamp, and dead letters keep their timestamps, "
            "so they would be late"
        )
    if bool(other.get("encrypted")) != bool(config.get("encrypted")):
        raise InvalidArgument(
            f"{_DLQ}={wanted!r}: a queue and its dead-letter queue must both be encrypted, or neither"
        )
    limit = _largest_message(other)
    if limit < _largest_message(config):
        raise InvalidArgument(
            f"{_DLQ}={wanted!r}: it accepts messages up to {limit} bytes, but {name!r} accepts larger ones, which "
            "would block forwarding; raise its max_message_bytes first"
        )


def _largest_message(config: dict[str, Any]) -> int:
    size = config.get("max_message_bytes")
    return size if type(size) is int else DEFAULT_MESSAGE_BYTES


def _placed(tables: Tables, command: CreateQueue, partitions: int) -> tuple[GroupId, ...]:
    """Choose the group of each partition of a new queue."""
    queue, even, avoid = tables.next_queue, command.even, _avoid(command)
    other, is_dedicated = _placement(command.config)
    if other:
        return _colocated_groups(tables, other, partitions, avoid)
    if is_dedicated:
        return dedicated(tables, partitions, avoid)
    ring = tables.ring()
    if ring is None:
        raise Busy("no group is ready to host a queue; retry", retry_after=RETRY_AFTER_SECONDS)
    if avoid.groups:
        ring = Ring(_usable(ring.groups, avoid))
    load = dict(tables.load)
    groups: list[GroupId] = []
    ties, chosen = command.ties, dict[int, GroupId]()
    if ties is not None:
        if not len(ties.sets) == len(ties.groups) == partitions:
            raise InvalidArgument("ties need a set and a group for each partition")
        wanted = zip(ties.sets, ties.groups, strict=True)
        chosen = {key: GroupId(group) for key, group in wanted if group in ring.groups}
    for partition in range(partitions):
        group = ring.place(queue, PartitionNumber(partition), load, even=even)
        if ties is not None:
            group = chosen.setdefault(ties.sets[partition], group)
        load[group] = load.get(group, 0) + 1
        groups.append(group)
    return tuple(groups)


def _reply(tables: Tables, queue: Queue) -> QueueReply:
    return QueueReply(queue.queue, queue.state, queue.version, tables.version)


def _deleted_reply(tables: Tables, queue: QueueId) -> QueueReply:
    return QueueReply(queue, "deleted", 0, tables.version)


def renew(tables: Tables, command: RenewQueues) -> None:
    """Record a use of each of the queues that can expire."""
    for number in command.queues:
        queue = tables.queues.get(number)
        if queue is not None and queue.expires_us and queue.used_at < command.at:
            tables.put_queue(replace(queue, used_at=command.at))


def expire(tables: Tables, command: ExpireQueue) -> None:
    """Start a forced deletion, unless the queue has been used or changed meanwhile. Raises: InvalidArgument."""
    queue = tables.queues.get(command.queue)
    if queue is None or (queue.version, queue.used_at) != (command.version, command.used_at):
        return
    if queue.expires_us:
        delete(tables, DeleteQueue(queue.name, force=True, queue=queue.queue))
