"""Carries out `subscribe`, `update_subscription` and `seek`: checks their arguments, and builds their requests.

An update changes a subscription's filter, or its policy: the options that it has of its own. Consumers also fetch a
subscription's past filters through this module.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, cast

from raftq.base import last_release, levels
from raftq.base.call_errors import after_effect
from raftq.base.filters import Filter, decode_filter, describe_filter, encode_filter
from raftq.base.filters.text import mistaken_patterns
from raftq.base.limits import MAX_PARTITIONS, OFFSET_MAX, SECOND
from raftq.base.queue_options import OPTIONS, SubscriptionPolicy
from raftq.base.subscription_policy import POLICY_OPTIONS, check_policy_names, own_options
from raftq.base.text.parsing import Duration, duration_us, is_recent_time, parse_seek_target, parse_timestamp_us, shown
from raftq.base.wire import operations as ops
from raftq.base.wire.names import check_queue_name, check_subscription
from raftq.base.wire.operations.queue_rpcs import check_filtered
from raftq.base.wire.refusals import seek_refusal
from raftq.client.administration.older_clusters import call_needing
from raftq.client.environment import SECOND_US
from raftq.client.options import SeekTarget, Start, SubscriptionOptions, public_options, read_queue_options, read_start
from raftq.client.results import SeekResult, SubscriptionUpdate
from raftq.client.transport.routing import Router
from raftq.errors import Busy, InvalidArgument, QueueFull, UnsupportedVersion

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


async def update_filter(
    router: Router, seconds: float, queue: str, subscription: str, wanted: Filter, *, dry_run: bool
) -> SubscriptionUpdate:
    """Read the filter's revision with a dry run, then compare-and-set it. Raises: RaftqError.

    The result comes from the read, because a request that is sent again would find its own change.
    """
    check_queue_name(queue)
    check_subscription(subscription)
    text = encode_filter(wanted)
    if not text:
        raise InvalidArgument(
            "a filter can be replaced, but not removed; to get every message, subscribe under a new name"
        )
    mistaken = mistaken_patterns(wanted)
    request = partial(ops.UPDATE_SUBSCRIPTION, name=queue, subscription=subscription, filter=text)
    deadline = router.deadline(seconds)
    found = await router.call(request(dry_run=True), seconds)
    while not (dry_run or found["is_done"]):
        with after_effect(has_effect=deadline.unknown):
            reply = await router.call(request(revision=found["revision"]), deadline.left())
        if reply["is_done"]:
            break
        found = reply
        await deadline.after(Busy(f"others keep changing subscription {subscription!r}", outcome="unknown"))
    warn_of_mistaken_patterns(queue, subscription, mistaken)
    return SubscriptionUpdate(
        filter=decode_filter(text),
        previous_filter=decode_filter(found["previous"]),
        changed=found["previous"] != text,
    )


async def changed_filter(
    router: Router, queue: str, subscription: str, partition: int, seconds: float
) -> ops.PartitionFilter | None:
    """Return the subscription's filter in a partition, if it has ever been changed. Raises: RaftqError."""
    request = ops.SUBSCRIPTION_FILTER(name=queue, subscription=subscription, partition=partition)
    found = await router.call(request, seconds)
    return found if found["former"] else None


def public_policy(policy: SubscriptionPolicy) -> SubscriptionOptions:
    """Convert a policy to arguments of `subscribe`, with None for no limit."""
    stored = own_options(policy)
    public: Mapping[str, Any] = public_options(cast("ops.StoredConfig", stored))
    named = [name for name in POLICY_OPTIONS if OPTIONS[name].stored_name in stored]
    return cast("SubscriptionOptions", {name: public[name] or None for name in named})


def policies_in(described: ops.Described) -> dict[str, SubscriptionPolicy]:
    """The policies of those subscriptions of a description that have options of their own."""
    policies = {name: SubscriptionPolicy(*row) for name, row in described.get("policies", {}).items()}
    return {name: policy for name, policy in policies.items() if policy.text}


async def call_with_policy(router: Router, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
    """Run a request that has a subscription's options, which the last release does not know. Raises: RaftqError."""
    return await call_needing(levels.SUBSCRIPTION_POLICIES, router, request, seconds)


async def update_subscription(
    router: Router,
    seconds: float,
    queue: str,
    subscription: str,
    *,
    filter: Filter | None,  # noqa: A002
    options: Mapping[str, object],
    inherit: Iterable[str],
    dry_run: bool,
) -> SubscriptionUpdate:
    """Change the filter and then the options. Both are checked before either changes. Raises: RaftqError."""
    check_queue_name(queue)
    check_subscription(subscription)
    inherited = inherited_names(inherit)
    check_policy_names(options, inherited)
    if not (options or inherited):
        if filter is None:
            raise InvalidArgument("give an option, inherit or a filter; a filter can be replaced, but not removed")
        return await update_filter(router, seconds, queue, subscription, filter, dry_run=dry_run)
    request = partial(
        ops.UPDATE_POLICY,
        name=queue,
        subscription=subscription,
        options=read_queue_options(options),
        inherit=",".join(inherited),
    )
    deadline = router.deadline(seconds)
    # The result comes from this read, because a request that is sent again would find its own change.
    found = await call_with_policy(router, request(dry_run=True), seconds)
    update = SubscriptionUpdate(filter=None, previous_filter=None, changed=False)
    if filter is not None:
        update = await update_filter(router, seconds, queue, subscription, filter, dry_run=dry_run)
    while not (dry_run or found["is_done"]):
        revision, _ = found["previous"]
        with after_effect(has_effect=deadline.unknown or update.changed):
            reply = await call_with_policy(router, request(revision=revision), deadline.left())
        if reply["is_done"]:
            break
        found = reply
        await deadline.after(Busy(f"others keep changing subscription {subscription!r}", outcome="unknown"))
    previous = SubscriptionPolicy(*found["previous"])
    policy = SubscriptionPolicy(*found["policy"])
    return replace(
        update,
        changed=update.changed or policy != previous,
        policy=public_policy(policy),
        previous_policy=public_policy(previous),
    )


def inherited_names(inherit: Iterable[str]) -> list[str]:
    """Read the argument `inherit`. Raises: InvalidArgument."""
    if isinstance(inherit, (str, bytes)) or not isinstance(inherit, Iterable):
        raise InvalidArgument(f"inherit must be a list of names, such as ['backoff'], not {inherit!r:.80}")
    return list(dict.fromkeys(map(str, inherit)))


def read_target(to: SeekTarget, partition: int | None, now: int) -> tuple[Start, int | None]:
    """Return the position and the partition to move, if only one. An age counts from `now`. Raises: InvalidArgument."""
    if isinstance(to, str):
        to, partition = _without_partition(to, partition)
        to = parse_seek_target(to)
    if partition is not None and (type(partition) is not int or not 0 <= partition < MAX_PARTITIONS):
        raise InvalidArgument(f"partition must be the number of a partition, not {shown(partition)}")
    if isinstance(to, timedelta):
        if to < timedelta(0):
            raise InvalidArgument(f"an age cannot be negative, as {to} is")
        to = datetime.fromtimestamp(max(now / SECOND - to.total_seconds(), 0), UTC)
    if isinstance(to, float) and not is_recent_time(to):
        raise InvalidArgument(
            f"to={to} is ambiguous: give an age with its unit, like '90s', a time as a datetime, or an offset as an int"
        )
    if isinstance(to, (float, datetime)):
        if parse_timestamp_us(to, "to") > now + SECOND:
            raise InvalidArgument("to is in the future; use 'latest' to go on with the next message")
    elif not isinstance(to, str) and not (type(to) is int and 0 <= to <= OFFSET_MAX):
        raise InvalidArgument(f"to must be 'earliest', 'latest', an age, a time or an offset, not {shown(to)}")
    return cast("Start", to), partition


def _without_partition(text: str, partition: int | None) -> tuple[str, int | None]:
    """Take the partition out of a position like 0/17."""
    number, _, offset = text.strip().partition("/")
    if not (number.isdecimal() and offset.isdecimal()):
        return text, partition
    if partition not in (None, int(number)):
        raise InvalidArgument(f"the position {text} is not in partition {shown(partition)}")
    return f"offset:{offset}", int(number)


def combined_result(parts: Sequence[SeekResult]) -> SeekResult:
    """Add up the results in the parts of a federated queue."""
    return SeekResult(
        repeated=sum(each.repeated for each in parts),
        skipped=sum(each.skipped for each in parts),
        dead=sum(each.dead for each in parts),
        offsets=parts[0].offsets if len(parts) == 1 else {},
        fits=all(each.fits for each in parts),
    )


def check_planned(queue: str, subscription: str, planned: SeekResult, *, force: bool) -> None:
    """Refuse a seek after its dry run, as a node would. Raises: QueueNotEmpty, QueueFull."""
    if refusal := seek_refusal(queue, subscription, skipped=planned.skipped, fits=planned.fits, force=force):
        raise refusal


async def seek(
    router: Router,
    seconds: float,
    queue: str,
    subscription: str,
    *,
    to: SeekTarget,
    partition: int | None,
    force: bool,
    dry_run: bool,
) -> SeekResult:
    """Every attempt has the same target and the same random number, so that it moves once. Raises: RaftqError."""
    check_queue_name(queue)
    check_subscription(subscription)
    target, partition = read_target(to, partition, router.outside.clock.wall())
    request = ops.SEEK(
        name=queue,
        subscription=subscription,
        to=read_start(target),
        call=router.outside.entropy.bits(62) + 1,
        partition=partition,
        force=bool(force),
        dry_run=bool(dry_run),
    )
    reply = await router.call(request, seconds, no_retry=(QueueFull,))
    return SeekResult(
        repeated=reply["repeated"],
        skipped=reply["skipped"],
        dead=reply["dead"],
        offsets=dict(reply["targets"]),
        fits=reply["fits"],
    )
