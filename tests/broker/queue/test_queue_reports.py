"""The record of which deaths workers have reported."""

import pytest
from queue_world import QUEUE, CheckedQueue, Client, copy_of

from raftq.base import levels
from raftq.broker.queue import commands
from raftq.broker.queue.commands.dead_letter_commands import (
    AnnounceDeath,
    ListedDeath,
    ReportDeaths,
    encode_announce_death,
    encode_report_deaths,
)
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.errors import UnsupportedVersion

SOURCE = 99


@pytest.fixture
def world():
    world = CheckedQueue()
    world.activate(levels.DEATH_REPORTS)
    return world


def partition_of(world):
    """The state after a snapshot, so that every test also checks what is stored."""
    return copy_of(world.machine).partition_state(QUEUE, 0)


def unreported(world):
    return list(partition_of(world).subscriptions["default"].dead.unreported(0))


def reject(world, count=1, *, announces=False):
    consumer = Client(world)
    for _ in range(count):
        world.tick(1)
        delivery = consumer.take(1)
        if announces:
            world.apply(encode_announce_death(AnnounceDeath(QUEUE, 0, delivery.ranges[0][0])))
        consumer.nack(delivery, reject=True)


def report(world, letters, *, left=()):
    deaths = tuple(ListedDeath(each.offset, each.died_at, each.offset not in left) for each in letters)
    return world.apply(encode_report_deaths(ReportDeaths(QUEUE, 0, 0, 0, OFFSET_MAX, deaths)))


def test_deaths_from_before_the_level_count_as_reported():
    world = CheckedQueue()
    world.activate(levels.SPARED_REDRIVES)
    world.publish(3)
    reject(world, 2)
    assert isinstance(report(world, world.dead()), UnsupportedVersion)
    world.activate(levels.DEATH_REPORTS)
    assert (unreported(world), partition_of(world).forwards_from) == ([], 3)
    reject(world)
    assert [each.offset for each in unreported(world)] == [2]


def test_a_report_covers_no_later_death(world):
    world.publish(3)
    reject(world, 2)
    listed = unreported(world)
    reject(world)
    world.operate(commands.encode_redrive, ranges=[(0, 1)])
    reject(world)
    report(world, listed)
    assert [each.offset for each in unreported(world)] == [0, 2]


def test_an_announcement_covers_one_death(world):
    world.publish(1)
    reject(world, announces=True)
    assert unreported(world) == []
    world.operate(commands.encode_redrive)
    reject(world)
    assert len(unreported(world)) == 1


@pytest.mark.parametrize("announces", [False, True])
def test_scattered_reported_deaths_take_one_range(world, announces):
    world.publish(20)
    consumer = Client(world)
    for _ in range(10):
        consumer.ack(consumer.take(1))
        reject(world, announces=announces)
    if not announces:
        report(world, unreported(world))
    assert list(partition_of(world).subscriptions["default"].dead.reported) == [(0, OFFSET_MAX)]


def test_a_letter_that_is_left_stays_unreported(world):
    world.publish(3)
    reject(world, 3)
    report(world, unreported(world), left={1})
    assert [each.offset for each in unreported(world)] == [1]


def test_a_dead_letter_queue_keeps_the_reports_of_each_source(world):
    world.publish(5)
    deaths = (ListedDeath(1, 0, is_reported=True), ListedDeath(2, 0, is_reported=False))
    world.apply(encode_report_deaths(ReportDeaths(QUEUE, 0, SOURCE, 0, 100, deaths)))
    by_source = partition_of(world).reported_forwards
    assert {source: list(each) for source, each in by_source.items()} == {SOURCE: [(0, 2), (3, 5)]}
