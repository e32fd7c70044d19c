"""Records all that a simulated cluster has committed, and when, to say what a copy of it may and must contain.

`copied_queue.py` checks restored, promoted and recovered queues against the result. A copy's cut is the instant
of the original that it represents.

Times are virtual. An entry counts from when the first replica has applied it: a cut that begins later
includes it, and one that has ended earlier does not.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftq.base.batch import IMPORTED, PUBLISH, Batch, Buffer, read_stamp
from raftq.base.ids import GroupId
from raftq.base.limits import SECOND
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.queue.replies import Published
from raftq.log.raft.entry import Entry, commands
from raftq.past.accounting.queue_rules import NEVER
from raftq.sim.checks.copied_queue import CopyExpectations, FilterExpectations, Record
from raftq.sim.checks.feature_coverage import MOVE, SCALING
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.partition_model import LASTING, PartitionModel, ends_messages
from raftq.sim.checks.redelivery_model import SKIPPED
from raftq.sim.checks.replicated_log import ViolationError

JOBS, DONE, DEAD = QUEUES = ("inbox", "outbox", "dead")
"""Each message starts in the first queue, and may pass to one of the others."""

FATES: Final = {"finish": None, "retry": None, "forward": DONE, "transact": DONE, "reject": DEAD}
"""What a consumer does with a message, and where that puts it."""

_DISTANT_US: Final = 30 * 86_400 * SECOND
"""No run and no jump of all clocks advances log time this far."""


class Window(NamedTuple):
    """A copy's cut was taken between these virtual times."""

    first: int
    last: int


@dataclass
class AttemptTimes:
    """When the first attempt at one step began, and when an attempt was confirmed."""

    began: int = NEVER
    confirmed: int = NEVER

    def allows(self, has_happened: bool, window: Window) -> bool:
        return self.began <= window.last if has_happened else self.confirmed >= window.first


@dataclass
class TrackedJob:
    """One message: its send, its departure from `inbox`, and its forwarding to `outbox`."""

    fate: str
    sent: AttemptTimes = field(default_factory=AttemptTimes)
    left: AttemptTimes = field(default_factory=AttemptTimes)
    forwarded: AttemptTimes = field(default_factory=AttemptTimes)


class PipelineModel:
    """Tracks the pipeline's jobs by their bodies.

    It is used to check that a backup or standby is consistent across the pipeline's three queues:

        inbox --finish--> gone      inbox --forward, transact--> outbox      inbox --reject--> dead

    A copy is right if the pipeline can have been in that state at the copy's cut (the instant that it
    represents), which is known to lie within a window of time.

    Rules

    1. A step that was confirmed before the window is in the copy. One that began after it is not.
    2. A message whose send was confirmed, or that a copy has anywhere, is in one queue. Only one that is
       being forwarded, which is a send and then an ack, can be in two, or several times in `outbox`.
    """

    def __init__(self, now: Callable[[], int]) -> None:
        self.jobs: dict[bytes, TrackedJob] = {}
        self._now = now

    def new(self, fate: str) -> bytes:
        body = f"{len(self.jobs)} {fate}".encode()
        self.jobs[body] = TrackedJob(fate)
        return body

    @contextmanager
    def attempt(self, step: AttemptTimes) -> Iterator[None]:
        """Record an attempt at a step. The block's end confirms the step, unless it raises."""
        step.began = min(step.began, self._now())
        yield
        step.confirmed = min(step.confirmed, self._now())

    def check(self, what: str, copy: Mapping[str, Sequence[bytes]], window: Window) -> None:
        """Check a copy, given as the bodies in each of `QUEUES`. Raises: ViolationError."""
        counts = {name: Counter(bodies) for name, bodies in copy.items()}
        for name, found in counts.items():
            for body in found.keys() - self.jobs.keys():
                raise ViolationError(f"{what} has {body!r} in {name}, which nobody sent")
        for body, job in self.jobs.items():
            places = {name: found[body] for name, found in counts.items() if found[body]}
            if problem := _problem(job, places, window):
                raise ViolationError(f"{what} has {body!r} in {places or 'no queue'}: {problem}")


def _problem(job: TrackedJob, places: Mapping[str, int], window: Window) -> str:
    target, is_forwarded = FATES[job.fate], job.fate == "forward"
    waiting, arrived = places.get(JOBS, 0), places.get(target or "", 0)
    if places.keys() - {JOBS, target}:
        return "it does not belong there"
    if waiting > 1 or (not is_forwarded and waiting + arrived > 1):
        return "it is repeated"
    if not places and job.sent.allows(False, window):
        return ""
    if not job.sent.allows(True, window):
        return "it was sent after the cut"
    if not job.left.allows(not waiting, window):
        return "it had left before the cut" if waiting else "it was still waiting at the cut"
    if target and not places:
        return "it is lost"
    if is_forwarded and not job.forwarded.allows(bool(arrived), window):
        return f"it was forwarded {'after' if arrived else 'before'} the cut"
    return ""


class CommittedPublish(NamedTuple):
    """A committed batch."""

    queue: int
    partition: int
    offsets: range
    data: bytes
    duplicates: Sequence[int]
    """The positions of the messages that deduplication has dropped."""


def publishes(entry: Entry, replies: Sequence[object]) -> Iterator[CommittedPublish]:
    """The batches that clients and forwarders have sent."""
    for (header, body), reply in zip(commands(entry), replies, strict=True):
        if (publish := publish_of(header, body, reply)) is not None:
            yield publish


def publish_of(header: bytes, body: Buffer, reply: object) -> CommittedPublish | None:
    """Return None for other commands, and for a move's import, which repeats an earlier batch."""
    if header[0] != PUBLISH or (stamp := read_stamp(header)).flags & IMPORTED:
        return None
    assert isinstance(reply, Published), reply
    offsets = range(stamp.base_offset, stamp.base_offset + stamp.count)
    duplicates = [position for position, _ in reply.repeated]
    return CommittedPublish(stamp.queue, stamp.partition, offsets, bytes(body), duplicates)


class OriginalQueue(NamedTuple):
    """What a `CopyCheck` needs to know of the original queue: its messages, and what became of them."""

    records: list[Record]
    expected: CopyExpectations


class PartitionEvent(NamedTuple):
    """An action, such as a move, that happened to a live partition with these options and this next offset."""

    action: str
    partition: int
    end: int
    config: Mapping[str, Any]
    at: int
    """The virtual time."""

    def has_met(self, record: Record) -> bool:
        """Whether the partition had that message by then."""
        return record.partition == self.partition and record.offset < self.end


class CommittedHistory:
    """Listens to a cluster's monitor. `locations` has the queue models, and `decrypt` decrypts a message's body."""

    def __init__(
        self, now: Callable[[], int], locations: PartitionLocations, decrypt: Callable[[bytes], bytes]
    ) -> None:
        self.queues: dict[str, Queue] = {}
        """The latest queue of each name."""
        self.users: set[str] = set()
        self.events: defaultdict[int, list[PartitionEvent]] = defaultdict(list)
        """By queue id."""
        self._now = now
        self._locations = locations
        self._decrypt = decrypt
        self._publishes: defaultdict[tuple[int, int], list[tuple[int, CommittedPublish]]] = defaultdict(list)
        self._configs: defaultdict[int, list[tuple[int, Mapping[str, Any]]]] = defaultdict(list)
        self._nodes: dict[GroupId, tuple[str, ...]] = {}
        """The nodes of each group when it was last not changing."""

    # --- Listening -----------------------------------------------------------------------------

    def committed(self, entry: Entry, replies: Sequence[object]) -> None:
        for each in publishes(entry, replies):
            self._publishes[each.queue, each.partition].append((self._now(), each))

    def metadata_changed(self, metadata: MetadataMachine) -> None:
        nodes = {each.group: each.planned_nodes for each in metadata.groups() if not each.is_changing}
        scaled = {group for group in nodes if self._nodes.get(group, nodes[group]) != nodes[group]}
        self._nodes |= nodes
        self.users = set(metadata.directory.accounts)
        for queue in metadata.queues():
            known = self.queues.get(queue.name)
            if known is queue and not scaled:
                continue
            self.queues[queue.name] = queue
            configs = self._configs[queue.queue]
            if not configs or configs[-1][1] != queue.config:
                configs.append((self._now(), queue.config))
            former_groups = known.groups if known and known.queue == queue.queue else ()
            for partition, former in enumerate(former_groups):
                if queue.groups[partition] != former:
                    self._note(MOVE, queue, partition)
                elif former in scaled:
                    self._note(SCALING, queue, partition)

    def note_everywhere(self, action: str) -> None:
        for queue in self.queues.values():
            for partition in range(len(queue.groups)):
                self._note(action, queue, partition)

    def _note(self, action: str, queue: Queue, partition: int) -> None:
        end = self._end(queue, partition, self._now())
        self.events[queue.queue].append(PartitionEvent(action, partition, end, queue.config, self._now()))

    def _end(self, queue: Queue, partition: int, time: int) -> int:
        """Return the partition's next offset after all entries that were applied by that time."""
        latest_first = reversed(self._publishes[queue.queue, partition])
        return next((each.offsets.stop for at, each in latest_first if at <= time), 0)

    # --- Queries -------------------------------------------------------------------------------

    def original(self, name: str, window: Window) -> OriginalQueue:
        """Return what is expected of a copy of the queue whose cut lies within the window."""
        queue = self.queues[name]
        partitions = range(len(queue.groups))
        least_ends = {each: self._end(queue, each, window.first - 1) for each in partitions}
        most_ends = {each: self._end(queue, each, window.last) for each in partitions}
        sources = [each for each in self.queues.values() if each.config.get("dead_letter_queue") == name]
        arrivals = {record.body for each in sources for record in self._records(each)}
        # Dead letters that the copy forwards by itself look like the end of the prefix, so of a
        # dead-letter queue only what precedes the window is known.
        ends = least_ends if sources else most_ends
        records = [each for each in self._records(queue) if each.offset < ends[each.partition]]
        configs = self._configs[queue.queue]
        earlier = [config for at, config in configs if at < window.first]
        within = [config for at, config in configs if window.first <= at <= window.last]
        models = self._locations.partitions_of(queue.queue)
        all_configs = [QueueConfig.from_map(config) for _, config in configs]

        def outcomes_in(subscription: str) -> _MessageOutcomes:
            outcomes = _MessageOutcomes(subscription, window, all_configs)
            for record in records:
                outcomes.add(record, models[record.partition])
            return outcomes

        def had(subscription: str) -> bool:
            copies = [model.subscriptions.get(subscription) for model in models.values()]
            return all(each and each.subscribed_at < window.first for each in copies)

        outcomes = outcomes_in(DEFAULT_SUBSCRIPTION)
        expected = CopyExpectations(
            configs=earlier[-1:] + within,
            least_ends=least_ends,
            most_ends={} if sources else most_ends,
            trimmed={number: model.trimmed for number, model in models.items()},
            transient=outcomes.transient,
            owed=outcomes.owed,
            settled=outcomes.settled,
            dead=outcomes.dead,
            not_due=outcomes.not_due,
            urgent=outcomes.urgent,
            less_urgent=outcomes.less_urgent,
            arrivals=arrivals,
            removed=outcomes.removed,
            removed_from_end=outcomes.removed_from_end,
            keep_last=min((each.keep_last for each in all_configs if each.keep_last), default=0),
            forgets_keys=any(each.forget_keys for each in all_configs),
            knows_all_keys=all(each.needs_keys for each in all_configs),
            # `LASTING` names the filtered subscriptions that no workload deletes.
            filtered={each: outcomes_in(each).as_filtered() for each in LASTING if models and had(each)},
            has_default=had(DEFAULT_SUBSCRIPTION),
        )
        return OriginalQueue(records, expected)

    def _records(self, queue: Queue) -> Iterator[Record]:
        for partition in range(len(queue.groups)):
            for _, publish in self._publishes[queue.queue, partition]:
                batch = Batch(publish.data)
                bodies, keys = batch.bodies(), batch.keys()
                if queue.config.get("encrypted"):
                    bodies = list(map(self._decrypt, bodies))
                for position, offset in enumerate(publish.offsets):
                    if position not in publish.duplicates:
                        yield Record(partition, offset, keys[position], bodies[position])


class _MessageOutcomes:
    """Sorts the messages of one subscription into the sets of `CopyExpectations`.

    The models show the present, which is later than the cut. So a message counts as owed only if
    nothing but an ack after the window can have ended it by now.
    """

    def __init__(self, subscription: str, window: Window, configs: Sequence[QueueConfig]) -> None:
        self.transient: set[Record] = set()
        self.owed: set[Record] = set()
        self.settled: set[Record] = set()
        self.dead: set[Record] = set()
        self.not_due: set[Record] = set()
        self.urgent: set[Record] = set()
        self.less_urgent: set[Record] = set()
        self.removed: set[Record] = set()
        self.removed_from_end: dict[Record, int] = {}
        self._unwanted: set[Record] = set()
        self._subscription = subscription
        self._window = window
        self._ends_messages = any(map(ends_messages, configs))
        self._forwards = any(each.dead_letter_queue for each in configs)

    def as_filtered(self) -> FilterExpectations:
        return FilterExpectations(owed=self.owed, barred=self._unwanted | self.settled)

    def add(self, record: Record, model: PartitionModel) -> None:
        offset, subscription = record.offset, model.subscriptions.get(self._subscription)
        if subscription is None:
            return
        # Its filter does not match it, or it is a dead letter that was redriven for another subscription.
        is_passed_over = offset in subscription.withheld or offset in subscription.foreign
        if is_passed_over or offset < subscription.start:
            self._unwanted.add(record)
            return
        message = subscription.messages.get(offset)
        ended, ended_at = (message.ended, message.ended_at) if message else ("", 0)
        is_transient = (
            self._ends_messages
            or ended == "late"
            or offset in model.expiries
            or offset in model.undeliverable
            or offset in model.maybe_cancelled
            or offset in model.redriven
            or model.may_have_expired(offset)
        )
        if is_transient:
            self.transient.add(record)
        if model.delay_of(offset) > _DISTANT_US:
            self.not_due.add(record)
        removal = model.removed.get(offset)
        is_spared = offset in subscription.redriven  # A dead letter outlasts its removal, and may be delivered again.
        if removal is not None and removal.at < self._window.first and not is_spared:
            self.removed.add(record)
        elif removal is not None and removal.at <= self._window.last:
            self.removed_from_end[record] = removal.end
        has_ended_before = ended_at < self._window.first
        if ended == "settled" and has_ended_before:
            self.settled.add(record)
        if offset in model.withdrawn_at and model.withdrawn_at[offset] < self._window.first:
            self.settled.add(record)
        # `was_swept`: a purge or redrive has begun.
        may_leave = is_transient or self._forwards or model.was_swept
        if ended == "rejected" and has_ended_before and not may_leave:
            self.dead.add(record)
        may_be_settled = ended == "settled" and ended_at <= self._window.last
        may_be_gone = offset < model.trimmed or model.may_end_unsettled(subscription, offset)
        # A restore ends the delivery, and so carries out a skip that waits for that.
        awaits_skip = subscription.marks.get(offset) == SKIPPED
        if not (is_transient or may_be_settled or may_be_gone or awaits_skip):
            self.owed.add(record)
        if model.config.priorities > 1:
            self._add_by_priority(record, model, was_delivered=message is not None)

    def _add_by_priority(self, record: Record, model: PartitionModel, *, was_delivered: bool) -> None:
        offset = record.offset
        if model.priorities[offset] < model.config.priorities - 1:
            self.less_urgent.add(record)
            return
        is_ready = record in self.owed and not was_delivered and offset not in model.dues
        if is_ready and model.keys.count(model.keys[offset]) == 1:
            self.urgent.add(record)
