"""Applies seeded random steps to raftq and to RabbitMQ, and compares every result and the state after each step.

The state is each queue's counts, and the messages that each of two connections holds. No model predicts it:
RabbitMQ is the reference. The steps avoid only what AMQP leaves open, and the cases of `DELIBERATE`.
"""

import itertools
import math
import random
import time
from contextlib import contextmanager
from dataclasses import dataclass, field

from celery_brokers import new_prefix
from comparisons import Difference, check_leftovers, exists
from kombu import Connection
from kombu_clients import Raised
from support.waiting import until

OURS, THEIRS = "raftq", "RabbitMQ"
EXCHANGE_TYPES = ("direct", "topic", "fanout")
KEYS = ("a", "b", "a.b", "b.a.b", "")
PATTERNS = (*KEYS, "#", "*", "a.*", "#.b", "*.#")
BODY_BYTES = 5
CONFIRMED = {"confirm_publish": True}
AMQP_ERRORS = ("NotFound", "PreconditionFailed", "ResourceLocked", "MessageNacked")

DELIBERATE = (
    *("Temporary queues", "`exclusive` queues", "Redeclaring", "Counts", "Priorities"),
    *("Crashed workers", "Requeuing to a full queue", "Unroutable messages"),
)
"""The rows of the manual's differences that the steps allow for. A comment names the row at each such place."""


@dataclass
class Declared:
    """A queue, and what the steps have done to it."""

    name: str
    options: dict
    declarer: int
    prefetches: dict = field(default_factory=dict)
    """For each connection that consumes, its prefetch."""
    channels: set = field(default_factory=set)
    """The connections that have a channel for it."""
    drains: bool = False
    """Whether its messages expire at once, by their own TTL."""
    is_redeclared: bool = False

    @property
    def arguments(self):
        return self.options.get("queue_arguments", {})

    @property
    def is_exclusive(self):
        return self.options.get("exclusive", False)

    @property
    def ends_with_its_consumers(self):
        return self.is_exclusive or self.options.get("auto_delete")  # kombu adds it to an exclusive queue.

    @property
    def is_permanent(self):
        return not self.ends_with_its_consumers and "x-expires" not in self.arguments

    @property
    def is_bounded(self):
        return "x-max-length" in self.arguments or "x-max-length-bytes" in self.arguments

    @property
    def has_short_ttl(self):
        return self.drains or self.arguments.get("x-message-ttl", math.inf) < 1000

    @property
    def is_quorum(self):
        return self.arguments.get("x-queue-type") == "quorum"


class Comparison:
    """One run. `logins` are the options of kombu's `Connection` to raftq, which are used in turn."""

    def __init__(self, logins, rabbitmq_url, processes, seed, pace):
        self.random = random.Random(seed)
        self.logins = itertools.cycle(logins)
        self.rabbitmq_url, self.processes, self.pace = rabbitmq_url, processes, pace
        self.prefix = new_prefix()
        self.queues = []
        self.ended = []
        """The temporary queues that RabbitMQ has deleted."""
        self.unreplaced = []
        self.held = [{}, {}]
        self.trace = []
        self.serial = 0

    # Calls and comparisons

    def name(self, stem):
        self.serial += 1
        return f"{self.prefix}{stem}{self.serial}"

    def differ(self, what, ours, theirs):
        lines = [*self.trace, f"{what} differs:", f"  {OURS}: {ours}", f"  {THEIRS}: {theirs}"]
        raise Difference("\n".join(lines).replace(self.prefix, ""))

    def call(self, broker, connection, method, *arguments, **options):
        return self.processes[connection].call(broker, method, *arguments, **options)

    def note(self, connection, method, arguments, options):
        shown = [*map(repr, arguments), *(f"{name}={value!r}" for name, value in options.items())]
        self.trace.append(f"connection {connection}: {method}({', '.join(shown)})")

    def both(self, connection, method, *arguments, **options):
        self.note(connection, method, arguments, options)
        ours, theirs = (self.call(broker, connection, method, *arguments, **options) for broker in (OURS, THEIRS))
        if ours != theirs:
            self.differ("the result", ours, theirs)
        # Otherwise a mistake in a step would pass, because it fails alike on both.
        assert not isinstance(theirs, Raised) or theirs.kind in AMQP_ERRORS, theirs
        return theirs

    def observe(self, broker, connection, method, *arguments):
        found = self.call(broker, connection, method, *arguments)
        if isinstance(found, Raised):
            raise Difference("\n".join([*self.trace, f"{method}{arguments} failed on {broker}: {found}"]))
        return found

    def state(self, broker):
        state = {}
        for connection in (0, 1):
            state[connection] = self.observe(broker, connection, "held")
        for queue in self.queues:
            observer = queue.declarer if queue.is_exclusive else self.serial % 2
            state[queue.name] = self.observe(broker, observer, "counts", queue.name)
            # Counts: raftq also counts a connection that only holds messages. A quorum queue sometimes does.
            holders = {each for each in (0, 1) if queue.name in state[each]} - queue.prefetches.keys()
            if holders and queue.is_quorum:
                del state[queue.name]["consumers"]
            elif holders and broker == THEIRS:
                state[queue.name]["consumers"] += len(holders)
        return state

    def is_at_rest(self, state):
        """Whether no message is about to expire or to reach a consumer."""
        for queue in self.queues:
            if state[queue.name]["messages"] and (queue.has_short_ttl or self.with_room(queue, state)):
                return False
        return True

    def with_room(self, queue, held):
        return [each for each, limit in queue.prefetches.items() if len(held[each].get(queue.name, ())) < limit]

    def agree(self, extra_seconds=0, also=lambda: True):
        """Wait until RabbitMQ is at rest, and raftq is in the same state."""
        deadline = time.monotonic() + self.pace.patience + extra_seconds
        theirs = self.state(THEIRS)
        while True:
            time.sleep(self.pace.pause)
            ours, earlier, theirs = self.state(OURS), theirs, self.state(THEIRS)
            if ours == theirs == earlier and self.is_at_rest(theirs):
                self.held = [theirs[0], theirs[1]]
                if also():
                    return
            if time.monotonic() > deadline:
                names = [name for name in theirs if ours[name] != theirs[name]] or theirs
                self.differ("the state", *({name: state[name] for name in names} for state in (ours, theirs)))
            time.sleep(0.01)

    def connect(self, connection):
        login = next(self.logins)
        options = {"visibility_timeout": self.pace.visibility_timeout} | login.get("transport_options", {})
        login = login | {"transport_options": options}
        self.note(connection, "connect", (), login)
        ours = self.call(OURS, connection, "connect", **login)
        theirs = self.call(THEIRS, connection, "connect", self.rabbitmq_url, transport_options=CONFIRMED)
        if ours != theirs:
            self.differ("the result", ours, theirs)

    def run(self, kinds, steps):
        """Declare a queue of each kind, and take the steps in a random order. A kind is the options of a `Queue`."""
        for connection in (0, 1):
            self.connect(connection)
        for kind in EXCHANGE_TYPES:
            self.declare_exchange(self.prefix + kind, kind)
        self.declare_exchange(self.prefix + "dlx", "topic")
        self.dead = self.declare({}, name=self.prefix + "dead")
        self.both(0, "call", "queue_bind", self.dead.name, self.prefix + "dlx", "#")
        for kind in kinds:
            self.declare(kind)
        self.agree()
        for step in self.random.sample(steps, len(steps)):
            self.fill_shared_queues()
            step(self)
            self.replace_ended_queues()
            self.agree()

    def finish(self, client, stored_prefix=""):
        """Compare the messages that are left, and the queues."""
        for connection in (0, 1):
            self.fill_shared_queues()
            self.close(connection)
            self.agree()
        for queue in self.queues:
            while self.both(queue.declarer, "get", queue.name, no_ack=True):
                pass
        for connection in (0, 1):
            self.both(connection, "close")
        with Connection(self.rabbitmq_url) as connection:
            channel = connection.default_channel
            deleted = [*self.ended, *(each for each in self.queues if each.is_exclusive)]
            until(lambda: not any(exists(channel, queue.name) for queue in deleted), every=0.2)
            # Temporary queues: a declaration makes an auto-delete queue wait a day for its next consumer.
            ended = [queue.name for queue in deleted if queue.is_exclusive or not queue.is_redeclared]
            permanent = [queue.name for queue in self.queues if queue.is_permanent]
            check_leftovers(client, self.rabbitmq_url, permanent=permanent, ended=ended, stored_prefix=stored_prefix)
            for queue in self.queues:
                channel.queue_delete(queue.name)

    # Choices

    def pick(self, condition=lambda queue: True):
        """A queue that meets the condition, or None."""
        found = [queue for queue in self.queues if condition(queue)]
        return self.random.choice(found) if found else None

    def user_of(self, queue):
        # `exclusive` queues: raftq would let another connection purge or delete it.
        return queue.declarer if queue.is_exclusive else self.random.randrange(2)

    def holds(self, connection, queue):
        return self.held[connection].get(queue.name, [])

    def is_unused(self, queue):
        return queue is not self.dead and not queue.channels

    def body(self):
        self.serial += 1
        return f"{self.serial:0{BODY_BYTES}}"

    def fill(self, queue):
        while self.with_room(queue, self.held):
            self.both(self.user_of(queue), "publish", self.body(), routing_key=queue.name)
            self.agree()

    def fill_shared_queues(self):
        """AMQP does not say which of two consumers gets a message, so at most one of them may have room."""
        for queue in self.queues:
            if len(queue.prefetches) > 1:
                self.fill(queue)

    # Steps: queues and bindings

    def anyone(self):
        return self.random.randrange(2)

    def declare_exchange(self, name, kind, **options):
        self.both(self.anyone(), "call", "exchange_declare", name, kind, auto_delete=False, **options)

    def declare(self, options, name=None):
        arguments = options.get("queue_arguments", {})
        if arguments:
            named = {key: value for key, value in arguments.items() if value in ("dlx", "dead")}
            options = options | {"queue_arguments": arguments | {key: self.prefix + named[key] for key in named}}
        queue = Declared(name or self.name("q"), options, declarer=self.anyone())
        self.both(queue.declarer, "declare", queue.name, **options)
        self.queues.append(queue)
        return queue

    @contextmanager
    def scratch_queue(self, options):
        """A queue for one step."""
        queue = self.declare(options)
        yield queue
        self.agree()
        for connection in queue.channels:
            self.both(connection, "close_channel", queue.name)
        self.both(queue.declarer, "call", "queue_delete", queue.name)
        self.queues.remove(queue)

    def replace_ended_queues(self):
        # Temporary queues: raftq keeps one for five more minutes, so its name is not used again.
        while self.unreplaced:
            self.declare(self.unreplaced.pop().options)

    def redeclare(self):
        # Redeclaring: with the same options, because raftq accepts some changes.
        queue = self.pick()
        self.both(self.anyone(), "declare", queue.name, **queue.options)
        queue.is_redeclared = True

    def bind(self, method="queue_bind"):
        # Several queues that dead-letter one message do so in no particular order.
        if queue := self.pick(lambda queue: not (queue.is_bounded or queue.has_short_ttl or queue is self.dead)):
            exchange, pattern = self.prefix + self.random.choice(EXCHANGE_TYPES), self.random.choice(PATTERNS)
            self.both(self.user_of(queue), "call", method, queue.name, exchange, pattern)

    def unbind(self):
        self.bind("queue_unbind")

    def purge(self):
        queue = self.pick()
        self.both(self.user_of(queue), "purge", queue.name)

    def delete(self):
        """Delete a queue, and declare it again. It must not inherit messages or bindings."""
        if queue := self.pick(self.is_unused):
            condition = self.random.choice([{}, {} if queue.is_quorum else {"if_empty": True}])
            if not self.both(self.user_of(queue), "call", "queue_delete", queue.name, **condition):
                self.both(self.anyone(), "counts", queue.name)
                queue.declarer = self.anyone()
                self.both(queue.declarer, "declare", queue.name, **queue.options)

    # Steps: messages

    def message(self):
        options = [{}, {"expiration": 600}, {"headers": {"own": [1, {"é": None}]}}]
        options.append({"correlation_id": "c", "reply_to": "r", "message_id": "m", "app_id": "a"})
        return self.random.choice(options)

    def publish(self):
        self.both(self.anyone(), "publish", self.body(), routing_key=self.pick().name, **self.message())

    def route(self):
        exchange, key = self.prefix + self.random.choice(EXCHANGE_TYPES), self.random.choice(KEYS)
        self.both(self.anyone(), "publish", self.body(), exchange=exchange, routing_key=key)

    def get(self):
        queue = self.pick()
        connection = self.user_of(queue)
        if connection not in queue.prefetches:  # Otherwise `with_room` would count the message.
            queue.channels.add(connection)
            self.both(connection, "get", queue.name, no_ack=self.random.random() < 0.2)

    def settle(self):
        held = [(each, queue) for each in (0, 1) for queue in self.queues if self.holds(each, queue)]
        if held:
            connection, queue = self.random.choice(held)
            outcome = self.random.choice(["ack", "ack_multiple", "reject", "requeue", "requeue"])
            if outcome == "requeue" and queue.is_bounded:
                outcome = "reject"  # Requeuing to a full queue: RabbitMQ would drop a message.
            index = self.random.randrange(len(self.holds(connection, queue)))
            self.both(connection, "settle", queue.name, index, outcome)

    # Steps: consumers, closes and crashes

    def consume(self):
        # A message with a short TTL may expire before or after a consumer gets it.
        queue = self.pick(lambda queue: not queue.has_short_ttl)
        if queue.prefetches and (queue is self.dead or queue.is_bounded):
            return
        connection = self.user_of(queue)
        if connection in queue.prefetches or self.holds(connection, queue):
            return
        self.fill(queue)
        queue.prefetches[connection] = self.random.choice([1, 2, 3])
        queue.channels.add(connection)
        self.both(connection, "consume", queue.name, prefetch_count=queue.prefetches[connection])

    def cancel(self):
        if queue := self.pick(lambda queue: queue.prefetches):
            connection = self.random.choice([*queue.prefetches])
            if queue.ends_with_its_consumers and len(queue.prefetches) == 1:
                self.close_channel(queue, connection)  # Its messages can no longer be settled.
                return
            self.both(connection, "cancel", queue.name)
            del queue.prefetches[connection]

    def before_requeuing(self, connection, queue):
        # Crashed workers: RabbitMQ would count the requeue. Requeuing to a full queue: it would drop a message.
        if (queue.is_quorum or queue.is_bounded) and self.holds(connection, queue):
            if queue.prefetches.pop(connection, None):
                self.both(connection, "cancel", queue.name)
            self.both(connection, "settle", queue.name, len(self.holds(connection, queue)) - 1, "ack_multiple")
            self.agree()

    def left(self, connection, queue):
        """Note that a connection's channel for a queue has ended."""
        queue.channels.discard(connection)
        was_consumer = queue.prefetches.pop(connection, None)
        if was_consumer and queue.ends_with_its_consumers and not queue.prefetches:
            self.end(queue)

    def end(self, queue):
        for connection in queue.channels:
            self.both(connection, "close_channel", queue.name)
        self.queues.remove(queue)
        self.ended.append(queue)
        self.unreplaced.append(queue)

    def close_channel(self, queue=None, connection=None):
        if queue := queue or self.pick(lambda queue: queue.channels):
            connection = self.random.choice(sorted(queue.channels)) if connection is None else connection
            self.before_requeuing(connection, queue)
            self.both(connection, "close_channel", queue.name)
            self.left(connection, queue)

    def recover(self):
        if queue := self.pick(lambda queue: queue.channels and not (queue.is_quorum or queue.is_bounded)):
            self.both(self.random.choice(sorted(queue.channels)), "recover", queue.name)

    def close(self, connection=None, *, is_killed=False):
        connection = self.anyone() if connection is None else connection
        for queue in self.queues:
            self.before_requeuing(connection, queue)
        if is_killed:
            self.note(connection, "SIGKILL", (), {})
            self.processes[connection].kill()
        else:
            self.both(connection, "close")
        self.reconnect(connection)

    def reconnect(self, connection):
        self.connect(connection)
        for queue in [*self.queues]:
            self.left(connection, queue)
            if queue in self.queues and queue.is_exclusive and queue.declarer == connection:
                self.end(queue)
                self.take_over(queue)

    def take_over(self, queue):
        """The next owner of an exclusive queue's name gets none of its messages or bindings."""
        until(lambda: self.call(THEIRS, 0, "counts", queue.name) == Raised("NotFound", ""))
        time.sleep(self.pace.pause)
        self.ended.remove(queue)
        self.unreplaced.remove(queue)
        self.declare(queue.options, name=queue.name)

    def crash(self):
        """Kill the connection that holds more messages."""
        connection = max((0, 1), key=lambda each: sum(map(len, self.held[each].values())))
        self.close(connection, is_killed=True)
        self.agree(extra_seconds=self.pace.visibility_timeout)
