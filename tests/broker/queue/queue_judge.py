"""A judge of queues that keep an order, hold back, expire, deduplicate or make room.

It keeps every message by itself, follows what the machine hands out, and says of each step whether it
was lawful: nothing early, nothing late, nothing twice, nothing out of order, and every message in the
one state in which it must be. What is lawful is written down message by message, without ranges.
"""

from dataclasses import dataclass

from queue_world import QUEUE, SECOND, CheckedQueue, Client, offsets

from raftq.base.batch import dedup_hash
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.errors import QueueFull, RaftqError

LIMIT, VISIBILITY, DEDUP = 3, 10 * SECOND, 30 * SECOND
OPEN = ("ready", "delayed", "in_flight")


@dataclass
class Message:
    """One message, and what was said of it when it was published."""

    offset: int
    key: bytes | None
    level: int
    time: int
    due: int
    ends: int
    state: str = "ready"
    failures: int = 0
    delivery: int = 0
    tried: bool = False
    """Handed out before: if it is delayed, then because it was given back."""


class Judge:
    """One queue with one subscription, and two consumers."""

    def __init__(self, **options):
        self.options = options
        self.world = CheckedQueue(delivery_limit=LIMIT, visibility_timeout=10, dedup_window=30, **options)
        self.config = self.world.config
        self.clients = [Client(self.world) for _ in range(2)]
        self.messages = []
        self.ids = {}
        self.deliveries = {}
        self.cancelled = set()
        self.given_lower = 0

    @property
    def now(self):
        return self.world.now

    def of(self, state):
        return [message for message in self.messages if message.state == state]

    def unfinished(self):
        return [message for message in self.messages if message.state in OPEN]

    # --- What is done -------------------------------------------------------------------------

    def publish(self, wishes):
        """One batch; a wish has key, priority, delay, ttl, id and age, each perhaps None."""
        by_time = self.config.ordering == "timestamp"
        now, window = self.now, self.config.reorder_window_us
        reply = self.world.publish(
            bodies=[b"x" * 10] * len(wishes),
            keys=[wish["key"] for wish in wishes],
            times=[now - wish["age"] for wish in wishes],
            due=None if by_time else [wish["delay"] and now + wish["delay"] for wish in wishes],
            expire=[wish["ttl"] and now + wish["ttl"] for wish in wishes],
            priorities=[wish["priority"] for wish in wishes] if self.config.priorities > 1 else None,
            dedup_hashes=[wish["id"] and dedup_hash(wish["id"]) for wish in wishes],
        )
        if isinstance(reply, RaftqError):
            assert isinstance(reply, QueueFull)
            held = len(self.unfinished())
            if self.config.overflow != "reject":
                held -= len(self.of("ready"))
            assert held + len(wishes) > self.config.max_messages
            return
        assert reply.base_offset == len(self.messages)
        self.ids = {key: known for key, known in self.ids.items() if known[1] + DEDUP > now}
        repeated = []
        for position, wish in enumerate(wishes):
            offset = len(self.messages)
            time = min(now - wish["age"], now + window)
            due = time + window if by_time else now + (wish["delay"] or self.config.delay_us)
            ends = [end for end in (wish["ttl"], self.config.message_ttl_us) if end]
            level = min(wish["priority"], self.config.priorities - 1)
            message = Message(offset, wish["key"], level, time, due, now + min(ends) if ends else 1 << 62)
            message.state = "delayed" if due > now else "ready"
            if by_time and time < now - window:
                message.state = "dead"
            if wish["id"] is not None:
                first, _ = self.ids.setdefault(wish["id"], (offset, now))
                if first != offset:
                    repeated.append((position, first))
                    message.state = "discarded"
            self.messages.append(message)
        assert reply.repeated == tuple(repeated)
        self.make_room()

    def make_room(self):
        if not self.config.max_messages:
            return
        over = max(len(self.unfinished()) - self.config.max_messages, 0)
        assert over == 0 or self.config.overflow != "reject"
        dropped = self.of("ready")[:over]
        assert len(dropped) == over, "admitted without room"
        for message in dropped:
            message.state = "dead" if self.config.overflow == "dead_letter" else "discarded"

    def receive(self, client, wanted):
        reply = self.clients[client].receive(wanted)
        if not reply:
            assert not self.free()
            return
        (delivery,) = reply
        given = [self.messages[offset] for offset in offsets(*delivery.ranges)]
        assert all(message.state == "ready" for message in given)
        assert len(given) == min(wanted, len(self.free()))
        self.check_order(given)
        for message in given:
            message.state, message.delivery, message.tried = "in_flight", delivery.delivery, True
        self.deliveries[delivery.delivery] = (delivery, self.now + VISIBILITY)

    def free(self):
        """What could be handed out now, if one asked for all."""
        ready = self.of("ready")
        if self.config.ordering != "key":
            return ready
        closed = {message.key: message.offset for message in reversed(self.unfinished()) if message.state != "ready"}
        # A lane is closed behind what waits for its time, and as a whole while something is out.
        out = {message.key for message in self.unfinished() if self.is_out(message)}
        return [
            message for message in ready if message.key not in out and message.offset < closed.get(message.key, 1 << 62)
        ]

    @staticmethod
    def is_out(message):
        return message.state == "in_flight" or (message.state == "delayed" and message.tried)

    def check_order(self, given):
        free = self.free()
        left = [message for message in free if message not in given]
        if self.config.ordering == "key":
            for key in {message.key for message in given}:
                mine = [message.offset for message in given if message.key == key]
                assert mine == [message.offset for message in free if message.key == key][: len(mine)]
        if self.config.ordering == "timestamp":
            order = [(message.time, message.offset) for message in given]
            assert order == sorted(order)
            assert not left or max(order) < min((each.time, each.offset) for each in left)
        elif self.config.priorities > 1 and self.config.ordering == "arrival":
            levels = [message.level for message in given]
            assert levels == sorted(levels, reverse=True)
            highest = max(message.level for message in free)
            lower = sum(level < highest for level in levels)
            if any(message.level == highest for message in left):
                # Every tenth is for lower levels, counted through all receives.
                assert lower <= len(given) // 10 + 1

    def settle(self, how, which, low, length, **options):
        """Some messages of one of the last deliveries."""
        if not self.deliveries:
            return
        delivery, _ = list(self.deliveries.values())[-1 - which % min(len(self.deliveries), 4)]
        held = offsets(*delivery.ranges)
        start = sorted(held)[low % len(held)]
        stop = start + 1 + length
        chosen = [
            message
            for message in self.messages[start:stop]
            if message.state == "in_flight" and message.delivery == delivery.delivery
        ]
        getattr(self.clients[0], how)(delivery, (start, stop), **options)
        if how == "ack":
            for message in chosen:
                message.state = "settled"
        elif options.get("reject"):
            for message in chosen:
                message.state = "dead"
        else:
            self.give_back(chosen, counts=options["count"], delay=options["delay_us"])

    def give_back(self, messages, *, counts, delay=0):
        behind = []
        if self.config.ordering == "key":
            behind = [
                other
                for other in self.of("in_flight")
                if other not in messages
                and any(
                    other.key == message.key and other.delivery == message.delivery and other.offset > message.offset
                    for message in messages
                )
            ]
        for message in messages:
            message.failures += counts
            if counts and message.failures >= LIMIT:
                message.state = "dead"
            else:
                self.come_back(message, self.now + delay)
        for message in behind:
            self.come_back(message, 0)

    def come_back(self, message, due):
        if message.ends <= self.now:
            self.expire(message)
        else:
            message.state = "delayed" if due > self.now else "ready"
            message.due = due

    def expire(self, message):
        message.state = "discarded" if self.config.on_expiry == "discard" else "dead"

    def pass_time(self, seconds):
        self.world.tick(seconds)
        # One thing after the other, as it was due.
        for _, kind, subject in sorted(self.what_is_due(), key=lambda row: row[:2]):
            if kind == 0:
                held = [m for m in self.of("in_flight") if m.delivery == subject]
                self.give_back(held, counts=True)
            elif kind == 1 and self.messages[subject].state == "delayed":
                self.messages[subject].state = "ready"
            elif kind == 2 and self.messages[subject].state in {"ready", "delayed"}:
                self.expire(self.messages[subject])
        live = {message.delivery for message in self.of("in_flight")}
        self.deliveries = {number: found for number, found in self.deliveries.items() if number in live}

    def what_is_due(self):
        rows = [(until, 0, number) for number, (_, until) in self.deliveries.items()]
        rows += [(message.due, 1, message.offset) for message in self.of("delayed")]
        rows += [(message.ends, 2, message.offset) for message in self.unfinished()]
        return [row for row in rows if row[0] <= self.now]

    def cancel(self, which):
        """One that waits for its time, or any other: then nothing happens."""
        if not self.messages:
            return
        message = self.messages[-1 - which % min(len(self.messages), 12)]
        waits = message.state == "delayed" and not message.tried
        reply = self.world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[message.offset]))
        # Who asks again is told the same.
        assert reply.count == (waits or message.offset in self.cancelled)
        if waits:
            message.state = "discarded"
            self.cancelled.add(message.offset)

    # --- What must hold -----------------------------------------------------------------------

    def check(self):
        stats = self.world.stats()
        found = {state: getattr(stats, state) for state in (*OPEN, "settled", "dead", "discarded")}
        assert found == {state: len(self.of(state)) for state in found}
        dead = [letter.offset for letter in self.world.dead(limit=10_000)]
        assert dead == [message.offset for message in self.of("dead")]
        if self.config.max_messages:
            assert len(self.unfinished()) <= self.config.max_messages
