"""What an application remembers of a log, after a forced recovery at level 9 has given its offsets to other events."""

import pytest
from eventsourcing.persistence import IntegrityError, StoredEvent
from support.recovery_world import Disaster

from raftq import AsyncClient
from raftq.client.internal import log_pages
from raftq.client.message import Message
from raftq.client.reading.partition_reader import UnpackSettings
from raftq.contrib.eventsourcing import RaftqAggregateRecorder, aggregates

LOG = "shop.events"


class SimulatedClient:
    """The blocking calls of an aggregate recorder, which run the world until they end."""

    def __init__(self, world):
        self._world = world
        self._inner = AsyncClient(world.url, outside=world.client_environment)

    def append(self, *arguments, **options):
        return self._world.call(self._inner.append(*arguments, **options))

    def read_key(self, *arguments, **options):
        return self._world.call(self._inner.read_key(*arguments, **options))


def events(name, *versions):
    return [StoredEvent(name, version, "topic", b"%d" % version) for version in versions]


def lose_two_events(world, recorder, before_loss=lambda: None):
    """Afterwards, "order" ends at the same offset as before, but with version 3 instead of 2."""
    world.call(world.client.create_queue(LOG, retain="log", index_keys=True))
    [group] = world.metadata.queue_by_name(LOG).groups
    recorder.insert_events(events("order", 1))
    world.run(1)
    world.kill("n1")
    recorder.insert_events(events("lost", 1) + events("order", 2))
    before_loss()
    for name in "n2", "n3":
        world.kill(name)
        world.wipe(name, below=f"group-{group}/")
    world.start("n2", "n3")
    world.recover("n1", [group])
    rival = RaftqAggregateRecorder(SimulatedClient(world), LOG)
    rival.insert_events(events("order", 2, 3))


@pytest.mark.parametrize("level", [9, 10])
def test_a_version_is_not_saved_twice_however_short_the_outage(monkeypatch, level):
    monkeypatch.setattr(aggregates, "monotonic_seconds", lambda: 0.0)
    with Disaster(3, max_feature_level=level) as world:
        recorder = RaftqAggregateRecorder(SimulatedClient(world), LOG)
        lose_two_events(world, recorder)
        with pytest.raises(IntegrityError):
            recorder.insert_events(events("order", 3))
        recorder.insert_events(events("order", 4))
        assert recorder.select_events("order") == events("order", 1, 2, 3, 4)


def test_a_page_has_no_lost_event_however_short_the_outage(monkeypatch):
    monkeypatch.setattr(log_pages, "BOOKMARK_US", 3_600_000_000)
    with Disaster(3, max_feature_level=9) as world:
        client = SimulatedClient(world)
        inner = client._inner
        log = log_pages.LogPager(LOG, UnpackSettings(Message, inner, inner._times, skips_duplicates=False))

        def body_at(offset):
            page = log_pages.LogPageRequest(start=offset, stop=None, limit=1, is_wanted=lambda _: True)
            [message] = world.call(log.read(inner._router, page, 30))
            return message.body

        lose_two_events(world, RaftqAggregateRecorder(client, LOG), lambda: body_at(1))
        assert body_at(2) == b"3"
