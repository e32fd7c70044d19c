"""The persistence module, under the test cases that `eventsourcing` ships and some of our own."""

import asyncio
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from itertools import product
from pathlib import Path
from uuid import uuid4

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import (
    DataError,
    InfrastructureFactoryError,
    IntegrityError,
    OperationalError,
    StoredEvent,
)
from eventsourcing.system import ProcessApplication, SingleThreadedRunner, System
from eventsourcing.tests import application, persistence
from eventsourcing.utils import Environment, get_topic

from raftq import AsyncClient
from raftq.contrib import eventsourcing as module
from raftq.embedded import Node

sys.path.append(str(Path(__file__).parents[1] / "server"))
from promotion_world import sync_without_commit
from standby_world import sync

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


def event(version, state=b""):
    return StoredEvent("order-1", version, "topic", state)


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


def test_recent_events_are_found_without_reading_the_history(factory, monkeypatch):
    recorder = factory.aggregate_recorder()
    recorder.insert_events([event(each) for each in range(500)])
    read_key, limits = factory.client.read_key, []

    def counted(*arguments, limit, **options):
        limits.append(limit)
        return read_key(*arguments, limit=limit, **options)

    monkeypatch.setattr(factory.client, "read_key", counted)
    recorder.insert_events([event(500)])
    assert recorder.select_events("order-1", desc=True, limit=1) == [event(500)]
    assert recorder.select_events("order-1", gt=498) == [event(499), event(500)]
    assert limits == [1, 1, 8]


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
    with ThreadPoolExecutor(1) as pool:
        with recorder.subscribe(gt=2) as subscription:
            third, rest = pool.submit(next, subscription), pool.submit(list, subscription)
            recorder.insert_events([event(1), event(2), event(3)])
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


def test_a_program_that_never_closes_its_application_exits():
    program = "from eventsourcing.application import Application; app = Application()"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, timeout=60, check=True
    )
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
    assert recorder.insert_events(events(3, 4, 5)) == [5, 6, 7]
    assert [each.originator_version for each in recorder.select_events(aggregate)] == [
        1,
        2,
        3,
        4,
        5,
    ]
    for stop, ids in (None, [1, 2, 5, 6, 7]), (3, [1, 2]), (5, [1, 2, 5]):
        assert [each.id for each in recorder.select_notifications(1, 10, stop)] == ids
