"""Says what a change of a queue's options would destroy or make final, so that the user can be asked first.

`raftq queue update` and the dashboard both use it. A count that cannot be exact is an upper bound, and says so.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, NamedTuple

from raftq.base.limits import SECOND
from raftq.base.queue_options import STORED
from raftq.base.text.parsing import exact_duration, exact_size
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.broker.queue.config import DISCARD, DROP_OLDEST, QueueConfig
from raftq.client.administration.queue_listings import QueueStats
from raftq.client.client import AsyncClient
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, InvalidArgument


class Losses(NamedTuple):
    """A sentence for each consequence of a change that cannot be undone, and what the answer is about."""

    sentences: tuple[str, ...] = ()
    messages: int = 0
    """The most that could go."""
    basis: str = ""
    """It changes with the queue's options, and when a consequence is added."""

    def require_accepted(self, *, messages: int, basis: str) -> None:
        """Refuse the answer to a question with these fields if it said less than is true now."""
        if self.sentences and basis != self.basis:
            raise InvalidArgument("nothing was changed, because the queue is no longer as you were told; try again")
        require_as_counted(self.messages, asked=messages)


def require_as_counted(count: int, *, asked: int) -> None:
    """Refuse an answer if the count has more than doubled since its question. That of a busy queue is never exact."""
    if count > 2 * asked:
        raise InvalidArgument(
            f"nothing was changed, because the count has risen from {asked:,} to {count:,}; try again"
        )


async def update_losses(client: AsyncClient, queue: QueueSummary, changes: Mapping[str, Any], now: float) -> Losses:
    """Find out what these changes would cost. `now` is in seconds since 1970.

    Raises: InvalidArgument for invalid changes.
    """
    old = QueueConfig.from_map({name: value for name, value in queue.config.items() if name in STORED})
    new = old.updated({name: value for name, value in changes.items() if name != "labels"})
    if new == old:
        return Losses()
    [stats] = await client.queue_stats(queue.name)
    found = [*_of_backlog(old, new, stats), *_of_log(old, new, stats)]
    if _is_lower(old.retain_seconds_us, new.retain_seconds_us) and _may_hold(stats, stats.retained_messages):
        older = await _older_than(client, stats, max(int(now * SECOND) - new.retain_seconds_us, 0))
        found.append(
            f"The log will keep messages for only {_duration(new.retain_seconds_us)}. Of its "
            f"{_messages(stats, stats.retained_messages)}, {older} are older and can be deleted at once, "
            "and the others once they are that old."
        )
    messages = max(stats.depth, stats.retained_messages or 0) if found else 0
    sentences = (*_final(old, new), *found)
    return Losses(sentences, messages, sha256(repr((old, len(sentences))).encode()).hexdigest()[:16])


def _is_lower(old: int, new: int) -> bool:
    """Compare two limits, of which 0 is none."""
    return bool(new) and (not old or new < old)


def _duration(micros: int) -> str:
    return exact_duration(micros / SECOND)


def _may_hold(stats: QueueStats, count: int | None) -> bool:
    return bool(count or stats.unavailable_partitions)


def _messages(stats: QueueStats, count: int | None, kind: str = "retained") -> str:
    text = counted(count or 0, f"{kind} message", grouped=True)
    return f"{text} (and those of unavailable partitions)" if stats.unavailable_partitions else text


def _final(old: QueueConfig, new: QueueConfig) -> Iterator[str]:
    if new.partitions > old.partitions:
        yield (
            f"Raising the partitions from {old.partitions} to {new.partitions} is final: they cannot be lowered "
            "again, and some keys move to other partitions."
        )
    if new.reorder_window_us > old.reorder_window_us:
        yield f"Raising the reorder window to {_duration(new.reorder_window_us)} is final: it cannot be lowered again."


def _of_backlog(old: QueueConfig, new: QueueConfig, stats: QueueStats) -> Iterator[str]:
    waiting = _messages(stats, stats.depth, "waiting")
    dead = sum(each.dead for each in stats.subscriptions.values())
    if _is_lower(old.expires_after_us, new.expires_after_us):
        held = _messages(stats, max(stats.depth, stats.retained_messages or 0), "stored")
        yield (
            f"Once the queue is unused for {_duration(new.expires_after_us)}, it will be deleted with its "
            f"{held} and {counted(dead, 'dead letter', grouped=True)}."
        )
    if not _may_hold(stats, stats.depth):
        return
    starts_discarding = new.on_expiry == DISCARD and (old.on_expiry != DISCARD or new.is_sqs != old.is_sqs)
    if _is_lower(old.message_ttl_us, new.message_ttl_us) or (new.message_ttl_us and starts_discarding):
        fate = "discarded" if new.on_expiry == DISCARD else "dead-lettered"
        yield f"Messages will be {fate} once they are {_duration(new.message_ttl_us)} old: up to {waiting}."
    if new.overflow == DROP_OLDEST:
        is_new = old.overflow != DROP_OLDEST
        # A limit is split over the partitions, and one of them may have the whole backlog.
        for before, limit, used, text in (
            (old.max_messages, new.max_messages, stats.depth, counted(new.max_messages, "message", grouped=True)),
            (old.max_bytes, new.max_bytes, stats.backlog_bytes, exact_size(new.max_bytes)),
        ):
            if _is_lower(0 if is_new else before, limit) and _may_hold(stats, used > limit // new.partitions):
                yield f"The oldest of its {waiting} will be discarded, so that the backlog fits in {text}."
    if not old.is_log and new.retain_bytes and stats.backlog_bytes > new.retain_bytes // new.partitions:
        yield f"The oldest of its {waiting} will be deleted, so that the log fits in {exact_size(new.retain_bytes)}."


def _of_log(old: QueueConfig, new: QueueConfig, stats: QueueStats) -> Iterator[str]:
    if new.audit_retention_us < old.audit_retention_us and _may_hold(stats, stats.published):
        yield (
            f"Audits and histories will lose what was settled more than {_duration(new.audit_retention_us)} ago: "
            f"up to {_messages(stats, stats.published, 'published')}."
        )
    if not old.is_log or not _may_hold(stats, stats.retained_messages):
        return
    retained = _messages(stats, stats.retained_messages)
    if not new.is_log:
        yield f"It will no longer be a log, and will delete those of its {retained} that are settled."
    exceeds = (stats.retained_bytes or 0) > new.retain_bytes // new.partitions
    if _is_lower(old.retain_bytes, new.retain_bytes) and _may_hold(stats, exceeds):
        yield f"The oldest of its {retained} will be deleted, so that the log fits in {exact_size(new.retain_bytes)}."
    if _is_lower(old.keep_last, new.keep_last):
        yield f"Of its {retained}, all but the newest {new.keep_last:,} of each key will be deleted."
    if new.forget_keys and not old.forget_keys:
        yield "Keys without messages will be forgotten, with their versions."


async def _older_than(client: AsyncClient, stats: QueueStats, since: int) -> str:
    """Count the retained messages before this log time, if the user may read them and all partitions respond."""
    retained = stats.retained_messages or 0
    if not stats.unavailable_partitions:
        with suppress(AccessDenied):
            found = await ControlRequests(client).call(ops.OFFSETS_AT(name=stats.name, time=since))
            first = {row.partition: row.first_offset for row in (await client.describe_queue(stats.name)).partitions}
            older = sum(max(offset - first[partition], 0) for partition, offset, _ in found["offsets"])
            return f"{min(older, retained):,}"
    return f"up to {retained:,}"
