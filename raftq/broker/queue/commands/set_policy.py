"""SET_POLICY and SUBSCRIBE_WITH_POLICY: the commands that give a subscription options of its own in one partition."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.base.queue_options import SubscriptionPolicy
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, packed_names, read_names, unpacked
from raftq.broker.queue.config import check_policy_text, check_subscription_name
from raftq.errors import InvalidArgument, ProtocolError


class SetPolicy(NamedTuple):
    """Give a subscription the `policy`, if it still has the `start` and the `expected` one that the proposer saw.

    So a late command leaves a changed or recreated subscription alone.
    """

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    start: int
    expected: SubscriptionPolicy
    policy: SubscriptionPolicy


def encode_set_policy(command: SetPolicy) -> bytes:
    where = (command.queue, command.partition, command.start)
    head = packed(layout.SET_POLICY_STRUCT, layout.SET_POLICY, FORMAT_VERSION, *where)
    return head + _packed_policy(command.expected) + _packed_policy(command.policy) + packed_names(command.subscription)


def read_set_policy(header: bytes) -> SetPolicy:
    """Decode a SET_POLICY. Raises: ProtocolError, InvalidArgument."""
    _, _, queue, partition, start = unpacked(layout.SET_POLICY_STRUCT, header)
    expected, end = _read_policy(header, layout.SET_POLICY_STRUCT.size)
    policy, end = _read_policy(header, end)
    (_, name), end = read_names(header, end, 1)
    if end != len(header):
        raise ProtocolError("a SET_POLICY has trailing bytes")
    if policy <= expected:
        raise InvalidArgument("a SET_POLICY must bring a newer policy")
    return SetPolicy(QueueId(queue), PartitionNumber(partition), check_subscription_name(name), start, expected, policy)


def with_policy(subscribe: bytes, policy: SubscriptionPolicy) -> bytes:
    """Wrap the command that creates a subscription, so that it is never without its policy, if it has one."""
    if not policy.revision:
        return subscribe
    return layout.SHORT_STRUCT.pack(layout.SUBSCRIBE_WITH_POLICY, FORMAT_VERSION) + _packed_policy(policy) + subscribe


def split_with_policy(header: bytes) -> tuple[SubscriptionPolicy, bytes]:
    """Return the policy of a SUBSCRIBE_WITH_POLICY, and the command that it wraps. Raises: ProtocolError."""
    policy, end = _read_policy(header, layout.SHORT_STRUCT.size)
    return policy, header[end:]


def _packed_policy(policy: SubscriptionPolicy) -> bytes:
    text = policy.text.encode()
    return packed(layout.POLICY_STRUCT, policy.revision, len(text)) + text


def _read_policy(header: bytes, at: int) -> tuple[SubscriptionPolicy, int]:
    revision, size = unpacked(layout.POLICY_STRUCT, header, at)
    start = at + layout.POLICY_STRUCT.size
    stop = start + size
    if stop > len(header) or revision >> 62 or (size and not revision):
        raise ProtocolError("a command has a malformed policy")
    return SubscriptionPolicy(revision, check_policy_text(str(header[start:stop], "latin-1"))), stop
