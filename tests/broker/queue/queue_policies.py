"""Commands that give a subscription options of its own."""

from queue_world import QUEUE

from raftq.base.subscription_policy import changed
from raftq.broker.queue.commands.subscription_commands import SetPolicy, encode_set_policy
from raftq.broker.queue.config import read_policy_options


def policy_command(world, subscription, *, partition=0, inherit=(), **options):
    """The SET_POLICY that a coordinator would propose now; None if there is nothing to change."""
    state = world.machine.partition_state(QUEUE, partition)
    found = state and state.subscriptions.get(subscription)
    if found is None:
        return None
    policy = changed(found.policy, read_policy_options(options), inherit)
    if policy == found.policy:
        return None
    return encode_set_policy(SetPolicy(QUEUE, partition, subscription, found.start, found.policy, policy))


def set_policy(world, subscription, **changes):
    if command := policy_command(world, subscription, **changes):
        assert world.apply(command) is None
