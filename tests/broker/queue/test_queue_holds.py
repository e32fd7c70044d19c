"""Holds keep stored messages and nothing else; a partition records what its copies must know."""

import pytest
from queue_world import QUEUE, SECOND, CheckedQueue, Client, copy_of, items_of

from raftq.broker.queue import commands
from raftq.broker.queue.administration.truncation import MAX_HOLDS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.layout import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.retention_commands import (
    NoteDeletedKey,
    SetHold,
    encode_note_deleted_key,
    encode_set_hold,
)
from raftq.errors import InvalidArgument, UnsupportedVersion


def at_level(level=3, **options):
    world = CheckedQueue(**options)
    world.apply(encode_activate_level(level))
    return world


def hold(world, offset, name="mirror"):
    return world.apply(encode_set_hold(SetHold(QUEUE, 0, name, offset, "target")))


def consume(world):
    client = Client(world)
    items = items_of(client.take(100))
    world.apply(commands.encode_ack(client.by(), items))


def page(world):
    found = world.machine.unsettled(QUEUE, 0, 0)
    assert copy_of(world.machine).unsettled(QUEUE, 0, 0) == found
    return found


def test_a_hold_keeps_settled_messages_stored_until_it_moves_or_goes():
    world = at_level(max_messages=10)
    hold(world, 4)
    hold(world, 7, "other")
    world.publish(10)
    consume(world)
    assert world.partition().messages == 0
    assert world.machine.settled(QUEUE, 0, 0, 10) == [(0, 4)]
    assert world.machine.settled(QUEUE, 0, 5, 10) == []
    assert isinstance(world.release((0, 5)), InvalidArgument)
    assert world.release((0, 4)).messages == 4
    assert world.subscribe("late").start == 10
    assert page(world)["holds"] == [["mirror", 4, "target"], ["other", 7, "target"]]
    for offset, kept_from in ((0, 4), (9, 7), (None, 7)):
        hold(world, offset)
        assert next(world.machine.kept()).needed_from == kept_from
    hold(world, None, "other")
    assert world.release((0, 10)).messages == 6


def cancel(world, offset):
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[offset], ready=True))


@pytest.mark.parametrize("level", [9, 10])
def test_a_cancellation_outlasts_its_message_until_every_hold_has_passed_the_end_of_that_time(level):
    world = at_level(level)
    world.publish(3)
    hold(world, 3)
    hold(world, 3, "other")
    cancel(world, 1)
    world.publish(1)
    hold(world, 4)
    cancel(world, 2)
    consume(world)
    world.release((0, 3))
    assert page(world)["cancelled"] == ([(1, 2), (2, 3)] if level == 10 else [])
    hold(world, 4, "other")
    assert page(world).get("withdrawn", []) == ([(2, 3)] if level == 10 else [])
    hold(world, None)
    hold(world, None, "other")
    assert page(world)["cancelled"] == []


def test_a_deleted_key_is_kept_only_while_a_hold_needs_it():
    def delete(number):
        world.apply(encode_note_deleted_key(NoteDeletedKey(QUEUE, 0, 0, 0, number, bytes(16))))

    def kept(end=0, skip=0):
        changes = copy_of(world.machine).partition_state(QUEUE, 0).held_changes
        return [each.key_hash for each in changes.deleted_keys(end=end, skip=skip, most=9)]

    world = at_level(10, configure=False)
    world.configure(index_keys=True)
    delete(1)
    hold(world, 0)
    delete(2)
    world.publish(1)
    delete(3)
    delete(4)
    assert (kept(), kept(1, 1)) == ([2, 3, 4], [4])
    hold(world, 1)
    assert kept() == kept(0, 1) == [3, 4]
    hold(world, None)
    assert "has_deleted_keys" not in page(world)


def test_a_logs_retention_overrides_a_hold():
    world = at_level(retain="log")
    hold(world, 0)
    world.publish(10)
    world.expire((0, 6))
    assert next(world.machine.kept()).needed_from == 6


def test_holds_are_bounded():
    world = at_level()
    for number in range(MAX_HOLDS):
        hold(world, 0, f"h{number}")
    assert isinstance(hold(world, 0), InvalidArgument)
    assert not isinstance(hold(world, 1, "h0"), InvalidArgument)


def test_nothing_is_held_or_recorded_below_level_3():
    world = at_level(2)
    assert isinstance(hold(world, 0), UnsupportedVersion)
    world.publish(3)
    world.update(message_ttl=5)
    assert world.machine.partitions_of(QUEUE)[0].origins.encoded() == []
    world.apply(encode_activate_level(3))
    world.publish(2)
    assert (page(world)["holds"], page(world)["earlier_options"]) == ([], [(3, None)])


def test_earlier_options_are_kept_until_their_messages_are_released():
    world = at_level(max_message_bytes=99)
    for change in ({"message_ttl": 5}, {"visibility_timeout": 1}, {"message_ttl": 9}):
        world.publish(2)
        world.update(**change)
    assert page(world)["earlier_options"] == [(2, [0, 0, 0, 99]), (6, [0, 5 * SECOND, 0, 99])]
    consume(world)
    world.release((0, 2))
    assert [stop for stop, _ in page(world)["earlier_options"]] == [6]


@pytest.mark.parametrize(("level", "repeated", "recorded_from"), [(2, [], 2), (3, [(1, 2)], 0)])
def test_a_repeat_is_remembered_after_its_subscription_is_gone(level, repeated, recorded_from):
    world = at_level(level, dedup_window=60)
    world.publish(2, dedup_hashes=[b"x" * 16] * 2)
    world.subscribe("next", "latest")
    world.operate(commands.encode_unsubscribe)
    world.apply(encode_activate_level())
    assert (page(world)["repeated"], page(world)["recorded_from"]) == (repeated, recorded_from)
