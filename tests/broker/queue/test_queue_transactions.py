"""Transactions: all of one takes effect, once, or nothing of it does."""

from collections import Counter, deque
from random import Random

import pytest
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client, copy_of, items_of

from raftq.base.batch import encode, encode_stamp, read_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.replies import Committed, Published
from raftq.errors import (
    Busy,
    InvalidArgument,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    SessionExpired,
    TransactionAborted,
)
from raftq.log.machine import Admitted, DuplicateOf, Later


def batch(count=1, *, partition=0, queue=QUEUE, **options):
    return encode([b"x"] * count, queue=queue, partition=partition, **options)


@pytest.fixture
def world():
    return CheckedQueue(partitions=2, visibility_timeout=10)


@pytest.fixture
def client(world):
    return Client(world)


@pytest.fixture
def delivery(world, client):
    """Messages 0 to 9 of partition 0, held by the client."""
    world.publish(10)
    return client.take()


def test_acks_and_publishes_take_effect_together(world, client, delivery):
    world.publish(5, partition=1)
    reply = client.commit(delivery, publishes=[batch(2), batch(3, partition=1), batch(1)])
    assert reply == Committed(world.index, ((QUEUE, 0, 10, 2), (QUEUE, 1, 5, 3), (QUEUE, 0, 12, 1)))
    assert (world.stats().settled, world.stats().ready, world.stats().in_flight) == (10, 3, 0)
    assert world.stats(partition=1).ready == 8
    assert world.publish(1) == Published(13, 1, duplicate=False)


def test_either_half_may_be_missing(world, client, delivery):
    assert client.commit(delivery).published == ()
    assert client.commit(publishes=[batch()]).published == ((QUEUE, 0, 10, 1),)


def test_one_stale_receipt_aborts_all_and_is_named(world, client, delivery):
    client.ack(delivery, (3, 5))
    before = world.machine.digest()
    reply = client.commit(delivery, publishes=[batch()])
    assert isinstance(reply, TransactionAborted)
    assert reply.outcome == "not_applied"
    assert reply.failed == ((QUEUE, 0, delivery.delivery, 3, 5),)
    assert "offsets 3 to 4" in str(reply)
    assert world.machine.digest() == before
    left = (delivery, (0, 3), (5, 10))
    assert client.commit(left, publishes=[batch()]).published == ((QUEUE, 0, 10, 1),)


def test_what_is_named_twice_is_stale_the_second_time(client, delivery):
    reply = client.commit((delivery, (0, 5), (4, 6)))
    assert reply.failed == ((QUEUE, 0, delivery.delivery, 4, 5),)


def test_another_session_with_the_receipt_may_commit(world, delivery):
    assert isinstance(Client(world).commit(delivery), Committed)


# --- Once -----------------------------------------------------------------------------------------


def test_a_retried_commit_gets_the_same_reply_and_does_nothing(world, client, delivery):
    reply = client.commit(delivery, publishes=[batch(2)], number=7, wanted=7)
    client.attach()
    for machine in (world.machine, copy_of(world.machine)):
        world.machine, world.admission = machine, machine.admission()
        before = machine.digest()
        verdict = client.commit(delivery, publishes=[batch(2)], number=7, wanted=7)
        assert verdict == DuplicateOf(reply.index, reply)
        assert machine.digest() == before


def test_a_commit_repeated_while_it_is_in_flight_waits_for_the_original(world, client, delivery):
    by, items = client.by(), items_of(delivery)
    admitted = world.admit_commit(by, items, [batch(2)], index=20)
    verdict = world.admit_commit(by, items, [batch(2)], index=20)
    assert verdict == DuplicateOf(20, Committed(20, ((QUEUE, 0, 10, 2),)))
    assert read_stamp(admitted.rest[0]).base_offset == 10
    # Nothing was taken for it: what comes next follows the original.
    assert read_stamp(world.admit(batch(), index=20).header).base_offset == 12


def test_a_number_of_an_unknown_session_is_refused_never_executed(world, client, delivery):
    client.commit(delivery, publishes=[batch()], number=4, wanted=4)
    client.release(goodbye=True)
    refused = client.commit(delivery, publishes=[batch()], number=4, wanted=4)
    assert isinstance(refused, SessionExpired)
    assert refused.outcome == "unknown"
    assert world.partition().next_offset == 11


def test_a_session_that_ends_between_admission_and_apply(world, client, delivery):
    """The transaction was judged before: it is applied, and forgotten with the session."""
    other = Client(world)
    by = other.by()
    verdict = world.admit_commit(by, items_of(delivery))
    other.release(goodbye=True)
    assert world.apply(verdict.header) == Committed(world.index, ())
    assert isinstance(world.admit_commit(by, items_of(delivery)), SessionExpired)


def test_a_reply_that_is_not_wanted_any_more_is_not_kept(world, client, delivery):
    by = client.by(number=3, wanted=3)
    verdict = world.admit_commit(by, items_of(delivery))
    client.ack(delivery, (90, 91), number=9, wanted=9)
    assert isinstance(world.apply(verdict.header), Committed)
    assert not world.machine.knows_number(client.session, 3)


def test_numbers_and_attachments_are_judged_as_of_any_command(world, client, delivery):
    client.ack(delivery, (0, 1), number=5, wanted=5)
    assert isinstance(client.commit(delivery, number=5, wanted=5), InvalidArgument)
    assert isinstance(client.commit(delivery, number=4, wanted=4), SessionExpired)
    assert isinstance(client.commit(delivery, number=69, wanted=5), Busy)
    client.attachment += 1
    assert isinstance(client.commit(delivery), SessionExpired)
    client.attachment -= 1
    assert isinstance(client.commit((delivery, (1, 10)), number=69, wanted=6), Committed)
    assert isinstance(client.ack(delivery, (0, 1), number=69, wanted=6), InvalidArgument)


# --- Publishes are judged as any others -----------------------------------------------------------


def test_a_publish_that_is_refused_leaves_nothing_behind(client, delivery, world):
    world.update(max_messages=44)
    full = client.commit(delivery, publishes=[batch(2, partition=1), batch(12), batch(1)])
    assert isinstance(full, QueueFull)
    assert world.stats().in_flight == 10
    assert read_stamp(world.admit(batch(12)).header).base_offset == 10
    assert read_stamp(world.admit(batch(22, partition=1)).header).base_offset == 0
    assert isinstance(world.admit(batch(1, partition=1)), QueueFull)


def test_a_publish_that_has_to_wait_makes_all_of_it_wait(world, client, delivery):
    drop = commands.encode_drop(QUEUE, 1, force=True)
    world.admission.admit(drop, b"", 20, world.now)
    publishes = [batch(), batch(partition=1)]
    assert world.admit_commit(client.by(), items_of(delivery), publishes, index=21) == Later(20)
    assert read_stamp(world.admit(batch(), index=21).header).base_offset == 10
    world.index = 19
    world.apply(drop)
    assert isinstance(client.commit(delivery, publishes=publishes), QueueNotFound)


@pytest.mark.parametrize("options", [{"producer": 5}, {"dedup_hashes": [b"1" * 16]}])
def test_the_session_makes_it_safe_to_repeat_and_nothing_else(client, delivery, options):
    refused = client.commit(delivery, publishes=[batch(**options)])
    assert isinstance(refused, InvalidArgument)
    assert "without producer" in str(refused)


def test_a_commit_enters_with_all_its_publishes_or_not_at_all(world, client, delivery):
    header = encode_commit(client.by(), items_of(delivery), [encode_stamp(QUEUE, 0, 0, 1)])
    for rest in ((), [(b"\x01", batch())] * 2, [(b"\x02", batch())], [(b"\x01", b"no batch")]):
        verdict = world.admission.admit(header, b"", world.index + 1, world.now, rest)
        assert isinstance(verdict, Exception)
    nothing = encode_commit(client.by(), [], [])
    assert isinstance(world.admission.admit(nothing, b"", 99, world.now), ProtocolError)


# --- What is in flight ----------------------------------------------------------------------------


def in_flight(world, client, delivery, header):
    """The verdict on a commit of messages 2 to 4 while a command is in the log, not applied."""
    at = world.index + 1
    assert isinstance(world.admission.admit(header, b"", at, world.now + 5 * SECOND), Admitted)
    publishes = [batch(partition=1)]
    return world.admit_commit(client.by(), items_of((delivery, (2, 5))), publishes, index=at)


def settle(encoder, delivery, *ranges, **options):
    return encoder((1, 0, 1, 1), items_of((delivery, *ranges)), **options)


ENDING = {
    "an ack of some of them": lambda d, _: settle(commands.encode_ack, d, (0, 3)),
    "a nack of some of them": lambda d, _: settle(commands.encode_nack, d, (4, 9)),
    "a nack of some before them": lambda d, _: settle(commands.encode_nack, d, (0, 1)),
    "the end of their session": lambda _, c: commands.encode_release(c.session, 0, goodbye=False),
    "a drop": lambda *_: commands.encode_drop(QUEUE, 0, force=False),
    "the end of a subscription": lambda *_: commands.encode_unsubscribe(
        SESSIONLESS, queue=QUEUE, partition=0, subscription="default"
    ),
}
HARMLESS = {
    "an ack of others": lambda d, _: settle(commands.encode_ack, d, (0, 2), (5, 9)),
    "a nack of some behind them": lambda d, _: settle(commands.encode_nack, d, (5, 9)),
    "an extension": lambda d, _: settle(commands.encode_extend, d, (0, 9), visibility_us=5),
    "the end of another session": lambda _, c: commands.encode_release(c.session + 1, 0, goodbye=True),
    "a tick before their deadline": lambda *_: commands.encode_tick(),
    "a session": lambda *_: commands.encode_open_session(),
    "a purge": lambda *_: commands.encode_purge(SESSIONLESS, queue=QUEUE, partition=0),
    "an ack that apply will refuse": lambda d, _: settle(commands.encode_ack, d, (5, 5)),
}


@pytest.mark.parametrize("name", ENDING)
def test_a_transaction_waits_for_pending_commands_that_may_end_its_delivery(world, client, delivery, name):
    header = ENDING[name](delivery, client)
    assert in_flight(world, client, delivery, header) == Later(world.index + 1)
    # Applied it is in the state, and what is judged again is judged by that.
    world.apply(header)
    assert not isinstance(client.commit((delivery, (2, 5))), Later)


@pytest.mark.parametrize("name", HARMLESS)
def test_a_transaction_does_not_wait_for_other_pending_commands(world, client, delivery, name):
    header = HARMLESS[name](delivery, client)
    assert isinstance(in_flight(world, client, delivery, header), Admitted)


def test_a_tick_in_flight_ends_what_is_due(world, client, delivery):
    world.now += 5 * SECOND
    assert in_flight(world, client, delivery, commands.encode_tick()) == Later(world.index + 1)
    world.tick(5)
    assert isinstance(client.commit(delivery), TransactionAborted)


def test_transactions_on_one_delivery_enter_one_entry(world, client, delivery):
    verdicts = [
        world.admit_commit(client.by(wanted=1), items_of((delivery, part)), [batch()], index=9)
        for part in ((0, 3), (3, 4), (6, 10))
    ]
    assert all(isinstance(verdict, Admitted) for verdict in verdicts)
    assert [read_stamp(each.rest[0]).base_offset for each in verdicts] == [10, 11, 12]
    overlapping = items_of((delivery, (5, 7)))
    assert world.admit_commit(client.by(wanted=1), overlapping, index=9) == Later(9)


class Late:
    """A leader's log that is applied late: entries of several commands, each with its own time."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.world = CheckedQueue(partitions=2, visibility_timeout=5, max_messages=200)
        self.clients = [Client(self.world) for _ in range(3)]
        self.now = NOON
        self.log = deque()
        self.deliveries = []
        self.verdicts = Counter()

    def propose(self, header, body=b"", rest=()):
        if not self.log or self.random.random() < 0.5:
            index = self.log[-1][0] + 1 if self.log else self.world.index + 1
            self.now += self.random.choice([0, 0, SECOND])
            self.log.append((index, self.now, []))
        index, now, entry = self.log[-1]
        verdict = self.world.admission.admit(header, body, index, now, rest)
        if isinstance(verdict, Admitted):
            headers, bodies = [verdict.header, *verdict.rest], [body, *(body for _, body in rest)]
            entry += zip(headers, bodies, strict=True)
        return verdict

    def apply(self):
        index, self.world.now, entry = self.log.popleft()
        self.world.index = index - 1
        for position, command in enumerate(entry):
            reply = self.world.apply(*command, position=position)
            for result in getattr(reply, "results", ()):
                self.deliveries += result.deliveries
        self.world.index = index

    def some(self):
        """Parts of up to two of the newest deliveries."""
        found = []
        for delivery in self.deliveries[-4:]:
            if self.random.random() < 0.4:
                start = self.random.randrange(delivery.ranges[0].start, delivery.ranges[-1].stop)
                found.append((delivery, (start, start + 1)))
        return items_of(*found)

    def step(self):
        client, partition = self.random.choice(self.clients), self.random.randrange(2)
        by = client.by(wanted=max(1, client.number - 20))
        items = self.some()
        choices = {
            b"publish": 4,
            commands.encode_deliver([commands.DeliverRequest(*by, QUEUE, "default", 8)]): 5,
            commands.encode_tick(): 1,
            commands.encode_release(client.session, 0, goodbye=False): 1,
            commands.encode_ack(by, items): bool(items),
            commands.encode_nack(by, items, count=False): bool(items),
            b"commit": 9,
        }
        (header,) = self.random.choices(list(choices), weights=list(choices.values()))
        if header == b"publish":
            self.propose(b"\x01", batch(5, partition=partition))
        elif header == b"commit":
            publishes = [(b"\x01", batch(2, partition=partition))] * self.random.randrange(3)
            stamps = [encode_stamp(QUEUE, 0, 0, 1)] * len(publishes)
            verdict = self.propose(encode_commit(by, items, stamps), rest=publishes)
            self.verdicts[type(verdict)] += 1
        else:
            self.propose(header)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(8))
def test_an_admitted_transaction_is_applied_whole_despite_pending_entries(seed):
    """Goal: the admission foresees what apply will see. Method: the log is applied late, by chance.

    Apply asserts that nothing of a transaction is stale, and that every publish has its offset.
    """
    late = Late(seed)
    for _ in range(500):
        late.step()
        while late.log and late.random.random() < 0.3:
            late.apply()
    while late.log:
        late.apply()
    assert min(late.verdicts[kind] for kind in (Admitted, Later, TransactionAborted)) > 8
