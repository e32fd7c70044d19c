"""kombu's operations have the same outcome on raftq and on RabbitMQ."""

import random
import time
from contextlib import suppress
from datetime import datetime

import pytest
from amqp.exceptions import MessageNacked, PreconditionFailed, ResourceLocked
from celery_brokers import NEEDS_RABBITMQ, Broker, new_prefix
from kombu import Exchange, Queue
from support.waiting import until


class Session:
    """A connection whose names all begin with the test's prefix."""

    def __init__(self, broker):
        self.prefix = broker.prefix
        self.connection = broker.connect()
        self.channel = self.connection.default_channel

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.connection.release()

    def exchange(self, name, kind="topic", **options):
        Exchange(self.prefix + name, kind, **options)(self.channel).declare()

    def declare(self, queue, **arguments):
        if arguments.get("dead_letter_exchange"):
            arguments["dead_letter_exchange"] = self.prefix + arguments["dead_letter_exchange"]
        elif "dead_letter_routing_key" in arguments:
            arguments["dead_letter_routing_key"] = self.prefix + arguments["dead_letter_routing_key"]
        named = {f"x-{name.replace('_', '-')}": value for name, value in arguments.items()}
        Queue(self.prefix + queue, queue_arguments=named)(self.channel).declare()

    def bind(self, queue, exchange, key):
        self.channel.queue_bind(self.prefix + queue, self.prefix + exchange, key)

    def unbind(self, queue, exchange, key):
        self.channel.queue_unbind(self.prefix + queue, self.prefix + exchange, key)

    def publish(self, body, key, exchange=None, **options):
        exchange, key = (self.prefix + exchange, key) if exchange else ("", self.prefix + key)
        self.channel.Producer().publish(body, exchange=exchange, routing_key=key, **options)

    def get(self, queue):
        return Queue(self.prefix + queue)(self.channel).get()

    def take(self, queue):
        return until(lambda: self.get(queue))

    def drain(self, queue):
        return [message.payload for message in iter(lambda: self.get(queue), None)]

    def count(self, queue):
        return self.channel.queue_declare(self.prefix + queue, passive=True).message_count

    def purge(self, queue):
        return self.channel.queue_purge(self.prefix + queue)

    def seen(self, message):
        """What a consumer sees, without the prefix and the times."""
        headers = {name: value for name, value in message.headers.items() if name != "x-death"}
        deaths = [dict(death) for death in message.headers.get("x-death", [])]
        assert all(isinstance(death.pop("time"), datetime) for death in deaths)
        route = [message.delivery_info[name] for name in ("exchange", "routing_key", "redelivered")]
        shown = [message.payload, route, sorted(headers.items()), message.properties.get("expiration")]
        return repr([*shown, *(sorted(death.items()) for death in deaths)]).replace(self.prefix, "")


@pytest.fixture
def session(broker):
    with Session(broker) as session:
        session.exchange("dlx")
        session.declare("dead")
        session.bind("dead", "dlx", "#")
        yield session


def deaths(message):
    return [(each["reason"], each["count"]) for each in message.headers["x-death"]]


def test_a_rejected_message_goes_to_the_dead_letter_exchange(session):
    session.declare("q", dead_letter_exchange="dlx", dead_letter_routing_key="why")
    session.publish(1, "q", expiration=600, headers={"own": 2}, correlation_id="c")
    session.take("q").reject()
    letter, queue = session.take("dead"), session.prefix + "q"
    [death] = letter.headers.pop("x-death")
    assert isinstance(death.pop("time"), datetime)
    assert death == {
        "count": 1,
        "reason": "rejected",
        "queue": queue,
        "exchange": "",
        "routing-keys": [queue],
        "original-expiration": "600000",
    }
    assert letter.headers == {"own": 2} | {
        f"x-{which}-death-{name}": death[name]
        for which in ("first", "last")
        for name in ("queue", "reason", "exchange")
    }
    assert (letter.payload, letter.delivery_info["routing_key"]) == (1, "why")
    assert (letter.properties["correlation_id"], letter.properties.get("expiration")) == ("c", None)


def test_a_retry_queue_returns_messages_after_its_ttl(session):
    session.declare("work", dead_letter_exchange="", dead_letter_routing_key="wait")
    session.declare("wait", dead_letter_exchange="", dead_letter_routing_key="work", message_ttl=50)
    session.publish(1, "work")
    for _ in range(3):
        session.take("work").reject()
    assert deaths(session.take("work")) == [("expired", 3), ("rejected", 3)]


def test_a_consumer_gets_dead_letters_after_their_publisher_has_left(session, broker):
    got = []
    queue = Queue(session.prefix + "dead")
    session.connection.Consumer([queue], on_message=got.append).consume()
    with Session(broker) as publisher:
        publisher.declare("q", dead_letter_exchange="dlx", message_ttl=200)
        publisher.publish(1, "q")
    session.connection.drain_events(timeout=60)
    assert deaths(got[0]) == [("expired", 1)]


def test_a_cycle_without_a_rejection_ends(session):
    session.declare("q", dead_letter_exchange="dlx", message_ttl=20)
    session.bind("q", "dlx", "#")
    session.publish(1, "q")
    assert deaths(session.take("dead")) == [("expired", 1)]
    time.sleep(0.3)
    assert session.drain("dead") == []


@pytest.mark.parametrize(("arguments", "deliveries"), [({"delivery_limit": 2}, 3), ({}, 21)])
def test_requeues_stop_at_the_delivery_limit(session, arguments, deliveries):
    session.declare("q", queue_type="quorum", dead_letter_exchange="dlx", **arguments)
    session.publish(1, "q")
    for number in range(deliveries):
        message = session.take("q")
        assert message.headers.get("x-delivery-count", 0) == number
        message.requeue()
    assert deaths(session.take("dead")) == [("delivery_limit", 1)]


def test_the_length_limit_counts_only_ready_messages(session):
    session.declare("q", max_length=2, dead_letter_exchange="dlx")
    for number in range(5):
        session.publish(number, "q")
        if number < 2:
            assert session.take("q").payload == number
    letter = session.take("dead")
    assert (letter.payload, deaths(letter), session.drain("q")) == (2, [("maxlen", 1)], [3, 4])


@pytest.mark.parametrize(
    ("overflow", "kept"), [("drop-head", ["c" * 8, "d" * 28, "e"]), ("reject-publish", ["b", "c" * 8, "d" * 28])]
)
def test_the_byte_limit_counts_only_ready_payloads(session, overflow, kept):
    session.declare("q", max_length_bytes=37, overflow=overflow)
    session.publish("a" * 30, "q")
    session.take("q")
    for body in ("b", "c" * 8, "d" * 28, "e"):
        with suppress(MessageNacked):
            session.publish(body, "q")
    assert session.drain("q") == kept


@pytest.mark.parametrize("overflow", ["reject-publish", "reject-publish-dlx"])
def test_a_full_queue_refuses(session, overflow):
    session.declare("q", max_length=1, overflow=overflow, dead_letter_exchange="dlx")
    session.publish(0, "q")
    with pytest.raises(MessageNacked):
        session.publish(1, "q")
    assert session.drain("q") == [0]
    if overflow.endswith("dlx"):
        assert deaths(session.take("dead")) == [("maxlen", 1)]


def test_deleting_or_purging_dead_letters_nothing(session):
    for queue in ("deleted", "purged", "rejected"):
        session.declare(queue, dead_letter_exchange="dlx")
        session.publish(queue, queue)
    session.channel.queue_delete(session.prefix + "deleted")
    assert session.purge("purged") == 1
    session.take("rejected").reject()
    assert (session.take("dead").payload, session.drain("dead")) == ("rejected", [])


def test_an_unknown_keyword_of_publish_can_have_any_value(session):
    session.declare("jobs")
    session.publish(1, "jobs", correlation_id="c", priority=3, unknown=object())
    properties = session.take("jobs").properties
    assert (properties["correlation_id"], properties["priority"]) == ("c", 3)
    assert "unknown" not in properties


def test_an_alternate_exchange_takes_unroutable_messages(session):
    session.exchange("x", arguments={"alternate-exchange": session.prefix + "dlx"})
    session.declare("q")
    session.bind("q", "x", "known")
    for key in ("known", "unknown"):
        session.publish(key, key, "x")
    assert (session.drain("q"), session.drain("dead")) == (["known"], ["unknown"])


@pytest.mark.parametrize(
    "arguments", [{"message_ttl": 2}, {"max_length": 1}, {"message_ttl": -1}, {"overflow": "sometimes"}]
)
def test_conflicting_or_invalid_arguments_are_refused(session, arguments):
    session.declare("q", message_ttl=1)
    with pytest.raises(PreconditionFailed):
        session.declare("q", **{"message_ttl": 1} | arguments)


def test_an_exclusive_queue_in_use_is_locked(session, broker):
    queue = Queue(session.prefix + "q", exclusive=True)
    session.connection.Consumer([queue], on_message=print).consume()
    until(lambda: queue(session.channel).queue_declare(passive=True).consumer_count)
    with broker.connect() as other, pytest.raises(ResourceLocked):
        queue(other.default_channel).declare()


def test_an_exclusive_queue_is_locked_without_a_consumer(session, broker):
    queue = Queue(session.prefix + "q", exclusive=True)
    with Session(broker) as owner:
        queue(owner.channel).declare()
        owner.publish(1, "q")
        with broker.connect() as other, pytest.raises(ResourceLocked):
            queue(other.default_channel).declare()
        assert owner.drain("q") == [1]
    if broker.is_raftq:  # RabbitMQ unlocks a moment after the connection closes.
        queue(session.channel).declare()


KINDS = {"direct": "direct", "topic": "topic", "fanout": "fanout"}
KEYS = ("a", "b", "a.b", "b.a.b", "")
PATTERNS = (*KEYS, "#", "*", "a.*", "#.b", "*.#")


class RandomRun:
    """Applies each random operation to both brokers, and compares what they return."""

    def __init__(self, seed, ours, theirs):
        self.random = random.Random(seed)
        self.ours, self.theirs = ours, theirs
        self.queues = {}
        self.held = []
        self.sent = 0
        self.both("exchange", "dlx")
        for name, kind in KINDS.items():
            self.both("exchange", name, kind)
        for queue, pattern in (("dead-all", "#"), ("dead-a", "a.#")):
            self.queues[queue] = {}
            self.both("declare", queue)
            self.both("bind", queue, "dlx", pattern)

    def both(self, operation, *arguments, **options):
        results = []
        for session in (self.ours, self.theirs):
            try:
                results.append(getattr(session, operation)(*arguments, **options))
            except MessageNacked:
                results.append("refused")
        return results

    def declare(self):
        choice = self.random.choice
        arguments = choice([{}, {"max_length": choice([1, 3])}, {"message_ttl": 30}])
        if "max_length" in arguments:
            arguments["overflow"] = choice(["drop-head", "reject-publish", "reject-publish-dlx"])
        arguments |= choice(
            [
                {},
                {"dead_letter_exchange": "dlx"},
                {"dead_letter_exchange": "dlx", "dead_letter_routing_key": choice(KEYS[:-1])},
                {"dead_letter_exchange": "", "dead_letter_routing_key": "dead-a"},
            ]
        )
        queue = f"q{len(self.queues)}"
        self.queues[queue] = arguments
        self.both("declare", queue, **arguments)

    def bind(self, operation="bind"):
        choice = self.random.choice
        queue, exchange, pattern = choice([*self.queues][2:]), choice([*KINDS]), choice(PATTERNS)
        # Several queues that dead-letter one message do so in no particular order.
        if not (self.queues[queue].keys() > {"max_length", "overflow"} or self.expires(queue)):
            self.both(operation, queue, exchange, pattern)

    def unbind(self):
        self.bind("unbind")

    def expires(self, queue):
        return "message_ttl" in self.queues[queue]

    def publish(self):
        choice = self.random.choice
        self.sent += 1
        route = choice([(choice([*self.queues]),), (choice(KEYS), choice([*KINDS]))])
        ours, theirs = self.both("publish", self.sent, *route, expiration=choice([None, 600]))
        assert ours == theirs

    def get(self, queue=None):
        queue = queue or self.random.choice([*self.queues])
        ours, theirs = self.both("get", queue)
        assert (ours and self.ours.seen(ours)) == (theirs and self.theirs.seen(theirs))
        if ours:
            self.held.append((queue, ours, theirs))
        return ours

    def settle(self):
        if self.held:
            queue, *messages = self.held.pop(self.random.randrange(len(self.held)))
            outcome = self.random.choice(["ack", "reject", "requeue"])
            is_full = self.theirs.count(queue) >= self.queues[queue].get("max_length", 1_000)
            if outcome == "requeue" and is_full:
                outcome = "ack"  # RabbitMQ would drop the oldest message, and raftq keeps it.
            for message in messages:
                getattr(message, outcome)()

    def purge(self):
        ours, theirs = self.both("purge", self.random.choice([*self.queues]))
        assert ours == theirs

    def agree(self):
        """Whether expiry and dead-lettering have finished, with equal counts."""
        for queue in reversed(self.queues):
            ours, theirs = self.both("count", queue)
            if ours != theirs or (ours and self.expires(queue)):
                return False
        return True

    def run(self, steps):
        operations = {self.bind: 4, self.unbind: 1, self.publish: 10, self.get: 8}
        operations |= {self.settle: 6, self.purge: 0.5, self.declare: 0.3}
        for _ in range(4):
            self.declare()
        for operation in self.random.choices([*operations], [*operations.values()], k=steps):
            operation()
            until(lambda: self.agree() and self.agree(), seconds=20)
        for queue in self.queues:
            while self.get(queue):
                pass


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=NEEDS_RABBITMQ) for seed in range(8)])
def test_random_operations(seed, raftq_url, rabbitmq_url):
    prefix = new_prefix()
    with Session(Broker(raftq_url, prefix)) as ours, Session(Broker(rabbitmq_url, prefix)) as theirs:
        RandomRun(seed, ours, theirs).run(250)
