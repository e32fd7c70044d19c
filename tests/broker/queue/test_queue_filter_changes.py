"""SET_FILTER in the state machine, and the order of revisions."""

import pytest
from queue_filtered import by_type, filter_command, partition_of, send, subscribe, topic
from queue_world import QUEUE, copy_of

from raftq.base.filters.revisions import (
    MAX_FORMER_FILTERS,
    MAX_PERIOD_BYTES,
    FilterPeriod,
    filter_hash,
    has_had,
    newest,
    with_filter,
    with_period,
)
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue import commands
from raftq.broker.queue.administration import subscription_changes
from raftq.broker.queue.commands.core import encode_activate_level, encode_add_partition
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.moving import state_stream
from raftq.broker.queue.replies import FilterSet
from raftq.errors import Busy, InvalidArgument, UnsupportedVersion


@pytest.fixture
def world():
    world = topic(by_type("a") | {"all": None})
    world.apply(encode_activate_level(8))
    return world


def test_a_changed_filter_needs_level_8_also_in_a_new_partition():
    world = topic(by_type("a"))
    command = filter_command(world, "a", {"type": "b"})
    assert isinstance(world.apply(command), UnsupportedVersion)
    spec = decode(command).spec
    adding = encode_add_partition(QUEUE + 1, 0, 1, world.config, [spec])
    assert decode(adding).subscriptions == (spec,)
    assert isinstance(world.apply(adding), UnsupportedVersion)


def test_a_state_needs_level_8_only_while_it_has_a_changed_filter(world):
    assert state_stream.level_for(partition_of(world)) == 7
    world.apply(filter_command(world, "a", {"type": "b"}))
    assert state_stream.level_for(partition_of(world)) == 8
    world.operate(commands.encode_unsubscribe, subscription="a")
    assert state_stream.level_for(partition_of(world)) == 7


def test_a_repeated_or_late_command_changes_nothing(world):
    command = filter_command(world, "a", {"type": "b"})
    for _ in range(2):
        assert world.apply(command) == FilterSet()
        send(world, "b")
    assert partition_of(world).subscriptions["a"].filter_since == 0
    world.apply(filter_command(world, "a", {"type": "a"}))
    assert isinstance(world.apply(command), Busy)
    world.operate(commands.encode_unsubscribe, subscription="a")
    assert isinstance(world.apply(command), Busy)
    subscribe(world, "a", {"type": "a"})
    assert isinstance(world.apply(command), Busy)
    assert isinstance(world.apply(filter_command(world, "all", {"type": "a"})), Busy)


def test_the_replaced_filter_does_not_count_against_the_limits(world, monkeypatch):
    monkeypatch.setattr(subscription_changes, "MAX_QUEUE_FILTER_BYTES", len('{"type":["a"]}'))
    assert world.apply(filter_command(world, "a", {"type": "b"})) == FilterSet()
    assert isinstance(world.apply(filter_command(world, "a", {"type": "bb"})), InvalidArgument)
    assert world.apply(filter_command(world, "a", {"type": "bb"}, checks_limits=False)) == FilterSet()


def test_a_former_text_outlasts_a_restart_and_ends_with_its_messages(world):
    send(world, "ab")
    for wanted in "bc":
        world.apply(filter_command(world, "a", {"type": wanted}))
    world.machine = copy_of(world.machine)
    subscription = partition_of(world).subscriptions["a"]
    subscription.note_truncated(0, 1)
    assert subscription.filter_periods == (FilterPeriod(0, 2, '{"type":["a"]}'),)
    subscription.note_truncated(1, 2)
    assert subscription.filter_periods == ()


def test_the_former_texts_are_bounded_in_size():
    periods = ()
    for start in range(3):
        periods = with_period(periods, FilterPeriod(start, start + 1, "x" * (MAX_PERIOD_BYTES // 2)))
    assert [each.start for each in periods] == [1, 2]


def test_rivals_with_one_revision_give_way_to_a_higher_one_that_knows_both():
    rivals = [with_filter([SubscriptionSpec("s", filter="a")], text) for text in "bc"]
    assert newest(rivals) == newest(reversed(rivals))
    merged = with_filter(rivals, newest(rivals).filter)
    assert (merged.filter, merged.revision) == ("c", 2)
    assert [has_had(merged, text) for text in "abcd"] == [True, True, True, False]


def test_the_former_filters_are_bounded_and_keep_their_hash():
    spec = SubscriptionSpec("s", filter="first")
    for number in range(3 * MAX_FORMER_FILTERS):
        spec = with_filter([spec], str(number % 2))
    assert has_had(spec, "first")
    for number in range(MAX_FORMER_FILTERS + 1):
        spec = with_filter([spec], str(number))
    assert len(spec.former_filters) == MAX_FORMER_FILTERS
    assert not has_had(spec, "first")
    assert filter_hash("") == 0x02CC5D05
