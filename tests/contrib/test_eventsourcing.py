"""The persistence module, under the test cases that `eventsourcing` ships and some of our own."""

import asyncio
import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from decimal import Decimal
from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import pytest
from eventsourcing import sqlite
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import (
    DataError,
    InfrastructureFactoryError,
    IntegrityError,
    OperationalError,
    StoredEvent,
    Tracking,
)
from eventsourcing.system import ProcessApplication, SingleThreadedRunner, System
from eventsourcing.tests import application, persistence
from eventsourcing.utils import Environment, get_topic
from support.promotion_world import sync_without_commit
from support.standby_world import sync
from support.waiting import until, until_async

from raftq import AsyncClient
from raftq.base import coalescing
from raftq.base.jumps import FIRST_FLOOR
from raftq.client.client import DEFAULT_TIMEOUT, BaseClient
from raftq.client.internal import log_pages
from raftq.client.reading.queue_reads import QueueReads
from raftq.client.transport.group_session import GroupSession
from raftq.contrib import eventsourcing as module
from raftq.contrib.eventsourcing import aggregates
from raftq.contrib.eventsourcing.factory import client_options
from raftq.embedded import Node
from raftq.errors import AccessDenied, Timeout

pytestmark = pytest.mark.xdist_group("eventsourcing")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture(autouse=True)
def factory(node, monkeypatch, request):
    settings = {"PERSISTENCE_MODULE": module.__name__, "RAFTQ_URL": node.url}
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    factory = module.Factory(Environment("TestCase", settings))
    if request.instance:
        request.instance.factory, request.instance.env = factory, factory.env
    yield factory
    names = [queue.name for queue in factory.client.list_queues()]
    for name in sorted(names, reverse=True):
        factory.client.delete_queue(name, force=True)
    factory.close()


class TestAggregateRecorder(persistence.AggregateRecorderTestCase):
    def create_recorder(self):
        return self.factory.aggregate_recorder()


class TestApplicationRecorder(persistence.ApplicationRecorderTestCase):
    def create_recorder(self):
        return self.factory.application_recorder()

    def test_insert_subscribe(self):
        self.optional_test_insert_subscribe()

    def tearDown(self):
        for thread in threading.enumerate():  # One case leaves its readers running.
            if "read_continuously" in thread.name:
                thread.join()


class TestNonInterleavingIds(persistence.NonInterleavingNotificationIDsBaseCase):
    def create_recorder(self):
        return self.factory.application_recorder()


class TestTrackingRecorder(persistence.TrackingRecorderTestCase):
    def create_recorder(self):
        return self.factory.tracking_recorder()


class TestProcessRecorder(persistence.ProcessRecorderTestCase):
    def create_recorder(self):
        return self.factory.process_recorder()


class TestExampleApplication(application.ExampleApplicationTestCase):
    expected_factory_topic = get_topic(module.Factory)


class View(module.RaftqTrackingRecorder):
    pass


class TestFactory(persistence.InfrastructureFactoryTestCase):
    def expected_factory_class(self):
        return module.Factory

    def expected_aggregate_recorder_class(self):
        return module.RaftqAggregateRecorder

    def expected_application_recorder_class(self):
        return module.RaftqApplicationRecorder

    def expected_tracking_recorder_class(self):
        return module.RaftqTrackingRecorder

    def tracking_recorder_subclass(self):
        return View

    def expected_process_recorder_class(self):
        return module.RaftqProcessRecorder


def event(version, state=b"", name="order-1"):
    return StoredEvent(name, version, "topic", state)


def test_versions_in_any_order_are_unique_and_selected_in_order(factory):
    recorder = factory.aggregate_recorder("snapshots")
    versions = random.Random(1).sample(range(20), 20)
    for at in range(0, 20, 2):
        recorder.insert_events([event(each) for each in versions[at : at + 2]])
    for version in versions:
        with pytest.raises(IntegrityError):
            recorder.insert_events([event(version)])
    for gt, lte, desc, limit in product([None, 3, 17], [None, 9], [False, True], [None, 0, 1, 3]):
        wanted = sorted(range(gt + 1 if gt else 0, (lte or 19) + 1), reverse=desc)[:limit]
        found = recorder.select_events("order-1", gt=gt, lte=lte, desc=desc, limit=limit)
        assert found == [event(each) for each in wanted]


@pytest.fixture
def clock(monkeypatch):
    """The clock of remembered heads stands still, so that a stall does not make them lapse."""
    clock = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(aggregates, "monotonic_seconds", lambda: clock.seconds)
    return clock


@pytest.fixture
def other(factory):
    """The same application in another process."""
    other = module.Factory(factory.env)
    yield other
    other.close()


def count_reads(client, monkeypatch):
    """Return a list that gets the number of messages of each `read_key`."""
    read_key = client.read_key
    counts = []

    def counted(*arguments, **options):
        history = read_key(*arguments, **options)
        counts.append(len(history.messages))
        return history

    monkeypatch.setattr(client, "read_key", counted)
    return counts


def test_recent_events_are_found_without_reading_the_history(factory, other, monkeypatch):
    other.aggregate_recorder().insert_events([event(each) for each in range(500)])
    recorder = factory.aggregate_recorder()
    reads = count_reads(factory.client, monkeypatch)
    recorder.insert_events([event(500)])
    assert recorder.select_events("order-1", desc=True, limit=1) == [event(500)]
    assert recorder.select_events("order-1", gt=498) == [event(499), event(500)]
    assert reads == [1, 1, 8]


def test_a_save_reads_only_after_a_conflict(factory, other, clock, monkeypatch):
    recorder = factory.process_recorder()
    assert recorder.max_tracking_id("upstream") is None
    reads = count_reads(factory.client, monkeypatch)
    for version in 1, 3:
        stored = [event(version), event(version, name="order-2"), event(version + 1)]
        recorder.insert_events(stored, tracking=Tracking("upstream", version))
    recorder.insert_events([event(5)])
    recorder.insert_tracking(Tracking("upstream", 4))
    assert reads == []

    rival = other.process_recorder()
    rival.insert_events([event(6)], tracking=Tracking("upstream", 6))
    with pytest.raises(IntegrityError):
        recorder.insert_events([event(9, name="order-2")], tracking=Tracking("upstream", 5))
    with pytest.raises(IntegrityError):
        recorder.insert_events([event(9, name="order-2"), event(6)])
    rival.insert_events([event(7)])
    reads.clear()
    assert recorder.insert_events([event(8)]) == [10]
    assert reads == [1]

    clock.seconds += aggregates.SILENCE_SECONDS + 1  # A forced recovery may have voided the heads.
    recorder.insert_events([event(9)])
    recorder.insert_events([event(10)])
    assert reads == [1, 1]


def test_saves_share_commits_and_fail_separately(factory, other, clock, monkeypatch):
    names = [f"order-{number}" for number in range(8)]
    recorder = factory.application_recorder()
    recorder.insert_events([event(1, name=name) for name in names])
    other.application_recorder().insert_events([event(2, name=names[3])])
    append = BaseClient.append
    command = GroupSession.command
    appends = []
    commits = []

    async def counted(*arguments, **options):
        appends.append(arguments)
        return await append(*arguments, **options)

    async def after_all_began(*arguments, **options):
        await until_async(lambda: len(appends) == len(names))
        commits.append(arguments)
        return await command(*arguments, **options)

    monkeypatch.setattr(BaseClient, "append", counted)
    monkeypatch.setattr(GroupSession, "command", after_all_began)
    monkeypatch.setattr(coalescing, "LINGER_SECONDS", 60)
    with ThreadPoolExecutor(len(names)) as pool:
        saves = [pool.submit(recorder.insert_events, [event(2, name=name)]) for name in names]
    assert len(commits) < len(names)
    assert isinstance(saves.pop(3).exception(), IntegrityError)
    assert sorted(save.result()[0] for save in saves) == list(range(10, 17))


@pytest.mark.parametrize("tracking", [None, Tracking("upstream", 9)])
def test_nothing_remembered_counts_in_a_log_that_was_created_again(factory, other, clock, tracking):
    recorder = factory.process_recorder()
    recorder.insert_events([event(1), event(2), event(7, name="order-2")], tracking=Tracking("upstream", 1))
    assert len(recorder.select_notifications(1, 1)) == 1
    for name in recorder.tracking_log, recorder.log:
        other.client.delete_queue(name, force=True)
    # The key ends at the same offset as before, but with another version.
    other.process_recorder().insert_events([event(2), event(3)], tracking=Tracking("upstream", 5))
    with pytest.raises(IntegrityError):
        recorder.insert_events([event(3)], tracking=tracking)
    with pytest.raises(IntegrityError):
        recorder.insert_tracking(Tracking("upstream", 2))
    recorder.insert_events([event(7, name="order-2")], tracking=tracking)
    assert [each.originator_version for each in recorder.select_notifications(2, 5)] == [3, 7]


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_save_with_an_unknown_outcome_is_stored_once(factory, clock, monkeypatch, is_stored):
    recorder = factory.application_recorder()
    recorder.insert_events([event(1)])
    append = factory.client.append

    def unanswered(*arguments, **options):
        if is_stored:
            append(*arguments, **options)
        raise Timeout("no response", outcome="unknown")

    with monkeypatch.context() as patch:
        patch.setattr(factory.client, "append", unanswered)
        with pytest.raises(OperationalError):
            recorder.insert_events([event(2)])
    with pytest.raises(IntegrityError) if is_stored else nullcontext():
        recorder.insert_events([event(2)])
    recorder.insert_events([event(3)])
    assert recorder.select_events("order-1") == [event(1), event(2), event(3)]


def test_the_remembered_heads_are_bounded(factory, clock):
    recent = aggregates.RecentHeads(factory.client)
    for number in range(3 * aggregates.GENERATION_KEYS):
        recent.remember(b"%d" % number, aggregates.KeyHead(queue_id=1, token=number, highest=1))
        assert len(recent) <= 2 * aggregates.GENERATION_KEYS
    assert recent.recall(b"0") is None
    assert recent.recall(b"%d" % (2 * aggregates.GENERATION_KEYS - 1)) is not None


def test_a_page_of_a_long_history_reads_little_more_than_the_page(factory, other, clock, monkeypatch):
    writer = other.aggregate_recorder()
    for start in range(1, 2_000, 200):
        writer.insert_events([event(start + each) for each in range(200)])
        writer.insert_events([event(start + each, name="order-2") for each in range(start // 10)])
    recorder = factory.aggregate_recorder()
    reads = count_reads(factory.client, monkeypatch)
    cases = [
        ({"limit": 20}, range(1, 21)),
        ({"lte": 20}, range(1, 21)),
        ({"gt": 20, "limit": 20}, range(21, 41)),
        ({"gt": 900, "limit": 20}, range(901, 921)),
        ({"gt": 900, "lte": 920}, range(901, 921)),
        ({"lte": 920, "desc": True, "limit": 20}, range(920, 900, -1)),
    ]
    for options, versions in cases:
        reads.clear()
        assert recorder.select_events("order-1", **options) == list(map(event, versions))
        assert sum(reads) < 100
        assert len(reads) < 12
    reads.clear()
    assert recorder.select_events("order-1", gt=920, limit=2) == [event(921), event(922)]
    assert recorder.select_events("order-1", lte=900, desc=True, limit=1) == [event(900)]
    assert reads == [3, 2]


def append_unmarked(client, log, stored, highest):
    """Write as release 0.5.0 does, which does not mark ascending histories."""
    headers = aggregates.headers_of(stored, highest, is_ascending=False)
    client.append(log, [stored.state], keys=aggregates.key_of(stored.originator_id), headers=headers)


def test_a_history_of_an_older_writer_is_read_whole_once(factory, other, clock, monkeypatch):
    recorder = factory.aggregate_recorder()
    for version in range(1, 11):
        append_unmarked(factory.client, recorder.log, event(version), version)
    assert recorder.select_events("order-1", limit=2) == [event(1), event(2)]
    recorder.insert_events([event(11)])
    reads = count_reads(other.client, monkeypatch)
    assert other.aggregate_recorder().select_events("order-1", limit=2) == [event(1), event(2)]
    assert reads == [2, 1]
    append_unmarked(factory.client, recorder.log, event(0), 11)
    recorder.insert_events([event(12)])
    assert recorder.select_events("order-1", limit=2) == [event(0), event(1)]


@pytest.mark.parametrize("per_save", [1, 100])
def test_followers_download_each_event_about_once(factory, monkeypatch, per_save):
    recorder = factory.application_recorder()
    for start in range(0, 200, per_save):
        recorder.insert_events([event(start + each, bytes(300)) for each in range(per_save)])
    read = QueueReads.raw_read
    sizes = []

    async def counted(*arguments, **options):
        reply = await read(*arguments, **options)
        sizes.extend(len(batch.data) for batch in reply.batches)
        return reply

    monkeypatch.setattr(QueueReads, "raw_read", counted)
    monkeypatch.setattr(log_pages, "BOOKMARK_US", 600_000_000)
    assert len(recorder.select_notifications(1, 1_000)) == 200
    whole = sum(sizes)
    sizes.clear()
    for start in range(1, 101, 10):
        for follower in start, start + 100:
            page = recorder.select_notifications(follower, 10)
            assert [each.id for each in page] == list(range(follower, follower + 10))
    assert sum(sizes) < 1.2 * whole


class RandomUse:
    """Random calls of two applications, each compared with the library's SQLite recorder."""

    NAMES = ("steady", "sparse", "shuffled", "new")

    def __init__(self, seed, recorders, reference):
        self.random = random.Random(seed)
        self.recorders = recorders
        self.reference = reference

    def compare(self, method, *arguments, **options):
        def outcome(recorder):
            try:
                result = getattr(recorder, method)(*arguments, **options)
            except IntegrityError:
                return IntegrityError
            return list(result) if isinstance(result, list | tuple) else result

        ours = outcome(self.random.choice(self.recorders))
        assert ours == outcome(self.reference), (method, arguments, options)
        return ours

    def highest(self, name):
        last = self.reference.select_events(name, desc=True, limit=1)
        return last[0].originator_version if last else 0

    def new_events(self, name):
        draw = self.random
        if name == "new":
            return [event(draw.randrange(3), name=f"new-{draw.randrange(9)}")]
        if name == "shuffled":
            return [event(draw.randrange(300), name=name) for _ in range(draw.randrange(1, 4))]
        step = 1 if name == "steady" else draw.choice([1, 3, 90])
        first = self.highest(name) + draw.choice([step, step, step, 0])
        versions = range(first, first + step * draw.choice([1, 2, 25]), step)
        return [StoredEvent(name, each, draw.choice("abc"), b"%d" % each) for each in versions]

    def insert(self):
        names = self.random.sample(self.NAMES, self.random.randrange(1, 3))
        stored = [each for name in names for each in self.new_events(name)]
        position = (self.reference.max_tracking_id("upstream") or 1) + self.random.randrange(4)
        tracking = self.random.choice([None, Tracking("upstream", position)])
        self.compare("insert_events", stored, tracking=tracking)

    def track(self):
        position = (self.reference.max_tracking_id("upstream") or 1) + self.random.randrange(2)
        self.compare("insert_tracking", Tracking("upstream", position))
        self.compare("max_tracking_id", "upstream")

    def select(self):
        draw = self.random
        name = draw.choice(self.NAMES[:3])
        bounds = [None, draw.randrange(5), *draw.choices(range(self.highest(name) + 3), k=2)]
        gt, lte = draw.choices(bounds, k=2)
        limit = draw.choice([None, 1, 3, 40])
        desc = draw.random() < 0.5
        page = self.compare("select_events", name, gt=gt, lte=lte, desc=desc, limit=limit)
        if len(page) == limit:
            last = page[-1].originator_version
            following = {"gt": gt, "lte": last - 1} if desc else {"gt": last, "lte": lte}
            self.compare("select_events", name, **following, desc=desc, limit=limit)

    def follow(self):
        draw = self.random
        end = (self.reference.max_notification_id() or 0) + 3
        start = draw.randrange(1, end)
        stop = draw.choice([None, None, draw.randrange(1, end)])
        topics = draw.choice([(), (), ("a",), ("b", "topic")])
        for _ in range(3):
            limit = draw.choice([1, 10])
            self.compare("select_notifications", start, limit, stop, topics)
            start += limit

    def run(self, steps):
        actions = [self.insert, self.track, self.select, self.follow]
        for action in self.random.choices(actions, [6, 1, 8, 1], k=steps):
            action()
        self.compare("select_notifications", 1, 1_000_000)


@pytest.mark.parametrize(("seed", "steps"), [(1, 300), pytest.param(2, 2_000, marks=pytest.mark.soak)])
def test_two_applications_agree_with_sqlite(factory, other, monkeypatch, seed, steps):
    monkeypatch.setattr(aggregates, "_SLACK", 4)  # Short histories then need seeks too.
    settings = {"SQLITE_DBNAME": ":memory:", "ORIGINATOR_ID_TYPE": "text"}
    reference = sqlite.Factory(Environment("Reference", settings))
    recorders = [factory.process_recorder(), other.process_recorder()]
    try:
        RandomUse(seed, recorders, reference.process_recorder()).run(steps)
    finally:
        reference.close()


@pytest.mark.parametrize(
    ("setting", "name", "is_variable"),
    [
        ("RAFTQ_ENCRYPTION_KEYS", "*", True),
        ("RAFTQ_ENCRYPTION_KEYS", "application.events", False),
        ("APPLICATION_RAFTQ_ENCRYPTION_KEYS", "application.events", True),
    ],
)
def test_the_logs_are_encrypted_with_the_keys_in_the_settings(factory, monkeypatch, setting, name, is_variable):
    env = {"IS_SNAPSHOTTING_ENABLED": "yes"}
    with monkeypatch.context() as patch:
        patch.setitem(os.environ if is_variable else env, setting, f"{name}={'ab' * 32}")
        with Application(env) as app:
            aggregate = Aggregate()
            app.save(aggregate)
            app.take_snapshot(aggregate.id)
            assert app.repository.get(aggregate.id) == aggregate
            assert b"timestamp" in app.recorder.select_notifications(1, 10)[0].state
    for log in "application.events", "application.snapshots":
        with pytest.raises(AccessDenied):
            factory.client.read_key(log, aggregates.key_of(aggregate.id))
    with pytest.raises(InfrastructureFactoryError, match="set RAFTQ_ENCRYPTION_KEYS"):
        Application()


@pytest.mark.parametrize("name", ["application.events", "*"])
def test_a_key_for_a_log_without_encryption_is_refused_until_the_application_opts_out(name, monkeypatch):
    aggregate = Aggregate()
    with Application() as plain:
        plain.save(aggregate)
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{name}={'ab' * 32}")
    with pytest.raises(InfrastructureFactoryError, match=r"without encryption.*set APPLICATION_RAFTQ_ENCRYPTION_KEYS"):
        Application()
    monkeypatch.setenv("APPLICATION_RAFTQ_ENCRYPTION_KEYS", "")
    with Application() as app:
        assert app.repository.get(aggregate.id) == aggregate


def test_variables_that_are_meant_for_commands_change_nothing(monkeypatch):
    monkeypatch.setenv("RAFTQ_TIMEOUT", "0.001")
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"cards={'ab' * 32}")
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    with Application() as app:
        app.save(Aggregate())
        assert app.factory.client.timeout == DEFAULT_TIMEOUT


def test_an_application_logs_in_with_its_own_settings(tmp_path, monkeypatch):
    password = "correct horse battery"
    with Node(data=tmp_path, admin_password=password) as secured:
        monkeypatch.setenv("RAFTQ_URL", secured.url)
        monkeypatch.setenv("RAFTQ_TOKEN", "of another application")
        env = {"RAFTQ_USER": "admin", "APPLICATION_RAFTQ_PASSWORD": password}
        with Application(env) as app:
            app.save(Aggregate())


@pytest.mark.parametrize(
    ("url", "expected"),
    [("raftqs://host", {"tls_ca": "ca.pem", "token_file": "token"}), ("raftq://ada:secret@host", {})],
)
def test_a_url_decides_which_settings_apply(url, expected):
    own = {"SHOP_RAFTQ_TLS_CA": "ca.pem", "RAFTQ_TOKEN_FILE": "token", "RAFTQ_PASSWORD": "other"}
    assert client_options(Environment("Shop", own), url) == expected


def test_racing_writers_lose_no_update_through_a_failover(raftq_cluster):
    env = {"RAFTQ_URL": raftq_cluster.url}

    def credit(kills):
        with application.BankAccounts(env) as own:
            done = 0
            while done < 10:
                try:
                    own.credit_account(account, Decimal(1))
                except IntegrityError:
                    continue
                done += 1
                if kills and done == 2:
                    raftq_cluster.kill_leader("bankaccounts.events")

    with application.BankAccounts(env) as app, ThreadPoolExecutor(3) as pool:
        account = app.open_account("Ada", "ada@example.com")
        with app.recorder.subscribe() as subscription:
            assert next(subscription).id == 1
            list(pool.map(credit, [True, False, False]))
            assert [next(subscription).originator_version for _ in range(30)] == [*range(2, 32)]
        assert app.get_balance(account) == 30


class Echo(ProcessApplication):
    def policy(self, domain_event, processing_event):
        processing_event.collect_events(Aggregate())


def test_a_system_resumes_where_it_stopped():
    for count in 1, 2:
        with SingleThreadedRunner(System([[Application, Echo]])) as runner:
            runner.get(Application).save(Aggregate())
            recorder = runner.get(Echo).recorder
            assert recorder.max_tracking_id("Application") == count
            assert recorder.max_notification_id() == count


def test_positions_beyond_the_end_and_a_stop_from_another_thread(factory):
    recorder = factory.application_recorder()
    assert recorder.select_notifications(5, 10) == []
    with pytest.raises(OperationalError, match="does not exist yet"):
        recorder.subscribe(gt=2)
    with pytest.raises(OperationalError, match="does not exist yet"):
        recorder.select_notifications(2, 10, inclusive_of_start=False)
    recorder.insert_events([event(1), event(2)])
    with ThreadPoolExecutor(1) as pool:
        with recorder.subscribe(gt=2) as subscription:
            third, rest = pool.submit(next, subscription), pool.submit(list, subscription)
            recorder.insert_events([event(3)])
            assert third.result().id == 3
        assert rest.result() == []


def test_errors_are_the_librarys(factory):
    recorder = factory.application_recorder()
    with pytest.raises(DataError):
        recorder.insert_events([event(1, bytes(2**21))])
    factory.client.send(recorder.log, b"stray")
    with pytest.raises(DataError, match="not a stored event"):
        recorder.select_notifications(1, 10)
    factory.client.trim(recorder.log, before=1)
    with pytest.raises(OperationalError, match="no longer retained"):
        recorder.select_notifications(1, 10)


def test_unsuitable_settings_are_refused(factory):
    with pytest.raises(InfrastructureFactoryError, match="SHOP_RAFTQ_URL or RAFTQ_URL"):
        module.Factory(Environment("Shop"))
    factory.client.create_queue("testcase.events", partitions=2, retain_seconds=60)
    with pytest.raises(InfrastructureFactoryError, match="=1, index_keys=True, retain_seconds="):
        factory.application_recorder()


def test_a_log_that_drops_old_events_is_refused(factory):
    factory.client.create_queue("testcase.events", index_keys=True, keep_last=100)
    with pytest.raises(InfrastructureFactoryError, match="keep_last=None"):
        factory.application_recorder()


def versions_in(recorder, name="order-1", **selection):
    return [each.originator_version for each in recorder.select_events(name, **selection)]


@pytest.mark.parametrize("forgets", [False, True])
def test_a_deleted_aggregate_can_be_saved_again(factory, other, clock, forgets):
    client = factory.client
    client.create_queue("testcase.events", retain="log", index_keys=True, forget_keys=forgets)
    first = factory.aggregate_recorder()
    first.insert_events([event(1), event(2)])
    # The first recorder remembers the deleted history, and the second has never seen it.
    for recorder, versions in (first, [3]), (first, [1, 2]), (other.aggregate_recorder(), [1]):
        assert client.delete_key(first.log, aggregates.key_of("order-1"))
        if forgets:
            until(lambda: client.read_key(first.log, aggregates.key_of("order-1")).version is None)
        recorder.insert_events(list(map(event, versions)))
        with pytest.raises(IntegrityError):
            first.insert_events([event(versions[0])])
        assert versions_in(recorder) == versions


def test_selections_hold_after_the_oldest_events_are_deleted(factory):
    recorder = factory.aggregate_recorder()
    recorder.insert_events(list(map(event, range(200))))
    assert versions_in(recorder, gt=40, limit=10) == list(range(41, 51))
    assert factory.client.delete_key(recorder.log, aggregates.key_of("order-1"), before=90) == 90
    for gt, lte, desc, limit in product((None, 50, 120), (None, 60, 150), (False, True), (None, 10)):
        selection = aggregates.EventSelection(gt, lte, desc, limit)
        wanted = sorted(filter(selection.includes, range(90, 200)), reverse=desc)[:limit]
        assert versions_in(recorder, **selection._asdict()) == wanted


def test_notifications_skip_deleted_events(factory):
    recorder = factory.application_recorder()
    recorder.insert_events([event(number, name=name) for number, name in enumerate("abacbb")])

    def ids(start):
        return [each.id for each in recorder.select_notifications(start, 2)]

    assert ids(1) == [1, 2]  # The next page has been fetched with this one.
    factory.client.delete_key(recorder.log, aggregates.key_of("a"))
    assert ids(3) == [4, 5]
    factory.client.delete_key(recorder.log, aggregates.key_of("b"))
    assert (ids(1), ids(5), recorder.max_notification_id()) == ([4], [], 4)
    with recorder.subscribe(gt=4) as subscription:
        recorder.insert_events([event(1, name="d")])
        assert next(subscription).id == 7
    for name in "cd":
        factory.client.delete_key(recorder.log, aggregates.key_of(name))
    assert (ids(1), recorder.max_notification_id()) == ([], None)


def test_a_program_that_never_closes_its_application_exits():
    program = "from eventsourcing.application import Application; app = Application()"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=True)
    assert not done.stderr


def test_a_promoted_application_has_one_history(factory, node, tmp_path):
    def events(*versions):
        return [StoredEvent(aggregate, version, "topic", b"state") for version in versions]

    def copy(mirror):
        async def run():
            async with AsyncClient(primary.url) as east, AsyncClient(node.url) as west:
                await mirror(east, west)

        asyncio.run(run())

    aggregate = uuid4()
    with Node(data=tmp_path) as primary:
        lost = module.Factory(Environment("TestCase", {"RAFTQ_URL": primary.url}))
        lost.application_recorder().insert_events(events(1, 2))
        copy(sync)
        lost.application_recorder().insert_events(events(3, 4))
        copy(sync_without_commit)
        lost.close()
    factory.client.cluster.promote("*")
    recorder = factory.application_recorder()
    assert recorder.max_notification_id() == 2
    new = recorder.insert_events(events(3, 4, 5))
    assert new[0] > FIRST_FLOOR
    assert [each.originator_version for each in recorder.select_events(aggregate)] == [1, 2, 3, 4, 5]
    for stop, ids in (None, [1, 2, *new]), (3, [1, 2]), (new[0], [1, 2, new[0]]):
        assert [each.id for each in recorder.select_notifications(1, 10, stop)] == ids


def test_continuing_a_deleted_aggregate_draws_a_warning(factory, other, caplog):
    recorder = factory.application_recorder()
    for _ in range(2):
        recorder.insert_events([event(1), event(2)])
        factory.client.delete_key(recorder.log, aggregates.key_of("order-1"))
    assert "repeat the deletion" not in caplog.text
    other.application_recorder().insert_events([event(3)])
    assert "earlier events were deleted" in caplog.text
