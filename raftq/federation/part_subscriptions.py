"""Keeps the subscriptions alike in all parts of a federated queue (its queues on single clusters).

A receiver creates no subscription, and takes no message while an available part lacks it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.call_errors import after_effect, apply_all
from raftq.base.coalescing import SingleFlight
from raftq.base.filters import Filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.placement.federation_layout import Layout
from raftq.base.queue_options import NO_POLICY, SubscriptionSpec
from raftq.base.reserved_names import is_copied
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.base.wire.refusals import missing_subscription
from raftq.client.administration.deletions import check_no_backlog
from raftq.client.administration.subscription_changes import policies_in, public_policy
from raftq.client.environment import SECOND_US
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.clusters.cursor_markers import SubscriptionMarker
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import PROBE_SECONDS, MemberClient

_CHECK_SECONDS: Final = 30.0


def refuse_filter(filter: Filter | None) -> None:  # noqa: A002
    """Raise InvalidArgument if a filter is given. A federation cannot copy one to another cluster."""
    if filter is not None:
        raise InvalidArgument("a federated queue cannot have a subscription with a filter; use a queue in one cluster")


def check_unfiltered(queue: str, filtered: Iterable[str]) -> None:
    """Raise InvalidArgument if a queue that is to be copied has any `filtered` subscriptions."""
    if names := sorted(filtered):
        raise InvalidArgument(
            f"subscription {names[0]!r} of queue {queue!r} has a filter, which a federation cannot "
            "copy to another cluster; unsubscribe it first"
        )


async def specs_of(member: MemberClient, queue: str, seconds: float) -> dict[str, SubscriptionSpec]:
    """The subscriptions of a part, by name. Raises: RaftqError."""
    described = await member.call_within(ops.DESCRIBE_QUEUE(name=queue, after=-1), seconds)
    policies = policies_in(described)
    return {
        name: SubscriptionSpec(
            name, status.get("expires_after_us", 0), status.get("filter", ""), policy=policies.get(name, NO_POLICY)
        )
        for name, status in described["outlooks"].items()
    }


async def subscribe_like(member: MemberClient, queue: str, spec: SubscriptionSpec) -> None:
    """Give a part a subscription of another. Raises: RaftqError."""
    if spec.filter:
        check_unfiltered(queue, [spec.name])
    await member.subscribe(
        queue, spec.name, expires_after=spec.expires_us / SECOND_US or None, **public_policy(spec.policy)
    )


async def copy_policies(model: MemberClient, part: MemberClient, queue: str, seconds: float) -> None:
    """Give the subscriptions of a part the options that they have of their own on `model`. Raises: RaftqError."""
    wanted = await specs_of(model, queue, seconds)
    for name, spec in (await specs_of(part, queue, seconds)).items():
        if name in wanted and wanted[name].policy.text != spec.policy.text:
            options = public_policy(wanted[name].policy)
            inherit = [each for each in POLICY_OPTIONS if each not in options]
            await part.update_subscription(queue, name, inherit=inherit, **options)


async def copy_subscriptions(model: MemberClient, part: MemberClient, queue: str, seconds: float) -> None:
    """Give a new part the subscriptions of the part on `model`, and no other `default`.

    A queue is created with a `default`, which would keep every message if nobody reads it.

    Raises: RaftqError.
    """
    specs = await specs_of(model, queue, seconds)
    # A mirror reads only the part in which it made its subscription.
    wanted = {name: spec for name, spec in specs.items() if is_copied("subscription", name)}
    present = await specs_of(part, queue, seconds)
    default = wanted.pop(DEFAULT_SUBSCRIPTION, None)
    missing = [spec for name, spec in wanted.items() if name not in present]
    await together(subscribe_like(part, queue, spec) for spec in missing)
    if any(spec.policy.text for spec in (*specs.values(), *present.values())):
        await copy_policies(model, part, queue, seconds)
    own_default = present.get(DEFAULT_SUBSCRIPTION)
    if (own_default and own_default.without_policy()) == (default and default.without_policy()):
        return
    # The part's `default` is unwanted, or has other settings, which only creating it again can change.
    # It must stay if it is the only subscription, because a queue cannot delete its last one, or if
    # it holds messages, as it may in a queue that existed before it became a part.
    counts = (await part.describe_queue(queue)).subscriptions.get(DEFAULT_SUBSCRIPTION)
    has_others = bool(wanted)
    is_empty = counts is not None and not counts.depth and not counts.dead
    if has_others and is_empty:
        await part.unsubscribe(queue, DEFAULT_SUBSCRIPTION)
    if default is not None:
        await subscribe_like(part, queue, default)


class PartSubscriptions:
    """Remembers which subscriptions were found in which parts, so that most receives need no check."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._checked: dict[tuple[str, str], tuple[object, float]] = {}
        """The parts that were available, and until when the check holds."""
        self._checks = SingleFlight[None]()

    async def create(
        self, queue: str, name: str, layout: Layout, subscribe: Callable[[MemberClient], Awaitable[None]]
    ) -> None:
        """Call `subscribe` for every part. The available ones suffice if all are known to have it.

        Raises: ConnectionFailed if a part is unavailable and may lack it; RaftqError.
        """
        # The clients of the clusters with a part, and of the target of a move.
        members = list(map(self._registry.member, layout.involved))
        if len(members) == 1:
            await members[0].reach()
            await subscribe(members[0])
            return
        # The marker is a cursor in each part, which proves that all parts have the subscription.
        note = SubscriptionMarker(queue, name, layout)
        started_at = self._registry.now()
        found = await _find(members, queue, name)
        available = list(found)
        is_outage = len(available) < len(members)
        if is_outage and all(map(_is_lasting, found.values())) and await note.is_in_any(available):
            # An application declares its subscriptions when it starts, also while a part is down.
            for member in available:
                await subscribe(member)
            return
        spent = round(self._registry.now() - started_at, 1)
        await together(member.reach(spent_seconds=spent) for member in members)
        # Dropping a marker needs every group of every part. A part with a group down is not `available`,
        # but it accepts a subscription that it has, so that alone is no reason to drop the marker.
        may_be_new = not available or None in found.values()
        if may_be_new:
            await note.drop(members)
        for done, member in enumerate(members):
            with after_effect(has_effect=done > 0):
                await subscribe(member)
        with after_effect():
            if may_be_new:
                found = await _find(members, queue, name)
            if len(found) == len(members) and all(map(_is_lasting, found.values())):
                await note.write(members)

    async def delete(self, queue: str, name: str, layout: Layout, *, force: bool) -> None:
        """Remove the subscription from every part. Raises: QueueNotEmpty unless it is forced; RaftqError."""
        self._checked.pop((queue, name), None)
        members = list(map(self._registry.member, layout.involved))
        await together(member.reach() for member in members)
        if len(members) == 1:
            await members[0].unsubscribe(queue, name, force=force)
            return
        if not force:
            # If each part decided alone, those without messages would lose the subscription.
            await together(check_no_backlog(member.call, queue, name) for member in members)
        await SubscriptionMarker(queue, name, layout).drop(members)
        await apply_all(member.unsubscribe(queue, name, force=True) for member in members)

    async def ensure(self, queue: str, name: str, layout: Layout) -> None:
        """Check that the available parts have the subscription, and keep it from expiring in any.

        Raises: InvalidArgument if one lacks it; RaftqError.
        """
        if len(layout.readable) < 2:
            return
        members, key = list(map(self._registry.member, layout.readable)), (queue, name)
        # A member has a `problem` while its cluster is down.
        parts = [(each.name, layout.parts.get(each.name)) for each in members if not each.problem]
        known, until = self._checked.get(key, (None, 0.0))
        if known == parts and self._registry.now() < until:
            return
        check = partial(self._check, queue, name, layout, parts)
        await self._checks.run((key, *parts), check, seconds=self._registry.timeout)

    async def _check(self, queue: str, name: str, layout: Layout, parts: object) -> None:
        """Do the requests of `ensure`, and remember that they hold for these available `parts`."""
        members = list(map(self._registry.member, layout.readable))
        if name == DEFAULT_SUBSCRIPTION:
            await together(ask_for_default(member, queue, PROBE_SECONDS) for member in members)
            self._remember(queue, name, parts, _CHECK_SECONDS)
            return
        found = await _find(members, queue, name)
        if not found:
            return  # The receive reports what is wrong, or is served by the groups that are left.
        specs = {member: spec for member, spec in found.items() if spec is not None}
        check_unfiltered(queue, [name for spec in specs.values() if spec.filter])
        if len(specs) < len(found):
            lacking = next(member.name for member in found if member not in specs)
            raise missing_subscription(queue, name, cluster=lacking if specs else "")
        # A receive may be filled by one part, and must count as use in the others.
        await together(renew(member, queue, spec) for member, spec in specs.items())
        spec = next(iter(specs.values()))
        self._remember(queue, name, parts, spec.expires_us / SECOND_US / 4 or _CHECK_SECONDS)

    def _remember(self, queue: str, name: str, parts: object, seconds: float) -> None:
        now = self._registry.now()
        self._checked = {each: row for each, row in self._checked.items() if row[1] > now}
        self._checked[queue, name] = parts, now + min(seconds, _CHECK_SECONDS)


class PausedSubscriptions:
    """Keeps a receiver's subscription from expiring in a part that an earlier release's move has closed to receivers.

    Its cluster knows nothing of that pause, and would discard the subscription's messages.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._renewed: dict[tuple[str, str], tuple[Layout, float]] = {}
        """By queue and subscription: the layout at the last renewal, and when the next is due."""

    async def keep(self, queue: str, name: str, layout: Layout) -> None:
        """Count a receive as use in those parts."""
        move, registry, key = layout.move, self._registry, (queue, name)
        if move is None or move.source not in layout.parts or move.source in layout.readable:
            self._renewed.pop(key, None)
            return
        known, due_at = self._renewed.get(key, (None, 0.0))
        if known == layout and registry.now() < due_at:
            return
        # Before the last step, a subscription on the target may have begun in only some partitions.
        clusters = [move.source, move.target] if move.phase == "switching" else [move.source]
        members = list(map(registry.member, clusters))
        self._renewed[key] = layout, registry.now() + PROBE_SECONDS  # Concurrent receives need not ask too.
        seconds = _CHECK_SECONDS
        found: dict[MemberClient, SubscriptionSpec | None] = {}
        with suppress(RaftqError):  # The other parts can still serve the receiver.
            found = await _find(members, queue, name)
        for member, spec in found.items():
            if spec is not None and spec.expires_us:
                await renew(member, queue, spec)
                seconds = min(seconds, spec.expires_us / SECOND_US / 4)
        if members[0] not in found:  # It may be back in time.
            seconds = min(seconds, PROBE_SECONDS)
        self._renewed[key] = layout, registry.now() + seconds


def _is_lasting(spec: SubscriptionSpec | None) -> bool:
    """Whether the subscription exists and never expires.

    Only such a subscription gets a marker. Another may expire in a part that cannot be reached.
    """
    return spec is not None and not spec.expires_us


async def _find(members: list[MemberClient], queue: str, name: str) -> dict[MemberClient, SubscriptionSpec | None]:
    """The subscription in each part that responds; None where it is missing."""
    replies = await together(_try_specs(each, queue) for each in members)
    return {member: specs.get(name) for member, specs in zip(members, replies, strict=True) if specs is not None}


async def _try_specs(member: MemberClient, queue: str) -> dict[str, SubscriptionSpec] | None:
    try:
        return await member.run(specs_of(member, queue, member.allow(2 * PROBE_SECONDS)))
    except RaftqError as error:
        if error.retriable or isinstance(error, QueueNotFound):
            return None
        raise


async def ask_for_default(member: MemberClient, queue: str, seconds: float) -> None:
    """Make a log's `default` keep its messages beyond `retain_seconds` in this part, if that responds in time."""
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(seconds):
            found = await member.run(member.call(ops.METADATA(queue=queue)))
            if any(each["config"].get("retain") == "log" for each in found["queues"]):
                await member.run(member.wait_for_messages(queue, DEFAULT_SUBSCRIPTION, 0))


async def renew(member: MemberClient, queue: str, spec: SubscriptionSpec) -> None:
    """Put off the expiry of a part's subscription, if it has one. A watch counts as use."""
    if spec.expires_us:
        with suppress(RaftqError):
            await member.run(member.wait_for_messages(queue, spec.name, 0))
