"""kombu's operations have the same outcome on raftq and on RabbitMQ."""

import re
import time
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from functools import partial

import pytest
from amqp.exceptions import MessageNacked, PreconditionFailed, ResourceLocked
from comparisons import EXPIRY_FLOOR_SECONDS, SLOW, at_any_pace, exists, table
from kombu import Connection, Exchange, Queue
from kombu_clients import Client, ClientProcess
from kombu_comparison import DELIBERATE, Comparison
from kombu_rows import EVERYDAY, ROWS, UNLISTED, mixture, open_site
from support.waiting import until

from raftq import InvalidArgument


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

    def publish(self, body, key, exchange=None, **options):
        exchange, key = (self.prefix + exchange, key) if exchange else ("", self.prefix + key)
        self.channel.Producer().publish(body, exchange=exchange, routing_key=key, **options)

    def get(self, queue):
        return Queue(self.prefix + queue)(self.channel).get()

    def take(self, queue):
        return until(lambda: self.get(queue))

    def drain(self, queue):
        return [message.payload for message in iter(lambda: self.get(queue), None)]

    def purge(self, queue):
        return self.channel.queue_purge(self.prefix + queue)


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


@pytest.fixture(scope="module")
def processes():
    with ExitStack() as stack:
        yield [ClientProcess(stack), ClientProcess(stack)]


@pytest.fixture
def compare(rabbitmq_url, processes, tmp_path_factory):
    """A function that runs a comparison on a new node, and returns its calls."""

    def run(row, seed, pace):
        with row.site(tmp_path_factory.mktemp("node")) as site:
            comparison = Comparison(site.logins, rabbitmq_url, processes, seed, pace)
            try:
                comparison.run(row.kinds, [*row.steps, *EVERYDAY])
                comparison.finish(site.client, site.stored_prefix)
            except BaseException:
                for process in processes:
                    process.kill()
                raise
        return "\n".join(comparison.trace)

    return lambda row, seed: at_any_pace(partial(run, row, seed))


def test_every_row_of_the_table_is_compared():
    with_workers = {"Celery", "Pools"}  # In test_celery_like_rabbitmq.py.
    assert table("What is supported").keys() == {*", ".join(ROWS).split(", "), *with_workers}


def test_every_deliberate_difference_is_in_the_manual():
    assert set(DELIBERATE) <= table("Differences from RabbitMQ").keys()


@pytest.mark.rabbitmq
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("area", ROWS)
def test_a_row_of_the_table(compare, area, seed):
    words = set(re.findall(r"[\w-]+", compare(ROWS[area], seed)))
    promised = " ".join(table("What is supported")[each] for each in area.split(", "))
    assert set(re.findall(r"`(.+?)`", promised)) - words == set()


@pytest.mark.rabbitmq
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(100))
def test_all_rows_together_with_crashes(compare, seed):
    compare(mixture(seed), seed)


@pytest.mark.rabbitmq
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_after_the_floor_of_their_expiry_the_same_temporary_queues_remain(rabbitmq_url, processes, tmp_path):
    """One connection idles, and the other is killed."""
    with open_site(tmp_path) as site:
        run = Comparison(site.logins, rabbitmq_url, processes, 0, SLOW)
        names = []
        for connection in (0, 1):
            run.connect(connection)
            for options in ({"exclusive": True}, {"auto_delete": True}, {"expires": 60}):
                for is_consumed in (True, False):
                    names.append(run.both(connection, "declare", run.name("q"), **options))
                    if is_consumed:
                        run.both(connection, "consume", names[-1])
        processes[1].kill()
        time.sleep(EXPIRY_FLOOR_SECONDS + 60)
        with Connection(rabbitmq_url) as connection:
            theirs = {name for name in names if exists(connection.default_channel, name)}
        until(lambda: {queue.name for queue in site.client.list_queues()} & {*names}, holds=theirs.__eq__, seconds=120)
        run.both(0, "close")


@pytest.mark.parametrize("name", UNLISTED)
def test_what_the_table_does_not_list_is_refused_by_name(raftq_url, name):
    with closing(Client(raftq_url)) as client:
        client.declare("q")
        client.call("exchange_declare", "x", "direct", auto_delete=False)
        with pytest.raises((PreconditionFailed, InvalidArgument), match=re.escape(name)):
            UNLISTED[name](client, raftq_url)
