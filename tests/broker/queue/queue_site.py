"""Two colocated queues and their clients, wherever the queues are. Requests are relayed as a server does.

Everything that a `Site` returns is independent of the group: times are the clock's, queues are 0 and 1,
sessions are their clients, and deliveries are numbered in the order of their creation.
"""

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.commands.move_commands import OpenGuest, encode_open_guest
from raftq.broker.queue.moving.guests import guest_id
from raftq.broker.queue.replies import Committed, PartlySettled
from raftq.errors import RaftqError


def joined(ranges):
    """Joins equal neighbours. Where a release in steps has split a span is of no consequence."""
    found = []
    for start, stop, *rest in ranges:
        is_next = found and found[-1][1:] == (start, *rest)
        found.append((found.pop()[0] if is_next else start, stop, *rest))
    return found


class Session:
    """A client's session, which stays in the group where it was opened."""

    def __init__(self, group):
        self.group = group
        self.id = group.send(commands.encode_open_session()).session
        self.attachment = 0


class Site:
    def __init__(self, group):
        self.group = group
        self.queues = [1, 2]
        self.sessions = []
        self._deliveries = [0]
        """The id of each delivery, by its number."""
        self._numbers = {0: 0}

    def send(self, header, body=b"", rest=()):
        first = self.group.state.shared.next_delivery
        reply = self.group.send(header, body, rest)
        for delivery in range(first, self.group.state.shared.next_delivery):
            assert delivery not in self._numbers, "a delivery id is used twice"
            self._numbers[delivery] = len(self._deliveries)
            self._deliveries.append(delivery)
        return reply

    def time(self, log_time):
        return log_time and log_time - self.group.skew

    def partition(self, queue):
        return self.group.state.partitions[self.queues[queue], 0]

    def offset(self, queue, offset):
        """The offset in the group of a message that the site calls `offset`."""
        return offset

    def position(self, queue, offset):
        """The same for a place before that message."""
        return offset

    def range(self, queue, start, stop):
        return self.offset(queue, start), self.offset(queue, stop)

    def batch(self, queue, bodies, **options):
        """`times`, `due` and `expire` are relative to now."""
        for name in options.keys() & {"times", "due", "expire"}:
            options[name] = [each and self.group.now + each for each in options[name]]
        return encode(bodies, queue=self.queues[queue], partition=0, **options)

    # --- Sessions -----------------------------------------------------------------------------

    def open(self):
        self.sessions.append(Session(self.group))

    def _guest(self, client, queue):
        session = self.sessions[client]
        return guest_id(session.group.origin, session.id, self.queues[queue], 0)

    def _open_guest(self, client, queue):
        session = self.sessions[client]
        where = (self.queues[queue], 0, session.group.origin, session.id)
        return self.send(encode_open_guest(OpenGuest(*where, session.attachment, 0))).session

    def _serving(self, client, queue, number):
        """The session here that takes a numbered command."""
        session, machine = self.sessions[client], self.group.machine
        is_retry = machine.knows_number(self._guest(client, queue), number)
        return self._open_guest(client, queue) if is_retry or session.group is not self.group else session.id

    def _all_of(self, client):
        """Its guests, and then its session, each with its group."""
        session = self.sessions[client]
        guests = self.group.machine.guests_of(session.group.origin, session.id)
        return [*((self.group, each.id) for each in guests), (session.group, session.id)]

    def client_of(self, holder):
        if not holder:
            return None
        guest = self.group.state.sessions[holder].guest
        key = guest[:2] if guest else (self.group.origin, holder)
        return [(each.group.origin, each.id) for each in self.sessions].index(key)

    def attach(self, client):
        session = self.sessions[client]
        session.attachment += 1
        held = [
            self._delivery(each)
            for group, number in self._all_of(client)
            for each in group.send(commands.encode_attach(number, session.attachment, 0)).held
        ]
        return sorted(held)

    def release(self, client, *, goodbye):
        for group, number in self._all_of(client):
            attachment = self.sessions[client].attachment
            group.send(commands.encode_release(number, attachment, goodbye=goodbye))

    def _by(self, client, session, number):
        return session, self.sessions[client].attachment, number, max(number - 30, 0)

    # --- Deliveries ---------------------------------------------------------------------------

    def _delivery(self, found):
        suspicions = found.suspicions or [0] * len(found.ranges)
        failures = found.failures or [each.delivery_count - 1 for each in found.ranges]
        rows = zip(found.ranges, suspicions, failures, strict=True)
        ranges = [(*each, *more) for each, *more in rows]
        return found._replace(
            delivery=self._numbers[found.delivery],
            queue=self.queues.index(found.queue),
            deadline=self.time(found.deadline),
            ranges=joined(ranges),
            suspicions=(),
            failures=(),
        )

    def receive(self, client, number, queue, subscription, messages, **options):
        by = self._by(client, self._serving(client, queue, number), number)
        taker = commands.DeliverRequest(*by, self.queues[queue], subscription, messages, **options)
        (result,) = self.send(commands.encode_deliver([taker])).results
        return result.error or [self._delivery(each) for each in result.deliveries]

    def _items(self, delivery, ranges):
        where = (self.queues[delivery.queue], 0, delivery.subscription)
        return [
            (*where, self._deliveries[delivery.delivery], *self.range(delivery.queue, *each[:2])) for each in ranges
        ]

    def _home(self, client, queue):
        """The client's own group, unless the queue has left its cluster."""
        group, key = self.sessions[client].group, (self.queues[queue], 0)
        return group if key in group.state.partitions or key in group.state.transits else None

    def settle(self, encoder, client, number, delivery, ranges, **options):
        def header(session):
            return encoder(self._by(client, session, number), self._items(delivery, ranges), **options)

        home = self._home(client, delivery.queue)
        reply = home and home.send(header(self.sessions[client].id))
        if reply is None or isinstance(reply, PartlySettled):
            reply = self.send(header(self._open_guest(client, delivery.queue)))
        return reply if isinstance(reply, RaftqError) else [each[3:] for each in reply.stale]

    def commit(self, client, number, delivery, ranges, outputs):
        """Acknowledge, and publish each of `outputs` to the other queue."""
        rest = [(b"\x01", self.batch(1 - delivery.queue, [each], times=[1])) for each in outputs]
        stamps = [encode_stamp(1, 0, 0, 1)] * len(rest)
        group, session = self.sessions[client].group, self.sessions[client].id
        if not group.machine.knows_number(session, number):
            group, session = self.group, self._serving(client, delivery.queue, number)
        header = encode_commit(self._by(client, session, number), self._items(delivery, ranges), stamps)
        reply = group.send(header, b"", rest)
        return [each[2:] for each in reply.published] if isinstance(reply, Committed) else reply

    def lease(self, queue, subscription, messages, visibility, request):
        key = b"%16d" % self.group.origin
        command = lease_commands.TakeLeases(self.queues[queue], subscription, messages, visibility, request, key)
        reply = self.send(lease_commands.encode_take(command))
        if isinstance(reply, RaftqError):
            return reply
        return [
            (self._numbers[delivery], offset, count, self.time(deadline), self.time(first))
            for _, delivery, offset, count, deadline, first in reply.leases
        ]

    def settle_leases(self, queue, subscription, changes):
        rows = [
            lease_commands.LeaseChange(0, self._deliveries[number], self.offset(queue, offset), action)
            for number, offset, action in changes
        ]
        command = lease_commands.SettleLeases(self.queues[queue], subscription, tuple(rows))
        return self.send(lease_commands.encode_settle(command))

    # --- State --------------------------------------------------------------------------------

    def _standing(self, found):
        time, numbers = self.time, self._numbers
        attempts = [
            (numbers[delivery], time(since), time(ended), outcome, error)
            for delivery, _, since, ended, outcome, error in found.attempts
        ]
        return found._replace(
            since=time(found.since),
            until=time(found.until),
            delivery=numbers[found.delivery],
            session=self.client_of(found.session),
            attempts=attempts,
        )

    def visible(self, queue):
        """What queries tell about a queue."""
        machine, where = self.group.machine, (self.queues[queue], 0)
        stats, partition = machine.describe(*where), self.partition(queue)
        standings = machine.standings(*where, 0, stats.next_offset)
        return {
            "counts": stats._replace(queue=0, version=0, sessions=0, statuses=()),
            "next": [
                (each.first_ready, self.time(each.next_due), self.time(each.next_expiry)) for each in stats.statuses
            ],
            "messages": {name: joined(map(self._standing, found)) for name, found in standings.items()},
            "outcomes": [(each.discarded, each.released) for each in partition.subscriptions.values()],
            "shipments": [each.dead.shipment for each in partition.subscriptions.values()],
            "cursors": machine.cursors(*where),
            "holds": partition.holds,
            "deleted": machine.deleted_with(where[0]),
            "settled": machine.settled(*where, 0, stats.next_offset),
            "undelivered": machine.undelivered(*where, 0),
        }
