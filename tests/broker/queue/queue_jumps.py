"""Twins of which the copy jumps now and then. With its jumps taken out, it must look like the original."""

from queue_folded import KINDS as ORDERED_KINDS
from queue_site import Site, joined
from queue_twins import QUEUE_KINDS, SUBSCRIPTIONS, MovingTwins, plain
from queue_world import check_invariants

from raftq.base.endings import KEY_DELETED
from raftq.base.filters import encode_filter
from raftq.base.jumps import FIRST_FLOOR, LAST_FLOOR, NO_JUMPS, floor_at
from raftq.broker.queue import commands
from raftq.broker.queue.administration import jumping, tick
from raftq.broker.queue.administration.sweeps import TURN_US
from raftq.broker.queue.commands import SESSIONLESS, subscription_commands
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.recovery_commands import at_floor, encode_jump
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.commands.subscription_commands import MatchStored, encode_match_stored
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming import requeueing
from raftq.broker.queue.replies import Purged, Swept
from raftq.broker.queue.state.operation_progress import RUNNING
from raftq.broker.queue.structures.ranges import union
from raftq.errors import InvalidArgument, RaftqError
from raftq.log.machine import RetentionBound, TruncationBound

KINDS = (
    *QUEUE_KINDS,
    *ORDERED_KINDS,
    {"retain": "log", "index_keys": True},
    {"retain": "log", "index_keys": True, "ordering": "key"},
    {"retain": "log", "priorities": 3},
    {"retain": "log", "fair": True},
    {"retain": "log", "ordering": "key", "fair": True},
)


def ignore_offsets(monkeypatch):
    """The log index decides whose timers go first, and a message's offset the jitter of its backoff."""
    monkeypatch.setattr(tick, "xxh3_64_intdigest", lambda _: 0)
    monkeypatch.setattr(requeueing, "xxh3_64_intdigest", lambda _: 0)
    monkeypatch.setattr(jumping, "skipped_epochs", lambda _: 0)


def without_jumps(value, jumps):
    """Renumber the offsets in a reply as if there were no jumps, and join the ranges that they have split."""
    if isinstance(value, Purged):
        return value  # It has only a count.
    if type(value) is int:
        return jumps.messages_between(0, value) if FIRST_FLOOR <= value <= LAST_FLOOR else value
    if isinstance(value, dict):
        return {name: without_jumps(each, jumps) for name, each in value.items()}
    if not isinstance(value, list | tuple) or isinstance(value, str):
        return value
    items = [without_jumps(each, jumps) for each in value]
    are_ranges = all(type(each) is tuple and [*map(type, each[:2])] == [int, int] for each in items)
    return tuple(joined(each for each in items if each[0] != each[1]) if are_ranges else items)


class JumpingSite(Site):
    """It numbers messages without gaps, as its twin does."""

    def offset(self, queue, offset):
        for jump in self.partition(queue).jumps:
            if jump.start <= offset:
                offset += jump.stop - jump.start
        return offset

    def range(self, queue, start, stop):
        return self.offset(queue, start), self.offset(queue, stop - 1) + 1

    def commit(self, client, number, delivery, ranges, outputs):
        """A range that spans a jump is partly stale, which would abort the transaction."""
        single = [(offset, offset + 1) for start, stop, *_ in ranges for offset in range(start, stop)]
        return super().commit(client, number, delivery, single, outputs)

    def _delivery(self, found):
        delivery = super()._delivery(found)
        return delivery._replace(ranges=list(without_jumps(delivery.ranges, self.partition(delivery.queue).jumps)))

    def lease(self, queue, *arguments):
        found, jumps = super().lease(queue, *arguments), self.partition(queue).jumps
        if isinstance(found, RaftqError):
            return found
        return [(number, jumps.messages_between(0, offset), *rest) for number, offset, *rest in found]

    def position(self, queue, offset):
        """Where a jump precedes the message, this is a position of the lost time."""
        stop = self.offset(queue, offset)
        start = self.partition(queue).jumps.skip_back(stop)
        return max((start + stop) // 2, min(FIRST_FLOOR, stop))


class JumpingTwins(MovingTwins):
    """Any group of the copy may jump, also in the middle of a move."""

    copy_site = JumpingSite

    def __init__(self, seed):
        self.kind, self.is_born_at_floor = KINDS[seed % len(KINDS)], seed % 4 == 3
        self.has_folded = self.is_moving = False
        super().__init__(seed)

    def configure(self, queue):
        if self.clients:
            return super().configure(queue)
        usual = {"partitions": 1, "delivery_limit": 2, "visibility_timeout": 6, "dedup_window": 20}
        self.configs[queue] = QueueConfig.from_user(usual | self.kind)
        header = commands.encode_configure(self.copy.queues[queue], 0, self._next(), self.configs[queue])
        self.original.group.send(header)
        return self.copy.group.send(at_floor(floor_at(self.clock.now) * self.is_born_at_floor, header))

    def both(self, request):
        expected = plain(request(self.original))
        found = plain(request(self.copy))
        if type(found) is int:
            assert found == expected, (expected, found)
        renumbered = [without_jumps(found, self.copy.partition(queue).jumps) for queue in range(2)]
        assert without_jumps(expected, NO_JUMPS) in renumbered, (expected, found)
        return expected

    def check(self):
        check_invariants(self.copy.group.machine)
        for queue in range(2):
            original, copy = self.original.partition(queue), self.copy.partition(queue)
            expected, found = self.original.visible(queue), self.copy.visible(queue)
            assert _counts(copy) == _counts(original), (_counts(original), _counts(copy))
            if self.has_folded:  # The twins fold at their own pace.
                for visible in expected, found:
                    visible["messages"] = {name: _needed(rows) for name, rows in visible["messages"].items()}
            for name in "counts", "next", "messages", "cursors", "holds", "settled":
                pair = without_jumps(expected[name], NO_JUMPS), without_jumps(found[name], copy.jumps)
                assert pair[0] == pair[1], (name, *pair)

    def actions(self):
        mine = {self.jump: 5, self.subscribe_filtered: 1, self.cancel_ready: 2, self.fold: 1, self.switch: 1}
        removal = {self.remove: 4} if self.kind.get("index_keys") else {}
        return super().actions() | {self.move: 2} | mine | removal

    def step(self):
        super().step()
        self.finish_steps()
        for site in self.original, self.copy:
            _trim(site)
        if "exported" in self.outcomes or not self.number % 10:
            self.retries = []  # Sessions give up old replies, and those of another cluster.

    def finish_steps(self):
        """A jump splits ranges, so work in steps may take more of them."""
        self.catch_up()
        while any(map(_is_sweeping, (self.original, self.copy))):
            self.clock.now += 1
            for site in self.original, self.copy:
                _match_stored(site)
            self.catch_up()

    def sweep(self):
        queue, name = self._where()
        fields = (
            name,
            self._next(),
            self.draw.choice(
                (
                    subscription_commands.PURGE,
                    subscription_commands.PURGE_DEAD,
                    subscription_commands.REDRIVE,
                    subscription_commands.REDRIVE,
                )
            ),
        )

        def send(site, phase):
            return site.send(
                subscription_commands.encode_sweep(subscription_commands.Sweep(site.queues[queue], 0, *fields, phase))
            )

        sites = self.original, self.copy
        replies = [send(site, subscription_commands.START) for site in sites]
        while any(isinstance(each, Swept) and not each.is_done for each in replies):
            self.clock.now += 1
            self.catch_up()
            replies = [send(site, subscription_commands.POLL) for site in sites]
        expected, found = [each.counts if isinstance(each, Swept) else plain(each) for each in replies]
        assert found == expected, (expected, found)
        for site in sites:
            send(site, subscription_commands.CLOSE)

    def move(self, **options):
        """A move forgets how far a log was trimmed, which its twin would remember."""
        if not any(self.original.partition(queue).bounds.floor for queue in range(2)):
            self.is_moving = True
            super().move(**options)
            self.is_moving = False

    def jump(self):
        self.clock.now += 1_000
        assert self.copy.group.send(encode_jump(floor_at(self.clock.now))) is None

    def disturb(self):
        if self.draw.random() < 0.1:
            self.draw.choice(self.groups).send(encode_jump(floor_at(self.clock.now) + self._next() * 1_000))
        else:
            super().disturb()

    def _options(self, config, count):
        headers = [{"type": self.draw.choice("ab")} for _ in range(count)]
        return super()._options(config, count) | {"headers": headers}

    def subscribe_filtered(self):
        queue, _ = self._where()
        options = {"subscription": SUBSCRIPTIONS[-1], "start": "latest", "filter": encode_filter({"type": "a"})}
        self._operate(queue, commands.encode_subscribe, **options)

    def cancel_ready(self):
        queue, _ = self._where()
        start = self._offset(queue)

        def request(site):
            offsets = [site.offset(queue, each) for each in range(start, start + 3)]
            lost = [jump.stop - 1 for jump in site.partition(queue).jumps[-2:]]
            where = {"queue": site.queues[queue], "partition": 0}
            return site.send(encode_cancel(SESSIONLESS, **where, offsets=offsets + lost, ready=True))

        self.both(request)

    def remove(self):
        queue, _ = self._where()
        start = self._offset(queue)
        stop = min(start + 4, self.copy.partition(queue).published)

        def request(site):
            where = (site.queues[queue], 0, site.partition(queue).arrival)
            header = encode_remove_messages(*where, KEY_DELETED, ranges=[site.range(queue, start, stop)])
            return type(site.send(header))  # After a move, its count includes messages that were trimmed.

        if start < stop:
            self.both(request)

    def fold(self):
        """Take all messages out of the log, after which ticks reduce the finished ones to totals."""
        self.has_folded = True
        for site in self.original, self.copy:
            machine = site.group.machine
            bounds = tuple(
                TruncationBound(*needs[:2], offset=needs.needed_from, passed=needs.end, arrival=needs.arrival)
                for needs in (machine.kept_of(queue, 0) for queue in site.queues)
            )
            reply = site.send(machine.release_past_command(site.group.index, bytes(16), bounds))
            assert not isinstance(reply, RaftqError)

    def retain(self):
        queue, _ = self._where()
        expires = self.has_folded or self.draw.random() < 0.4
        offset = 0 if self.is_moving else self._offset(queue)

        def request(site):
            machine, where = site.group.machine, (site.queues[queue], 0)
            if expires:
                bound = RetentionBound(*where, site.position(queue, offset))
                return type(site.send(machine.expire_command((bound,))))  # Its count is that of the first step.
            bound = RetentionBound(*where, machine.kept_of(*where).needed_from)
            return site.send(machine.release_command(site.group.index, bytes(16), (bound,))).messages

        self.both(request)

    def switch(self):
        changes = self.draw.choice(({"fair": True}, {"fair": False}, {"retain": "log"}, {"retain": "until_settled"}))
        try:
            self.configs[0] = self.configs[0].updated(changes)
        except InvalidArgument:
            return  # Not every queue can have these options.
        self.configure(0)


class InterruptedRun(JumpingTwins):
    """The same operations on the copy alone, which does not wait for sweeps and other work in steps."""

    def both(self, request):
        return plain(request(self.copy))

    def _offset(self, queue):
        return self.draw.randrange(self.copy.partition(queue).published + 1)

    def actions(self):
        actions = super().actions() | {self.tick: 10}
        del actions[self.change_chosen]  # It chooses among the original's messages.
        del actions[self.reconnect]  # It waits for the work in steps.
        return actions

    def step(self):
        MovingTwins.step(self)
        _match_stored(self.copy)

    def finish_steps(self):
        self.clock.now += TURN_US  # Other work may wait behind a redrive whose caller has gone.
        super().finish_steps()

    sweep = MovingTwins.sweep


def _trim(site):
    """A jump raises `needed_from`, which some commands leave to the next."""
    for machine in site.group.machine, site.group.follower:
        for queue in site.queues:
            partition = machine.partition_state(queue, 0)
            machine._state.touch(partition)
            partition.trim()


def _is_sweeping(site):
    subscriptions = [each for queue in range(2) for each in site.partition(queue).subscriptions.values()]
    running = [progress.action for each in subscriptions for progress in each.sweeps if progress.stage == RUNNING]
    return any(action != subscription_commands.REDRIVE for action in running)  # A redrive may wait for its caller.


def _match_stored(site):
    """Play the leader, which finds that two of three messages match a filter."""
    for queue in range(2):
        partition = site.partition(queue)
        for name, subscription in partition.subscriptions.items():
            if (found := subscription.matching) and found.needs_leader:
                offsets = [site.offset(queue, each) for each in range(partition.published) if each % 3]
                wanted = union((each, each + 1) for each in offsets if found.cursor <= each < found.stop)
                span = (found.cursor, found.stop, tuple(wanted))
                site.send(encode_match_stored(MatchStored(partition.queue, 0, name, found.filter, *span)))


def _needed(standings):
    return [each for each in standings if each[2] not in {"settled", "discarded", "released"}]


def _counts(partition):
    """What must be equal without any renumbering."""
    bounds = partition.bounds
    return (
        partition.published,
        partition.backlog.messages,
        partition.backlog.message_bytes,
        (bounds.retained_messages, bounds.removed_messages, bounds.retained_bytes, bounds.truncatable),
        bool(bounds.deleted_end),
        [(each.unfinished, each.settled, each.discarded) for each in partition.subscriptions.values()],
    )
