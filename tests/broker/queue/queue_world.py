"""A queue machine with its admission, an index and a clock: what tests of the queue drive.

After every command it checks what must always hold: the messages of every subscription add up, the
limits count what is unfinished, every change was announced to the digest, who waits is told when there
is something to take, and no error but a typed one came back.
"""

from collections import Counter

from raftq.base import levels
from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level, encode_commit
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.effects import Available
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.snapshots.encoding import capture
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.machine import Admitted, Meta, RetentionBound, TruncationBound
from raftq.sim.checks.queue_model import check_offset_bounds

NOON = 1_760_000_000_000_000
SECOND = 1_000_000
QUEUE = 1
NAMES = {QUEUE: "orders"}
DEFAULT = "default"


def offsets(*ranges):
    """The offsets in (start, stop) pairs, or in the ranges of a delivery."""
    return [offset for start, stop, *_ in ranges for offset in range(start, stop)]


def items_of(*deliveries):
    """Their ranges as commands name them; of a (delivery, range, ...) only those."""
    items = []
    for each in deliveries:
        delivery, *ranges = each if type(each) is tuple else (each, *each.ranges)
        where = (delivery.queue, delivery.partition, delivery.subscription, delivery.delivery)
        items += [(*where, *found[:2]) for found in ranges]
    return items


class Client:
    """A session that numbers its commands."""

    def __init__(self, world):
        self.world = world
        self.session = world.apply(commands.encode_open_session()).session
        self.attachment = 0
        self.number = 0
        self.wanted = None

    def by(self, *, number=None, wanted=None):
        """Who asks; what is not said otherwise is a new number, and only its reply is wanted."""
        if number is None:
            number = self.number + 1
        self.number = max(self.number, number)
        wanted = self.wanted if wanted is None else wanted
        return self.session, self.attachment, number, number if wanted is None else wanted

    def receive(self, messages=10, *, queue=QUEUE, subscription=DEFAULT, number=None, wanted=None, **options):
        """The deliveries that one taker got, or its error."""
        by = self.by(number=number, wanted=wanted)
        taker = commands.DeliverRequest(*by, queue, subscription, messages, **options)
        (result,) = self.world.apply(commands.encode_deliver([taker])).results
        assert (result.session, result.number) == by[::2]
        return result.error or list(result.deliveries)

    def take(self, messages=10, **options):
        """The one delivery that one taker got."""
        (delivery,) = self.receive(messages, **options)
        return delivery

    def settle(self, encoder, delivery, ranges, by, options):
        items = items_of(delivery if ranges is None else (delivery, *ranges))
        return self.world.apply(encoder(by, items, **options))

    def ack(self, delivery, *ranges, number=None, wanted=None):
        by = self.by(number=number, wanted=wanted)
        return self.settle(commands.encode_ack, delivery, ranges or None, by, {})

    def nack(self, delivery, *ranges, number=None, **options):
        by = self.by(number=number)
        return self.settle(commands.encode_nack, delivery, ranges or None, by, options)

    def commit(self, *acked, publishes=(), number=None, wanted=None):
        """A transaction: deliveries, whole or as (delivery, range, ...), and encoded batches."""
        by = self.by(number=number, wanted=wanted)
        return self.world.commit(by, items_of(*acked), publishes)

    def extend(self, delivery, *ranges, visibility_us):
        options = {"visibility_us": visibility_us}
        return self.settle(commands.encode_extend, delivery, ranges or None, self.by(), options)

    def attach(self, last_delivery=0):
        self.attachment += 1
        header = commands.encode_attach(self.session, self.attachment, last_delivery)
        return self.world.apply(header)

    def release(self, *, goodbye=False, attachment=None):
        attachment = self.attachment if attachment is None else attachment
        return self.world.apply(commands.encode_release(self.session, attachment, goodbye=goodbye))


class CheckedQueue:
    """One group. Every command is an entry of its own, applied at once."""

    def __init__(self, *, partitions=1, configure=True, **options):
        self.machine = QueueMachine(queue_names=NAMES.get)
        self.admission = self.machine.admission()
        self.index = 0
        self.now = NOON
        self.effects = ()
        self.log = []
        self.version = 0
        self.partitions = partitions
        if configure:
            self.configure(**options)

    def configure(self, queue=QUEUE, **options):
        self.version += 1
        config = QueueConfig.from_user({"partitions": self.partitions, **options})
        self.config = config
        for partition in range(self.partitions):
            self.apply(commands.encode_configure(queue, partition, self.version, config))

    def apply(self, header, body=b"", *, position=0):
        """The reply; an error is given, not raised."""
        self.index += not position
        meta = Meta(self.index, 1, self.now, position)
        self.log.append((meta, header, body))
        before = with_ready(self.machine)
        applied = self.machine.apply(meta, header, body)
        assert with_ready(self.machine) - before <= set(applied.effects)
        assert isinstance(applied.reply, tuple | RaftqError | None)
        self.effects = applied.effects
        self.admission.applied(self.index)
        check_invariants(self.machine)
        if len(self.machine._state.items()) < 20:
            check_digest(self.machine)
        return applied.reply

    def admit(self, body, *, index=None):
        index = self.index + 1 if index is None else index
        return self.admission.admit(b"\x01", body, index, self.now)

    def publish(self, count=1, *, size=10, bodies=None, queue=QUEUE, partition=0, **options):
        """The reply of a batch that went through the admission, or why it did not."""
        bodies = [b"x" * size] * count if bodies is None else bodies
        body = encode(bodies, queue=queue, partition=partition, **options)
        verdict = self.admit(body)
        return self.apply(verdict.header, body) if isinstance(verdict, Admitted) else verdict

    def admit_commit(self, by, items, publishes=(), *, index=None):
        """The verdict, and the publishes as commands."""
        index = self.index + 1 if index is None else index
        stamps = [encode_stamp(QUEUE, 0, 0, 1)] * len(publishes)
        rest = [(b"\x01", body) for body in publishes]
        return self.admission.admit(encode_commit(by, items, stamps), b"", index, self.now, rest)

    def commit(self, by, items, publishes=()):
        """The reply of a transaction, or why nothing of it entered the log."""
        verdict = self.admit_commit(by, items, publishes)
        if not isinstance(verdict, Admitted):
            return verdict
        reply = self.apply(verdict.header)
        for position, published in enumerate(zip(verdict.rest, publishes, strict=True), 1):
            self.apply(*published, position=position)
        return reply

    def operate(self, encoder, *, queue=QUEUE, partition=0, subscription=DEFAULT, **options):
        """A command without a session on one subscription."""
        where = {"queue": queue, "partition": partition, "subscription": subscription}
        return self.apply(encoder(SESSIONLESS, **where, **options))

    def subscribe(self, subscription, start="earliest"):
        return self.operate(commands.encode_subscribe, subscription=subscription, start=start)

    def update(self, **options):
        """Changes some options of the queue; gives the last partition's reply."""
        self.version += 1
        self.config = self.config.updated(options)
        replies = [
            self.apply(commands.encode_configure(QUEUE, partition, self.version, self.config))
            for partition in range(self.partitions)
        ]
        return replies[-1]

    def release(self, *bounds, through=None, chain=b"c" * 16):
        """Of each (partition, offset); through the last entry, unless it is said."""
        through = self.index if through is None else through
        bounds = tuple(RetentionBound(QUEUE, *bound) for bound in bounds)
        return self.apply(self.machine.release_command(through, chain, bounds))

    def activate(self, rule):
        """Raises the feature level to that of the rule, unless it is as high."""
        if not rule.at(self.machine.level):
            self.apply(encode_activate_level(rule.level))

    def release_past(self):
        """Passes every message, releases those that are not needed, and finishes the folding."""
        machine = self.machine
        self.activate(levels.KEPT_FILES)
        bounds = tuple(
            TruncationBound(
                queue=needs.queue,
                partition=needs.partition,
                offset=needs.needed_from,
                passed=needs.end,
                arrival=needs.arrival,
            )
            for needs in machine.kept()
        )
        reply = self.apply(machine.release_past_command(self.index, b"c" * 16, bounds))
        while machine.next_deadline() == 0:
            self.tick()
        return reply

    def expire(self, *bounds):
        bounds = tuple(RetentionBound(QUEUE, *bound) for bound in bounds)
        return self.apply(self.machine.expire_command(bounds))

    def is_settled(self, start, stop, *, partition=0):
        return self.machine.is_settled(QUEUE, partition, start, stop)

    def tick(self, seconds=0):
        self.now += round(seconds * SECOND)
        return self.apply(commands.encode_tick())

    def change_leader(self, gap):
        self.now += gap
        self.index += 1
        meta = Meta(self.index, 2, self.now, 0)
        self.log.append((meta, gap, None))
        self.machine.leader_changed(meta, gap)
        self.admission = self.machine.admission()

    def stats(self, *, queue=QUEUE, partition=0, subscription=DEFAULT):
        described = self.machine.describe(queue, partition)
        return next(found for found in described.subscriptions if found.name == subscription)

    def partition(self, *, queue=QUEUE, partition=0):
        return self.machine.describe(queue, partition)

    def dead(self, *, partition=0, subscription=DEFAULT, **options):
        return self.machine.dead_letters(QUEUE, partition, subscription, **options)


def with_ready(machine):
    """The subscriptions from which somebody who asks now gets something."""
    return {
        Available(queue, name)
        for queue, partitions in machine._state.queues.items()
        for name in partitions[0].subscriptions
        if machine.has_ready(queue, name)
    }


def check_invariants(machine):
    state = machine._state
    resting = [each for alike in state.activity._resting.values() for each in alike]
    assert all(each.can_rest and each.is_untouched for each in resting)
    assert {*resting, *state.activity.active.values()} == set(state.partitions.values())
    for each in state.partitions.values():
        if each.saved:  # A change that lacks its `touch` would not reach the next snapshot.
            assert each.saved == b"".join(capture(each, state.level).stream())
    for queue, partition, _ in machine.partitions():
        stats = machine.describe(queue, partition)
        assert stats.needed_from <= stats.first_offset <= stats.next_offset
        check_retention(machine._state.partitions[queue, partition])
        check_standings(machine, stats)
        most = 0
        for found in stats.subscriptions:
            unfinished = found.ready + found.in_flight + found.delayed
            ended = found.settled + found.dead + found.discarded
            assert state.partitions[queue, partition].messages_from(found.start) == unfinished + ended
            assert min(found[2:]) >= 0
            most = max(most, unfinished)
        assert most <= stats.messages <= stats.next_offset - stats.needed_from
        if len(stats.subscriptions) == 1:
            assert stats.messages == most


def check_standings(machine, stats):
    """What is told message by message adds up to what is counted."""
    told = machine.standings(stats.queue, stats.partition, 0, stats.next_offset)
    assert list(told) == [found.name for found in stats.subscriptions]
    for found in stats.subscriptions:
        at, count = found.start, Counter()
        for each in told[found.name]:
            assert at == each.start < each.stop
            at = each.stop
            count[each.state] += each.stop - each.start
        assert at == stats.next_offset or not told[found.name]
        for state in ("ready", "in_flight", "delayed", "dead"):
            assert count[state] == getattr(found, state), state
        subscription = machine._state.partitions[stats.queue, stats.partition].subscriptions[found.name]
        if subscription.seek and subscription.filtered_from:  # See `Subscription.forget_settled`.
            assert count["settled"] + count["discarded"] <= found.settled + found.discarded
            continue
        assert count["settled"] <= found.settled
        assert count["discarded"] <= found.discarded


def check_retention(partition):
    """Bytes add up, outcomes are known of every message, and what is gone is not there."""
    finished = RangeSet()
    for part in partition.backlog.finished_elsewhere(None, partition.bounds.needed_from, partition.next_offset):
        finished.add(*part)
    counted = list(finished.missing(partition.bounds.needed_from, partition.next_offset))
    assert partition.backlog.message_bytes == sum(partition.sizes.between(*part) for part in counted)
    assert partition.backlog.messages == sum(stop - start for start, stop in counted)
    check_offset_bounds(partition)
    for subscription in partition.subscriptions.values():
        remembered = {
            reason: gone.count_below(partition.next_offset) for reason, gone in subscription.discarded_ranges.items()
        }
        for reason, count in subscription.discarded.items():
            if reason == "filtered":
                continue  # Its oldest ranges are forgotten, and truncation counts it with "settled".
            assert count == remembered.get(reason, 0) + subscription.released.get(reason, 0)
        below = max(0, partition.bounds.released - subscription.start)
        jumped = partition.jumps.skipped_between(subscription.start, partition.next_offset)
        assert below + subscription.folded.count() - jumped == sum(subscription.released.values())
        assert subscription.released.get("settled", 0) <= subscription.settled


def check_digest(machine):
    """Every digest that an item has kept is still the digest of that item."""
    kept = {item: item.digest for item in machine._state.items() if item.digest}
    for item in kept:
        item.digest = b""
    machine.digest()
    assert kept == {item: item.digest for item in kept}, "a change was not announced"


def copy_of(machine):
    copy = QueueMachine(queue_names=NAMES.get)
    copy.restore(iter(list(machine.snapshot())))
    return copy


def replay(machine, meta, header, body):
    """Feeds one line of a world's log."""
    if body is None:
        machine.leader_changed(meta, header)
        return None
    return machine.apply(meta, header, body)


def all_bytes(machine):
    return b"".join(machine.snapshot())
