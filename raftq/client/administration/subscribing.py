"""Checks the arguments of `subscribe`, and turns them into a request."""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from raftq.base import last_release, levels
from raftq.base.filters import Filter, describe_filter, encode_filter
from raftq.base.subscription_policy import check_policy_names
from raftq.base.text.parsing import Duration, duration_us
from raftq.base.wire import operations as ops
from raftq.base.wire.control import check_subscription
from raftq.base.wire.operations.queues import check_filtered
from raftq.client.options import Start, read_queue_options, read_start
from raftq.client.ports import SECOND_US
from raftq.errors import InvalidArgument, UnsupportedVersion

_log = logging.getLogger("raftq.client")


def subscribe_request(
    queue: str,
    subscription: str,
    *,
    start: Start | None,
    expires_after: Duration | None,
    filter: Filter | None,  # noqa: A002
    options: Mapping[str, object],
    now: int,
) -> ops.Call[ops.Subscription]:
    """Check the arguments of `subscribe`, and return its request. Raises: InvalidArgument."""
    check_subscription(subscription)
    if start is None:
        start = "earliest" if filter is None else "latest"
    begin = read_start(start)
    if isinstance(begin, dict) and begin["time"] > now + SECOND_US:
        raise InvalidArgument("start is in the future; use 'latest' to begin with the next message")
    fields = ops.Subscribe(name=queue, subscription=subscription, start=begin)
    if expires_after is not None:
        fields["expires_after"] = max(duration_us(expires_after, "expires_after"), 1)
    if filter is not None:
        fields["filter"] = encode_filter(filter)
        check_filtered(fields)
    if options:
        check_policy_names(options)
        fields["options"] = read_queue_options(options)
    return ops.SUBSCRIBE(**fields)


@contextmanager
def naming_level_of_start() -> Iterator[None]:
    """Give the last release's refusal of a filter with an earlier start the type and the remedy of this one's."""
    try:
        yield
    except InvalidArgument as error:
        if last_release.NO_FILTERED_START not in str(error):
            raise
        raise UnsupportedVersion(
            f"{levels.FILTERED_STARTS.requirement}; leave out start, or upgrade every node"
        ) from None


def warn_of_mistaken_patterns(queue: str, subscription: str, mistaken: list[str]) -> None:
    """Log a warning if a filter has `mistaken` patterns, and would probably drop messages that its author expects."""
    if mistaken:
        _log.warning(
            "the filter of subscription %r of queue %r has %s, where * or # matches only itself: "
            "a wildcard is a whole word between dots, as in order.* for one word or order.# for any "
            "number. Correct it with `raftq queue update-subscription`, "
            'or write {"exact": "TEXT"} if you mean that text',
            subscription,
            queue,
            ", ".join(map(repr, mistaken)),
        )


def warn_of_sooner_expiry(queue: str, subscription: str, expires_us: int) -> None:
    """Warn that an existing subscription, with its backlog, can be deleted sooner than the program expects."""
    _log.warning(
        "subscription %r of queue %r exists already, and expires after %.10g s without use; "
        "pass that as expires_after, or unsubscribe it first to change it",
        subscription,
        queue,
        expires_us / SECOND_US,
    )


def warn_of_other_policy(queue: str, subscription: str, policy: Mapping[str, object]) -> None:
    """Warn that an existing subscription keeps other options than the program has declared."""
    _log.warning(
        "subscription %r of queue %r exists already, and keeps its options (%s); "
        "change them with `update_subscription` or `raftq queue update-subscription`",
        subscription,
        queue,
        ", ".join(f"{name}={value}" for name, value in policy.items()) or "those of the queue",
    )


def warn_of_newer_filter(queue: str, subscription: str, text: str) -> None:
    """Warn that the program passed a filter that has since been replaced, so it may get unexpected messages."""
    _log.warning(
        "the filter of subscription %r of queue %r was changed to %.200s, and stays so; "
        "declare that one, or change it back with `raftq queue update-subscription`",
        subscription,
        queue,
        describe_filter(text),
    )
