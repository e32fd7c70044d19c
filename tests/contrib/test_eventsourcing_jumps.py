"""An event store after a restore: it keeps working, and a projection from the lost time fails until told otherwise."""

from itertools import product

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import IntegrityError, OperationalError, StoredEvent
from eventsourcing.system import Follower
from eventsourcing.utils import Environment
from support.restored_backups import back_up

from raftq.contrib import eventsourcing as module
from raftq.contrib.eventsourcing.recorders import RaftqSubscription


class Late(Aggregate):
    INITIAL_VERSION = 100


def events(*versions):
    return [StoredEvent("order", version, "topic", b"") for version in versions]


@pytest.fixture
def open_store(raftq_cluster):
    factories = []

    def open_store(**settings):
        factories.append(module.Factory(Environment("Shop", {"RAFTQ_URL": raftq_cluster.url, **settings})))
        return factories[-1].application_recorder()

    yield open_store
    for factory in factories:
        factory.close()


@pytest.fixture
def store(open_store, raftq_cluster):
    """Events 1 and 2 have survived, and 3 and 4 are lost."""
    store = open_store()
    store.insert_events(events(1, 2))
    go_back = back_up(raftq_cluster.url)
    store.insert_events(events(3, 4))
    go_back()
    return open_store()


def ids(store, after, **options):
    return [each.id for each in store.select_notifications(after, 10, inclusive_of_start=False, **options)]


def test_the_surviving_history_goes_on(store):
    assert (store.max_notification_id(), ids(store, 0), ids(store, 2)) == (2, [1, 2], [])
    with store.subscribe(gt=2) as subscription:
        with pytest.raises(IntegrityError):
            store.insert_events(events(2))
        new = store.insert_events(events(3, 4))
        assert [next(subscription).id for _ in new] == new
    assert (store.max_notification_id(), ids(store, 1), ids(store, 2)) == (new[-1], [2, *new], new)
    assert store.select_events("order") == events(1, 2, 3, 4)


def test_a_lost_position_fails_each_time_until_gaps_are_allowed(store, open_store, caplog):
    lost = r"lost history.*RAFTQ_ALLOW_GAPS=yes"
    for position, stop in product((3, 4), (None, 4)):
        with pytest.raises(OperationalError, match=lost):
            ids(store, position, stop=stop)
    for version in 3, 4:
        with pytest.raises(OperationalError, match=lost):
            store.subscribe(gt=4)
        store.insert_events(events(version))
    with RaftqSubscription(store, 4, ()) as running:
        for _ in range(2):
            with pytest.raises(OperationalError, match=lost):
                next(running)
    new = ids(store, 2)
    lenient = open_store(SHOP_RAFTQ_ALLOW_GAPS="yes")
    assert ids(lenient, 4) == new
    with lenient.subscribe(gt=4) as subscription:
        assert next(subscription).id == new[0]
    assert caplog.text.count("lost history") == 2


def test_a_seek_takes_few_reads_across_a_jump(open_store, raftq_cluster, monkeypatch):
    open_store().insert_events(events(*range(1, 301)))
    back_up(raftq_cluster.url)()
    store = open_store()
    store.insert_events(events(*range(301, 601)))
    reads, read_key = [], store.client.read_key
    monkeypatch.setattr(store.client, "read_key", lambda *given, **named: reads.append(1) or read_key(*given, **named))
    for gt in 100, 250, 298, 300, 450:
        reads.clear()
        assert store.select_events("order", gt=gt, limit=4) == events(*range(gt + 1, gt + 5))
        assert store.select_events("order", lte=gt, desc=True, limit=2) == events(gt, gt - 1)
        assert len(reads) < 25


def test_an_aggregate_from_the_lost_time_is_not_saved(raftq_cluster):
    def change(shop, aggregate):
        aggregate.trigger_event(Aggregate.Event)
        shop.save(aggregate)

    with Application({"PERSISTENCE_MODULE": module.__name__, "RAFTQ_URL": raftq_cluster.url}) as shop:
        changed, created, erased, unchanged = (Aggregate() for _ in range(4))
        shop.save(changed, erased, unchanged)
        go_back = back_up(raftq_cluster.url)
        change(shop, changed)
        shop.save(created)
        go_back()
        for aggregate in changed, created:
            with pytest.raises(IntegrityError, match="has lost; load it again"):
                change(shop, aggregate)
        assert created.id not in shop.repository
        shop.recorder.client.delete_key(shop.recorder.log, str(erased.id).encode())
        for aggregate in shop.repository.get(changed.id), erased, unchanged:
            change(shop, aggregate)
        assert [shop.repository.get(each.id).version for each in (changed, unchanged)] == [2, 2]
        shop.save(Late())


def test_a_follower_with_its_own_database(raftq_cluster):
    class Indexer(Follower):
        def policy(self, domain_event, _processing_event):
            seen.append(domain_event.originator_id)

    def save():
        aggregate = Aggregate()
        with Application(env) as shop:
            shop.save(aggregate)
        return aggregate.id

    def pull(follower, **settings):
        with Application(env | settings) as shop:
            follower.follow(shop.name, shop.notification_log)
            follower.pull_and_process(shop.name)

    env = {"PERSISTENCE_MODULE": module.__name__, "RAFTQ_URL": raftq_cluster.url}
    seen, behind, ahead = [], Indexer(), Indexer()
    save()
    pull(behind)
    go_back = back_up(raftq_cluster.url)
    save()
    pull(ahead)
    go_back()
    new = save()
    seen.clear()
    pull(behind)
    with pytest.raises(OperationalError, match="lost history"):
        pull(ahead)
    pull(ahead, RAFTQ_ALLOW_GAPS="yes")
    pull(ahead)
    assert seen == [new, new]
