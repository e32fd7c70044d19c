"""Commands of a seek for the tests of the queue machine."""

from raftq.broker.queue.commands.subscription_commands import Seek, encode_seek


def seek_command(partition, name, target):
    """The command that moves a subscription of this partition's state once more. It may be missing."""
    subscription = partition.subscriptions.get(name)
    revision = subscription.seek.revision + 1 if subscription and subscription.seek else 1
    start = subscription.start if subscription else 0
    return encode_seek(Seek(partition.queue, partition.number, name, revision, start, target))
