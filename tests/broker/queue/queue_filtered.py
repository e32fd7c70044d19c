"""A queue with filtered subscriptions."""

from queue_world import QUEUE, CheckedQueue

from raftq.base.filters import encode_filter
from raftq.base.filters.revisions import with_filter
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.subscription_commands import FilterPrecondition, SetFilter, encode_set_filter


def subscribe(world, name, wanted, **options):
    options = {"start": "latest", "filter": encode_filter(wanted)} | options
    return world.operate(commands.encode_subscribe, subscription=name, **options)


def topic(filters, **options):
    """A world whose only subscriptions are those of `filters`, by name."""
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(7))
    world.configure(**options)
    for name, wanted in filters.items():
        assert subscribe(world, name, wanted).start == 0
    world.operate(commands.encode_unsubscribe)
    return world


def by_type(names):
    """Filters with which each subscription wants the type that is its name."""
    return {name: {"type": name} for name in names}


def send(world, types, **options):
    headers = [{"type": each} for each in types]
    return world.publish(len(types), headers=headers, **{"times": [world.now] * len(types)} | options)


def partition_of(world):
    return world.machine._state.partitions[QUEUE, 0]


def standings(world, name):
    """By offset, the state and the reason of each message in one subscription."""
    found = world.machine.standings(QUEUE, 0, 0, world.partition().next_offset)[name]
    return {offset: (each.state, each.reason) for each in found for offset in range(each.start, each.stop)}


def filter_command(world, name, wanted, **options):
    """The SET_FILTER that a coordinator would propose now."""
    found = partition_of(world).subscriptions[name]
    spec = with_filter([found.spec], encode_filter(wanted))
    expected = FilterPrecondition.of(found.spec, found.start)
    return encode_set_filter(SetFilter(QUEUE, 0, spec, expected, **options))
