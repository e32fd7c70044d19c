"""Gives every part of a queue a subscription before a receiver takes a message from any of them."""

from contextlib import suppress
from typing import Final

from raftq.client.ports import SECOND_US
from raftq.client.results import DEFAULT_SUBSCRIPTION
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import PROBE_SECONDS, MemberClient, log
from raftq.placement.federation import Layout
from raftq.queue_options import SubscriptionSpec
from raftq.tasks import together
from raftq.wire import operations as ops

_CHECK_SECONDS: Final = 30.0


async def specs_of(member: MemberClient, queue: str, seconds: float) -> dict[str, SubscriptionSpec]:
    """The subscriptions of a part, by name. Raises: RaftqError."""
    described = await member.call_within(ops.DESCRIBE_QUEUE(name=queue, after=-1), seconds)
    return {
        name: SubscriptionSpec(name, status.get("expires_after_us", 0))
        for name, status in described["outlooks"].items()
    }


async def subscribe_like(member: MemberClient, queue: str, spec: SubscriptionSpec) -> None:
    """Give a part a subscription of another. Raises: RaftqError."""
    await member.subscribe(queue, spec.name, expires_after=spec.expires_us / SECOND_US or None)


class PartSubscriptions:
    """Remembers which subscriptions were found in which parts, so that most receives need no check."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._checked: dict[tuple[str, str], tuple[object, float]] = {}
        """The parts that were available, and until when the check holds."""
        self._unfinished: set[tuple[str, str]] = set()

    def forget(self, queue: str, name: str) -> None:
        self._checked.pop((queue, name), None)

    async def ensure(self, queue: str, name: str, layout: Layout) -> None:
        """Create the subscription where it is missing, and keep it from expiring in any part.

        Raises: ConnectionFailed if it is new and a part is unavailable; RaftqError.
        """
        if name == DEFAULT_SUBSCRIPTION or len(layout.readable) < 2:
            return
        members, key = list(map(self._registry.member, layout.readable)), (queue, name)
        parts = [(each.name, layout.parts.get(each.name)) for each in members if not each.problem]
        known, until = self._checked.get(key, (None, 0.0))
        if known == parts and self._registry.now() < until:
            return
        replies = await together(_try_specs(each, queue) for each in members)
        found = {m: r.get(name) for m, r in zip(members, replies, strict=True) if r is not None}
        if not (found or key in self._unfinished):
            return  # The receive reports what is wrong, or is served by the groups that are left.
        spec = next(filter(None, found.values()), SubscriptionSpec(name))
        if key in self._unfinished or not any(found.values()):
            if down := [each.name for each in members if each not in found]:
                raise ConnectionFailed(
                    f"creating subscription {name!r} needs every part of queue {queue!r}, and cluster "
                    f"{down[0]!r} is unavailable; see `raftq federation status`"
                )
            self._unfinished.add(key)
            await together(each.run(subscribe_like(each, queue, spec)) for each in members)
            self._unfinished.discard(key)
        else:
            await together(_keep(m, queue, spec, is_missing=not s) for m, s in found.items())
        now, seconds = self._registry.now(), spec.expires_us / SECOND_US / 4 or _CHECK_SECONDS
        self._checked = {each: row for each, row in self._checked.items() if row[1] > now}
        self._checked[key] = parts, now + min(seconds, _CHECK_SECONDS)


async def _try_specs(member: MemberClient, queue: str) -> dict[str, SubscriptionSpec] | None:
    try:
        return await member.run(specs_of(member, queue, member.allow(2 * PROBE_SECONDS)))
    except RaftqError as error:
        if error.retriable or isinstance(error, QueueNotFound):
            return None
        raise


async def _keep(
    member: MemberClient, queue: str, spec: SubscriptionSpec, *, is_missing: bool
) -> None:
    if is_missing:
        log.warning(
            "subscription %r of queue %r is missing in cluster %r, and starts at the earliest message there",
            *(spec.name, queue, member.name),
        )
        await member.run(subscribe_like(member, queue, spec))
    elif spec.expires_us:  # A receive may be filled by other parts. A watch counts as use.
        with suppress(RaftqError):
            await member.run(member.wait_for_messages(queue, spec.name, 0))
