"""The same seeded operations on queues that are left alone and on queues that are moved.

`Twins.step` does one operation at both sites, and `Twins.check` compares all that clients can see.
`MovingTwins` adds moves. Another kind of copy needs only to change `copy.group` and `copy.queues`.
"""

from random import Random

from queue_chosen import chosen_command
from queue_groups import Clock, Group, Transfer
from queue_random import KINDS
from queue_seeks import seek_command
from queue_site import Site
from queue_world import SECOND
from xxhash import xxh3_64_intdigest

from raftq.base.batch import Batch
from raftq.broker.queue import commands
from raftq.broker.queue.administration import operations, tick
from raftq.broker.queue.commands import SESSIONLESS, lease_commands, move_commands, subscription_commands
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_set_cursor
from raftq.broker.queue.commands.retention_commands import SetHold, encode_set_hold
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming import overflow, requeueing, session_commands
from raftq.broker.queue.ordering import key_fifos, message_groups
from raftq.broker.queue.replies import Published, Swept
from raftq.broker.queue.state import deliveries, operation_progress
from raftq.broker.queue.state.transit import VERIFIED
from raftq.broker.queue.structures import packed_rows
from raftq.errors import Busy, RaftqError
from raftq.log.machine import RetentionBound

QUEUE_KINDS = (
    *KINDS,
    {"semantics": "sqs", "message_ttl": 90},
    {"semantics": "sqs", "ordering": "key", "delay": 1},
    {"retain": "log", "backoff": 1},
    {"ordering": "timestamp", "reorder_window": 1, "retain": "log", "max_bytes": 3_000},
)
SUBSCRIPTIONS = ("default", "default", "default", "billing", "audit")
NEIGHBOUR = 99


def use_small_steps(monkeypatch):
    """A few messages are then enough for stored deliveries, and for work that takes many ticks."""
    for module, name, value in (
        (packed_rows, "CHUNK_ROWS", 8),
        (deliveries, "CROWDED", 0),
        (deliveries, "LOOSE_ROWS", 2),
        (deliveries, "LOOSE_SPANS", 2),
        (key_fifos, "LOOSE_MESSAGES", 4),
        (message_groups, "LOOSE_TURNS", 2),
        (tick, "STEP_WORK", 8),
        (operation_progress, "STEP_SPANS", 2),
        (overflow, "EVICTED_SPANS", 2),
        (session_commands, "REQUEUE_WORK", 2),
        (operations, "SORTED_AT_ONCE", 2),
    ):
        monkeypatch.setattr(module, name, value)


def use_same_draws(monkeypatch):
    """The log index decides whose timers go first, and the queue's id the jitter of a backoff."""
    monkeypatch.setattr(tick, "xxh3_64_intdigest", lambda _: 0)
    monkeypatch.setattr(requeueing, "xxh3_64_intdigest", lambda data: xxh3_64_intdigest(data[4:]))


def plain(reply):
    """The texts of errors name queues by id."""
    return (type(reply), reply.outcome) if isinstance(reply, RaftqError) else reply


class Twins:
    copy_site = Site

    def __init__(self, seed):
        self.draw, self.clock = Random(seed), Clock()
        self.original, self.copy = Site(Group(0, self.clock)), self.copy_site(Group(1, self.clock))
        self.groups = [self.copy.group]
        usual = {"delivery_limit": 3, "visibility_timeout": 6, "max_messages": 60, "dedup_window": 20}
        kinds = QUEUE_KINDS[seed % len(QUEUE_KINDS)], self.draw.choice(QUEUE_KINDS)
        self.configs = [QueueConfig.from_user({"partitions": 1} | usual | kind) for kind in kinds]
        self.number = self.shipped = 0
        self.clients, self.held, self.leases, self.sweeps = [], [], [], []
        self.retries = []
        """Recent requests, each with its client if it has one."""
        self.sequences = {}
        for queue in range(2):
            self.configure(queue)
        for _ in range(3):
            self.connect()

    def both(self, request):
        expected = plain(request(self.original))
        found = plain(request(self.copy))
        assert found == expected
        return expected

    def check(self):
        for queue in range(2):
            expected, found = self.original.visible(queue), self.copy.visible(queue)
            for name, value in expected.items():
                assert found[name] == value, name

    def actions(self):
        return {
            self.publish: 24,
            self.receive: 16,
            self.settle: 18,
            self.commit: 4,
            self.lease: 6,
            self.settle_leases: 5,
            self.retry: 8,
            self.pass_time: 12,
            self.reconnect: 4,
            self.subscribe: 3,
            self.sweep: 5,
            self.seek: 3,
            self.forward: 2,
            self.change_chosen: 4,
            self.mark: 3,
            self.retain: 3,
            self.open_producer: 1,
            self.update: 1,
        }

    def step(self):
        actions = self.actions()
        self.draw.choices(list(actions), list(actions.values()))[0]()

    def _next(self):
        self.number += 1
        return self.number

    def _where(self):
        return self.draw.choice((0, 0, 1)), self.draw.choice(SUBSCRIPTIONS)

    def _offset(self, queue):
        return self.draw.randrange(self.original.partition(queue).next_offset + 1)

    def _retriable(self, request, client=None):
        self.retries = [*self.retries[-5:], (client, request)]
        return self.both(request)

    def _operate(self, queue, encoder, **options):
        def request(site):
            return site.send(encoder(SESSIONLESS, queue=site.queues[queue], partition=0, **options))

        return self.both(request)

    def retry(self):
        recent = [each for client, each in self.retries if client in {None, *self.clients}]
        if recent:
            self.both(self.draw.choice(recent))

    # --- Producers ----------------------------------------------------------------------------

    def _options(self, config, count):
        draw = self.draw

        def column(*values):
            return [draw.choice(values) for _ in range(count)]

        options = {"keys": column(b"a", b"b", b"c", b"d")}
        if draw.random() < 0.3:
            options["dedup_hashes"] = [b"%16d" % draw.randrange(30) for _ in range(count)]
        if draw.random() < 0.3:
            options["expire"] = column(0, 4 * SECOND, 15 * SECOND)
        if config.priorities > 1:
            options["priorities"] = column(0, 1, 2)
        if config.ordering == "timestamp":
            options["times"] = [-draw.randrange(1, 3 * SECOND) for _ in range(count)]
        elif draw.random() < 0.25:
            options["due"] = column(0, 2 * SECOND, 9 * SECOND)
        return options

    def publish(self):
        (queue, _), producer = self._where(), self.draw.randrange(4)
        bodies = [b"%d" % self._next() * self.draw.randrange(20) for _ in range(self.draw.randint(1, 9))]
        epoch, sequence = self.sequences.get((queue, producer), (0, 0))
        options = self._options(self.configs[queue], len(bodies))
        if producer:
            options |= {"producer": producer, "epoch": epoch, "sequence": sequence}
        sent = {}

        def request(site):
            if site not in sent:
                sent[site] = site.batch(queue, bodies, **options)
            return site.send(b"\x01", sent[site])

        reply = self.both(request)
        if producer and isinstance(reply, Published):
            self.sequences[queue, producer] = (epoch, sequence + len(bodies))
            self._retriable(request)

    def open_producer(self):
        (queue, _), producer, opener = self._where(), self.draw.randint(1, 3), 9 + self._next()
        known = {"epoch": self.sequences.get((queue, producer), (0, 0))[0], "opener": opener}
        reply = self._retriable(
            lambda site: site.send(commands.encode_open_producer(site.queues[queue], 0, producer, **known))
        )
        self.sequences[queue, producer] = (reply.epoch, reply.last_sequence + 1)

    # --- Consumers ----------------------------------------------------------------------------

    def connect(self):
        self.clients.append(len(self.original.sessions))
        self.both(Site.open)

    def receive(self):
        draw = self.draw
        client = draw.choice(self.clients)
        arguments = (client, self._next(), *self._where(), draw.choice((1, 2, 5, 40)))
        options = {"prefetch": draw.random() < 0.4, "visibility_us": draw.choice((0, SECOND, 60 * SECOND))}
        found = self._retriable(lambda site: site.receive(*arguments, **options), client)
        if isinstance(found, list):
            self.held = [*self.held[-12:], *((client, each) for each in found)]

    def _chosen(self):
        """A client, a command number, a delivery that it may hold, and some of its messages."""
        self.held = [each for each in self.held if each[0] in self.clients]
        if not self.held:
            return None
        client, delivery = self.held[at := self.draw.randrange(len(self.held))]
        ranges = delivery.ranges
        if self.draw.random() < 0.4:
            del self.held[at]
        else:
            start = self.draw.randrange(*self.draw.choice(ranges)[:2])
            ranges = [(start, start + self.draw.randint(1, 2))]
        return client, self._next(), delivery, ranges

    def settle(self):
        draw = self.draw
        nack = {
            "delay_us": draw.choice((0, 0, 3 * SECOND)),
            "reason": draw.choice(("", "no route")),
            "count": draw.random() < 0.8,
            "reject": draw.random() < 0.3,
        }
        encoder, options = draw.choice(
            [(commands.encode_ack, {}), (commands.encode_nack, nack)] * 3
            + [(commands.encode_start, {}), (commands.encode_extend, {"visibility_us": 9 * SECOND})]
        )
        if chosen := self._chosen():
            self._retriable(lambda site: site.settle(encoder, *chosen, **options), chosen[0])

    def commit(self):
        outputs = [b"%d" % self._next() for _ in range(self.draw.randrange(3))]
        if chosen := self._chosen():
            self._retriable(lambda site: site.commit(*chosen, outputs), chosen[0])

    def lease(self):
        where, visibility = self._where(), self.draw.choice((-1, -1, 0, SECOND))
        arguments = (*where, self.draw.randint(1, 10), visibility, b"%16d" % self._next())
        found = self._retriable(lambda site: site.lease(*arguments))
        if found and isinstance(found, list):
            self.leases = [*self.leases[-4:], (where, found)]

    def settle_leases(self):
        if self.leases:
            where, found = self.draw.choice(self.leases)
            action = self.draw.choice((lease_commands.ACK, lease_commands.ACK, lease_commands.PURGE, 0, 5 * SECOND))
            changes = [(*each[:2], action) for each in found if self.draw.random() < 0.7]
            self.both(lambda site: site.settle_leases(*where, changes))

    def reconnect(self):
        client, ending = self.draw.choice(self.clients), self.draw.randrange(3)
        if not ending:
            self.both(lambda site: site.attach(client))
            return
        # A session and each of its guests take a step of their own, so only the end is the same.
        self.catch_up()
        self.both(lambda site: site.release(client, goodbye=ending == 2))
        self.while_requeueing()
        self.catch_up()
        self.clients.remove(client)
        self.connect()

    def while_requeueing(self):
        """Called while ticks have yet to finish a release."""

    # --- Time ---------------------------------------------------------------------------------

    def tick(self):
        for group in self.groups:
            if group is not self.copy.group:
                group.tick()
        self.both(lambda site: [each.ranges for each in site.group.tick().redriven])

    def catch_up(self):
        for group in self.original.group, *self.groups:
            group.tick()
            while group.state.shared.unfinished_tick:
                group.tick()

    def pass_time(self):
        micros = self.draw.choice((1, 1, 1, SECOND // 3, SECOND, SECOND, 3 * SECOND, 7 * SECOND))
        self.clock.now += micros
        if self.draw.random() < 0.1:
            self.both(lambda site: site.group.change_leader(micros))
        self.tick()

    # --- Operators ----------------------------------------------------------------------------

    def configure(self, queue):
        version, config = self._next(), self.configs[queue]
        return self.both(lambda site: site.send(commands.encode_configure(site.queues[queue], 0, version, config)))

    def update(self):
        queue, _ = self._where()
        options = {"max_messages": (25, 60, None), "message_ttl": (None, 30), "delivery_limit": (1, 5)}
        name = self.draw.choice(list(options))
        self.configs[queue] = self.configs[queue].updated({name: self.draw.choice(options[name])})
        self.configure(queue)

    def subscribe(self):
        queue, name = self._where()
        if name != "default" and self.draw.random() < 0.3:
            self._operate(queue, commands.encode_unsubscribe, subscription=name)
            return
        options = {
            "subscription": self.draw.choice(SUBSCRIPTIONS[-2:]),
            "start": self.draw.choice(("earliest", "earliest", "latest")),
            "expires_us": self.draw.choice((0, 20 * SECOND)),
        }
        self._operate(queue, commands.encode_subscribe, **options)

    def change_chosen(self):
        queue, name = self._where()
        end = self.original.partition(queue).next_offset + 1
        chosen = dict.fromkeys(self.draw.choices(range(max(end - 20, 0), end), k=3))
        request, skips = self._next(), self.draw.random() < 0.5

        def send(site):
            offsets = dict.fromkeys(site.offset(queue, each) for each in chosen)
            return site.send(chosen_command(site.partition(queue), name, offsets, request, skips=skips))

        self._retriable(send)

    def sweep(self):
        draw = self.draw
        if not self.sweeps or draw.random() < 0.5:
            action = draw.choice(
                (
                    subscription_commands.PURGE,
                    subscription_commands.PURGE_DEAD,
                    subscription_commands.COUNT_DEAD,
                    *[subscription_commands.REDRIVE] * 3,
                )
            )
            self.sweeps = [*self.sweeps[-2:], (*self._where(), self._next(), action)]
            (queue, *fields), phase = self.sweeps[-1], subscription_commands.START
        else:
            (queue, *fields), phase = (
                draw.choice(self.sweeps),
                draw.choice((subscription_commands.POLL, subscription_commands.CLOSE)),
            )

        def request(site):
            reply = site.send(
                subscription_commands.encode_sweep(subscription_commands.Sweep(site.queues[queue], 0, *fields, phase))
            )
            if isinstance(reply, Swept):
                # Adjacent ranges may or may not be joined.
                return reply[:2], [[at for span in each.ranges for at in range(*span)] for each in reply.redriven]
            return reply

        self.both(request)

    def seek(self):
        queue, name = self._where()
        target = self.draw.choice((0, self._offset(queue)))
        self.both(lambda site: site.send(seek_command(site.partition(queue), name, site.position(queue, target))))

    def forward(self):
        self.shipped += self.draw.randrange(2)
        (queue, name), shipment = self._where(), DeadLetterShipment(NEIGHBOUR, 0, self.shipped)
        start = self._offset(queue)
        count = self.draw.randrange(2)

        def request(site):
            ranges = [site.range(queue, start, start + 9)] * count
            return site.send(encode_forward(site.queues[queue], 0, name, shipment, ranges))

        self.both(request)

    def mark(self):
        """Set a cursor or a hold, or cancel scheduled messages."""
        (queue, name), kind = self._where(), self.draw.randrange(3)
        offset = self._offset(queue)
        is_set = not kind or self.draw.choice((True, False))

        def request(site):
            where = {"queue": site.queues[queue], "partition": 0}
            position = site.position(queue, offset) if is_set else None
            if not kind:
                offsets = [site.offset(queue, each) for each in range(offset, offset + 20)]
                return site.send(encode_cancel(SESSIONLESS, **where, offsets=offsets))
            if kind == 1:
                return site.send(encode_set_cursor(SESSIONLESS, **where, cursor=name, offset=position))
            return site.send(encode_set_hold(SetHold(*where.values(), name, position)))

        self.both(request)

    def retain(self):
        (queue, _), expires = self._where(), self.draw.random() < 0.4
        offset = self._offset(queue) if expires else None

        def request(site):
            bound = site.position(queue, offset) if expires else site.partition(queue).bounds.needed_from
            machine, bounds = site.group.machine, (RetentionBound(site.queues[queue], 0, bound),)
            if expires:
                return site.send(machine.expire_command(bounds))
            reply = site.send(machine.release_command(site.group.index, bytes(16), bounds))
            return reply if isinstance(reply, RaftqError) else reply.messages

        self.both(request)


class MovingTwins(Twins):
    """The copy moves among three groups, each of which has another queue and its consumers."""

    def __init__(self, seed):
        super().__init__(seed)
        self.moves, self.sent, self.outcomes = 0, [], []
        for origin in (2, 3):
            skew = self.draw.choice((0, 0, 3 * SECOND, -3_000 * SECOND, 100_000 * SECOND))
            self.groups.append(Group(origin, self.clock, skew=skew, index=self.draw.choice((0, 5_000))))
            self._add_neighbour(self.groups[-1])

    def _add_neighbour(self, group):
        site, config = (Site(group), QueueConfig.from_user({"partitions": 1, "visibility_timeout": 40_000}))
        site.queues[0] = NEIGHBOUR
        site.send(commands.encode_configure(NEIGHBOUR, 0, 1, config))
        site.send(b"\x01", site.batch(0, [b""] * 30))
        site.open()
        for number in range(1, self.draw.randrange(30)):
            site.receive(0, number, 0, "default", 1)

    def actions(self):
        return super().actions() | {self.move: 5, self.disturb: 4}

    def while_requeueing(self):
        if self.draw.random() < 0.5:
            self.move(is_quick=True)

    def disturb(self):
        """Restart a group, or send it a command of this move or an earlier one again."""
        if self.draw.random() < 0.15:
            self.draw.choice(self.groups).restart()
        elif self.sent:
            transfer = self.draw.choice(self.draw.choice((self.sent, self.sent[-4:])))
            if transfer.sent:
                group, arguments = self.draw.choice(transfer.sent)
                group.send(*arguments)

    def move(self, *, is_quick=False):
        """Clients go on during the copy, unless it `is_quick`."""
        draw, site = self.draw, self.copy
        target = draw.choice([each for each in self.groups if each is not site.group])
        self.moves += 1
        queues = self._new_queues(target) if self._may_export() and draw.random() < 0.15 else site.queues
        transfers = [
            Transfer(self.moves, site.group, target, old, new_queue=new)
            for old, new in zip(site.queues, queues, strict=True)
        ]
        self.sent += transfers
        steps = self._steps(transfers, is_quick=is_quick or queues is not site.queues)
        limit, self._fenced_at = draw.choice((None, None, None, draw.randrange(24))), None
        for done, _ in enumerate(steps):
            if done == limit:
                self._cancel(transfers)
                break
            if draw.random() < 0.3:
                self.disturb()
        else:
            self._switch(transfers, queues)
        if self._fenced_at is not None:
            self.original.group.change_leader(self.clock.now - self._fenced_at)

    def _may_export(self):
        subscriptions = [each for n in range(2) for each in self.copy.partition(n).subscriptions.values()]
        return not any(each.dead.shipment for each in subscriptions)

    def _new_queues(self, target):
        queues = [100 + 2 * self.moves, 101 + 2 * self.moves]
        for at, queue in enumerate(queues):
            target.send(commands.encode_configure(queue, 0, 1, self.copy.partition(at).config))
        return queues

    def _steps(self, transfers, *, is_quick):
        draw = self.draw
        for each in transfers:
            yield
            assert each.begin().phase
        for _ in range(0 if is_quick else draw.randrange(3)):
            yield self._copy(draw.choice(transfers), draw.randrange(20))
            draw.choice((self.publish, self.receive, self.settle, self.pass_time, self.retain))()
        for each in transfers:
            assert each.fence().phase
        self._fenced_at = self.clock.now
        for each in transfers:
            yield self._wait(each, 0 if is_quick else draw.choice((0, 20_000, 4 * SECOND)))
            yield self._copy(each, None)
            data, stream = each.encoded_state(), 0
            while each.transit.phase != VERIFIED:
                stream += 1
                # A new leader of the source may begin another stream.
                stop = draw.choice((None, None, None, len(data) // 2))
                yield from each.state_steps(data[:stop], stream, draw.choice((700, 5_000, 1 << 18)))
                if (each.transit.stream, each.transit.size) == (stream, len(data)):
                    if draw.random() < 0.5:
                        yield each.load(stream)
                    assert each.verify(stream).phase
        yield

    def _copy(self, transfer, most):
        """The source may have compacted what is settled."""
        settled = transfer.source.machine.settled
        transfer.copy(
            [
                (batch, stop)
                for batch, stop in transfer.uncopied()[:most]
                if settled(transfer.queue, 0, batch.base_offset, stop) != [(batch.base_offset, stop)]
                or self.draw.random() < 0.5
            ]
        )

    def _wait(self, transfer, micros):
        """Nothing happens to a fenced partition, as in a group without a leader."""
        self.clock.now += micros
        for group in self.groups:
            group.tick()
        body = self.copy.batch(self.copy.queues.index(transfer.queue), [b""])
        assert isinstance(transfer.source.send(b"\x01", body), Busy)
        assert isinstance(transfer.target.send(b"\x01", body), RaftqError)

    def _cancel(self, transfers):
        self.outcomes.append("cancelled" if self._fenced_at is None else "unfenced")
        steps = [step for each in transfers for step in (each.abort, each.unfence)]
        if self.draw.random() < 0.5:
            steps.insert(0, lambda: transfers[0].send(transfers[0].source, move_commands.LOAD))
        for step in self.draw.sample(steps, len(steps)):
            assert step().phase
            self.disturb()
        for each in transfers:  # These may have been on their way.
            each.fence()
            each.begin()
            if each.new_queue != each.queue:
                each.target.send(b"\x01", Site.batch(_at(each.target, each.new_queue), 0, [b""], times=[1]))

    def _switch(self, transfers, queues):
        self.outcomes.append("switched" if queues is self.copy.queues else "exported")
        for step in [each.activate for each in transfers] + [each.depart for each in transfers]:
            assert step().phase
            self.disturb()
        if queues is not self.copy.queues:
            self.retries.clear()  # They name the old queues.
        self.copy.group, self.copy.queues = transfers[0].target, queues

    def check(self):
        super().check()
        for queue in range(2):
            partition = self.copy.partition(queue)
            expected, found = _bodies(self.original, queue), _bodies(self.copy, queue)
            for offset, body in expected.items():
                there = self.copy.offset(queue, offset)
                assert found.get(there) == body or partition.is_gone(there, there + 1)
            hosts = [each for each in self.groups if each.machine.has_queue(partition.queue)]
            assert hosts == [self.copy.group]


def _at(group, queue):
    site = Site(group)
    site.queues[0] = queue
    return site


def _bodies(site, queue):
    partition = site.partition(queue)
    return {
        offset: body
        for batch, stop in site.group.stored[partition.queue, 0, partition.arrival]
        if stop > partition.bounds.needed_from
        for offset, body in enumerate(Batch(batch.data).bodies(), batch.base_offset)
    }
