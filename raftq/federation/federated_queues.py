"""The federated client's methods that create, inspect, change and delete queues and their subscriptions.

A federated queue has one *part*, an ordinary queue, on each of its clusters. Most methods repeat their
request on every part and merge the results.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, TypeVar, Unpack, cast, get_args

from raftq.base.call_errors import after_effect, apply_all, combined_error
from raftq.base.filters import Filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.message_outcomes import MessageOutcome
from raftq.base.placement.federation_layout import Layout, Preference, QueueRecord
from raftq.base.queue_options import FILTERS_KEY, exported_options, options_of
from raftq.base.task_groups import cancel_all, together
from raftq.base.text.parsing import Duration, parse_choice
from raftq.base.wire import operations as ops
from raftq.client.administration.chosen_messages import NamedMessage
from raftq.client.administration.deletions import check_nothing_retained
from raftq.client.administration.existing_queue import check_exist_ok, check_kind, differences, log_differences
from raftq.client.administration.subscription_changes import (
    check_planned,
    combined_result,
    inherited_names,
    read_target,
)
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.options import QueueOptions, SeekTarget, Start, SubscriptionOptions, own_argument, read_queue_options
from raftq.client.producing.receipts import Receipt
from raftq.client.results import (
    ChangedMessages,
    ConsumerInfo,
    DeadLetter,
    QueueDescription,
    QueueSummary,
    Redriven,
    SeekResult,
    SubscriptionUpdate,
)
from raftq.errors import (
    AccessDenied,
    Busy,
    ConnectionFailed,
    InvalidArgument,
    QueueExists,
    QueueNotEmpty,
    QueueNotFound,
    RaftqError,
)
from raftq.federation.clusters.cluster_health import least_utilized
from raftq.federation.clusters.cursor_markers import adopted_slots
from raftq.federation.clusters.registry_cache import REFRESH_SECONDS, Registry
from raftq.federation.clusters.stale_records import (
    clusters_with_messages,
    clusters_with_split_queue,
    drop_if_expired,
    expiry_mark,
)
from raftq.federation.clusters.tenancy import create_copy, create_part
from raftq.federation.member_client import MemberClient
from raftq.federation.part_subscriptions import PartSubscriptions, check_unfiltered, copy_subscriptions, refuse_filter
from raftq.federation.sending import moving_error

Change = Callable[[MemberClient, list[NamedMessage]], Awaitable[ChangedMessages]]

Result = TypeVar("Result")


async def change_in_parts(
    parts: Iterable[MemberClient],
    messages: Sequence[NamedMessage],
    by_cluster: Mapping[str, list[NamedMessage]],
    change: Change,
) -> ChangedMessages:
    """Call `change` with each part's messages. One that is in no part has the outcome "unknown"."""
    count = 0
    outcomes: dict[int, MessageOutcome] = {}  # By identity, since the positions of two parts may be equal.
    for part in parts:
        if own := by_cluster[part.name]:
            with after_effect(has_effect=count > 0):
                changed = await change(part, own)
            count += changed.count
            outcomes.update(zip(map(id, own), changed.outcomes, strict=True))
    return ChangedMessages(count, tuple(outcomes.get(id(each), "unknown") for each in messages))


def joined_consumers(by_cluster: Mapping[str, list[ConsumerInfo]]) -> list[ConsumerInfo]:
    """One row for each name and process, because a federated client has a client of its own in each cluster."""
    found = [
        replace(each, cluster=cluster if each.oldest_position else None)
        for cluster, consumers in by_cluster.items()
        for each in consumers
    ]
    rows: dict[tuple[str, str], ConsumerInfo] = {}
    for each in sorted(found, key=lambda each: (each.oldest_age is None, -(each.oldest_age or 0))):
        first = rows.setdefault((each.name, each.process), each)
        if first is not each:
            rows[each.name, each.process] = replace(
                first, in_flight=first.in_flight + each.in_flight, is_waiting=first.is_waiting or each.is_waiting
            )
    return sorted(rows.values(), key=lambda each: (-each.in_flight, each.name, each.process))


@dataclass(frozen=True, slots=True)
class FederatedQueue(QueueSummary):
    """A `QueueSummary` with its clusters. `partitions` is their total; `id` changes with a move."""

    clusters: tuple[str, ...]
    prefer: Preference


@dataclass(frozen=True, slots=True)
class FederatedDescription(QueueDescription):
    """The partitions of all parts, except those on the clusters in `unavailable`."""

    clusters: tuple[str, ...] = ()
    unavailable: tuple[str, ...] = ()

    @property
    def erased_before(self) -> float | None:
        """The lowest `erased_before` of the partitions; None unless each has one, and every part is available."""
        return None if self.unavailable else super(FederatedDescription, self).erased_before


@dataclass(frozen=True, slots=True, kw_only=True)
class FederatedDeadLetter(DeadLetter):
    """A `DeadLetter` with the name of its `cluster`. Partitions and offsets are that cluster's."""

    cluster: str


def _on_cluster(dead_letter: DeadLetter, cluster: str) -> FederatedDeadLetter:
    values = {each.name: getattr(dead_letter, each.name) for each in fields(dead_letter) if each.init}
    return FederatedDeadLetter(**values, cluster=cluster)


def _own_positions(positions: Iterable[Receipt | tuple[int, int]]) -> list[Receipt | tuple[int, int]]:
    """Copy positions, and any pair that is a list. Raises: InvalidArgument."""
    if not isinstance(positions, Iterable):
        raise InvalidArgument("expected a list of receipts, or of pairs (partition, offset)")
    return own_argument(list(positions))


def _by_cluster(
    name: str,
    parts: list[MemberClient],
    positions: Iterable[Receipt | tuple[int, int]],
    *,
    argument: str,
    cluster: str | None,
) -> dict[str, list[Receipt | tuple[int, int]]]:
    """The positions in each part. `argument` names them in an error. Raises: InvalidArgument."""
    chosen: dict[str, list[Receipt | tuple[int, int]]] = {part.name: [] for part in parts}
    for position in positions:
        own = getattr(position, "cluster", None) or _only_part(name, parts, argument)
        if own in chosen:
            chosen[own].append(position)
        elif cluster is None:
            raise InvalidArgument(f"queue {name!r} has no part on cluster {own!r} any more")
    return chosen


def _only_part(name: str, parts: list[MemberClient], argument: str) -> str:
    """The cluster to which a bare offset refers. Raises: InvalidArgument if that is ambiguous."""
    if len(parts) > 1:
        raise InvalidArgument(f"{argument} needs cluster=, because each part of queue {name!r} has its own offsets")
    return parts[0].name


def _summary(queue: QueueRecord, part: QueueSummary | None) -> FederatedQueue:
    layout = queue.layout  # The registry's record of the parts, the key slots and any move.
    return FederatedQueue(
        queue.name,
        queue.revision,
        part.config if part else {},
        part.partitions * len(layout.parts) if part else 0,
        "moving" if layout.move else part.state if part else "unavailable",
        tuple(sorted(layout.parts)),
        layout.prefer,
    )


def holds_messages(queue: QueueDescription) -> bool:
    return any(each.depth or each.dead for each in queue.subscriptions.values())


def _check_can_split(name: str, config: Mapping[str, Any]) -> None:
    if config.get("index_keys"):
        raise InvalidArgument(
            f"queue {name!r} cannot be split over clusters with index_keys: a key's version is kept "
            "in one place; use one cluster"
        )
    if config.get("expires_after"):
        raise InvalidArgument(
            f"queue {name!r} cannot be split over clusters with expires_after: one part could expire "
            "while another is in use; use one cluster"
        )


async def extend_dead_letter_queue(registry: Registry, config: Mapping[str, Any], clusters: Sequence[str]) -> None:
    """Give the dead-letter queue in `config` a part on each of these clusters, as dead letters never leave one."""
    if not (name := config.get("dead_letter_queue")):
        return
    queue = await registry.fetch(name)
    for member in [registry.member(each) for each in clusters if each not in queue.layout.parts]:
        if queue.layout.move:
            raise moving_error(name, queue.layout)
        first = registry.member(queue.layout.slots[0])  # Keys hash to slots; each names a cluster.
        model = await first.describe_queue(name)
        _check_can_split(name, model.options)
        check_unfiltered(name, model.filters)
        await extend_dead_letter_queue(registry, model.config, [member.name])
        part = await member.run(create_part(first, member, name, exported_options(model.config)))
        await copy_subscriptions(first, member, name, registry.timeout)
        queue = await registry.update(queue, parts=queue.layout.parts | {member.name: part})


class QueueAdministration:
    """The queue methods of a federated client. Their arguments and errors are those of `AsyncClient`.

    A change needs every part: it raises ConnectionFailed if one is unavailable, and Busy during a
    move. It is not atomic across clusters, so repeat it after an error.
    """

    _registry: Registry

    @cached_property
    def _subscriptions(self) -> PartSubscriptions:
        return PartSubscriptions(self._registry)

    async def create_queue(
        self,
        name: str,
        *,
        clusters: Sequence[str] | None = None,
        prefer: Preference = "order",
        exist_ok: bool = False,
        **options: Unpack[QueueOptions],
    ) -> FederatedQueue:
        """Create a queue. An existing one with the same configuration is adopted.

        Args:
            name: The name of the queue, on every cluster.
            clusters: The clusters to split it over evenly. None picks the least utilized one.
            prefer: When a key's cluster is lost, "order" waits for it and "availability" uses another.
            exist_ok: Return an existing queue of the same kind as it is, and log a warning with what differs.
            **options: As for `AsyncClient.create_queue`. Partitions and limits are per cluster.

        Raises:
            InvalidArgument: A cluster is unknown or draining, or `clusters` must say whether to adopt a member's
                queue of this name, which has messages or was split.
            ConnectionFailed: A cluster is unreachable.
            QueueExists: The queue exists with other clusters or options. With `exist_ok`, only
                if the queues to adopt differ from each other, or a given option differs in kind.
        """
        registry, known = self._registry, None
        options = own_argument(options)
        prefer = cast("Preference", parse_choice(prefer, get_args(Preference), "prefer"))
        check_exist_ok(exist_ok)
        read_queue_options(options)
        if clusters is not None and (isinstance(clusters, str) or not clusters or len(set(clusters)) < len(clusters)):
            raise InvalidArgument(f"clusters is a list of distinct names, not {clusters!r:.100}")
        clusters = requested = None if clusters is None else list(clusters)
        with suppress(QueueNotFound):
            known = await registry.fetch(name)
        if known is not None and not await drop_if_expired(registry, known):
            try:
                return await self._confirm(known, clusters, prefer, options, exist_ok)
            except QueueNotFound, Busy:
                if not known.layout.expires:  # Otherwise it has just expired.
                    raise
        if clusters is None and (neighbor := options.get("colocate_with")):
            clusters = (await registry.fetch(neighbor)).layout.writable
        clusters = sorted(clusters or await self._place(name))
        for record in await together(map(registry.registered, clusters)):
            if record.draining:
                raise InvalidArgument(f"cluster {record.name!r} is draining; choose another")
        members = await self._reach(clusters)
        # These are the ordinary queues of that name which exist already, and become parts.
        adopted = await self._on_available(clusters, lambda member: member.get_queue(name))
        await self._check_adoptable(adopted)
        if len(clusters) > 1:
            for config in options, *(each.options for each in adopted.values()):
                _check_can_split(name, config)
        slots = await adopted_slots(members, name) if len(adopted) == len(clusters) > 1 else None
        await extend_dead_letter_queue(registry, options, clusters)
        if exist_ok:  # One part decides, so that concurrent calls leave all parts equal.
            first = registry.member(min(adopted or clusters))
            agreed = options_of((await first.create_queue(name, exist_ok=True, **options)).config)
            await extend_dead_letter_queue(registry, agreed, clusters)
            made = await apply_all(create_copy(each, name, agreed) for each in members)
        else:
            made = await apply_all(each.create_queue(name, **options) for each in members)
        if adopted:
            new = [each for each in members if each.name not in adopted]
            with after_effect():
                await self._share_subscriptions(name, registry.member(min(adopted)), new)
        parts = {cluster: part.id for cluster, part in zip(clusters, made, strict=True)}
        layout = Layout(parts, slots or tuple(clusters), prefer, expires=expiry_mark(made[0]))
        with after_effect(), suppress(Busy):
            return _summary(QueueRecord(name, await registry.write(name, 0, layout), layout), made[0])
        known = await registry.fetch(name)  # Another client was first, and chose other clusters.
        for member in members:
            # `involved` has the clusters with a part, and the target of a move.
            if member.name not in (*adopted, *known.layout.involved):
                with suppress(QueueNotFound):
                    await member.delete_queue(name)
        return await self._confirm(known, requested, prefer, options, exist_ok)

    async def _place(self, name: str) -> list[str]:
        """Choose the cluster for a new queue.

        Raises InvalidArgument if others have messages under its name. A restored registry may have forgotten their
        queue, and consumers of a second, empty one would never get them. So it does for a part of a split queue,
        because the other parts may have messages on clusters that are down, or not registered yet.
        """
        registry = self._registry
        # In sequence, the searches and the choice would each wait for a cluster that is down.
        searches = (search(registry, name) for search in (clusters_with_messages, clusters_with_split_queue))
        searching = asyncio.create_task(together(searches))
        try:
            chosen = await least_utilized(registry)
            holders, split = await searching
        finally:
            await cancel_all([searching])
        are_messages_elsewhere = not set(holders) <= {chosen}
        if not (are_messages_elsewhere or split):
            return [chosen]
        with suppress(QueueNotFound):  # Another client may have created it meanwhile, which the caller handles.
            await registry.fetch(name)
            return [chosen]
        if not are_messages_elsewhere:
            raise InvalidArgument(
                f"the federation has no queue {name!r}, but on {', '.join(split)}, a queue of that name is a part of "
                "a split queue; name the clusters of all its parts to adopt it, or others to leave it alone"
            )
        raise InvalidArgument(
            f"the federation has no queue {name!r}, but a queue of that name has messages on {', '.join(holders)}; "
            "name those clusters to adopt it, or others to leave it alone"
        )

    async def _check_adoptable(self, by_cluster: Mapping[str, QueueSummary]) -> None:
        for cluster, queue in by_cluster.items():
            if FILTERS_KEY in queue.config:
                described = await self._registry.member(cluster).describe_queue(queue.name)
                check_unfiltered(queue.name, described.filters)

    async def _share_subscriptions(self, name: str, adopted: MemberClient, new: list[MemberClient]) -> None:
        """Give new parts the subscriptions of an adopted queue. Without them, those would miss a part's messages."""
        try:
            for member in new:
                await copy_subscriptions(adopted, member, name, self._registry.timeout)
        except AccessDenied:
            # A later call would adopt these parts as they are.
            await apply_all(member.delete_queue(name) for member in new)
            raise

    async def _confirm(
        self,
        queue: QueueRecord,
        clusters: Sequence[str] | None,
        prefer: Preference,
        options: QueueOptions,
        exist_ok: bool,
    ) -> FederatedQueue:
        """Check that an existing queue matches a repeated create.

        Services declare their queues at startup, so one available part is enough.
        """
        layout, present = queue.layout, sorted(set(queue.layout.slots))
        if prefer != layout.prefer or sorted(clusters or present) != present:
            where = f"{', '.join(present)} with prefer={layout.prefer!r}"
            if not exist_ok:
                raise QueueExists(f"queue {queue.name!r} exists on {where}")
            log_differences(queue.name, [f"its clusters are {where}"])

        async def confirm(member: MemberClient) -> QueueSummary:
            part = await member.get_queue(queue.name)
            if not layout.move:
                declared = await member.create_queue(queue.name, exist_ok=exist_ok, **options)
                if layout.expires and declared.id != layout.parts[member.name]:  # It has expired, and is new.
                    await self._registry.update(queue, parts={member.name: declared.id})
                return declared
            if exist_ok:
                given = read_queue_options(options)
                check_kind(part, given)
                log_differences(queue.name, list(differences(part, given)))
            return part

        return _summary(*await self._on_any(queue.name, confirm))

    async def _reach(self, clusters: Sequence[str]) -> list[MemberClient]:
        members = list(map(self._registry.member, clusters))
        await together(member.reach() for member in members)
        return members

    async def _settled_layout(self, name: str) -> Layout:
        """Return the queue's current layout. Raises: Busy while the queue moves; QueueNotFound."""
        layout = (await self._registry.fetch(name)).layout
        if layout.move:
            raise moving_error(name, layout)
        return layout

    async def _parts(self, name: str, cluster: str | None = None) -> list[MemberClient]:
        """The members that hold the queue, or only the one named `cluster`."""
        layout = await self._settled_layout(name)
        if cluster is not None and cluster not in layout.involved:
            raise InvalidArgument(f"queue {name!r} has no part on cluster {cluster!r:.100}")
        return await self._reach(layout.involved if cluster is None else [cluster])

    async def _on_any(
        self, name: str, work: Callable[[MemberClient], Coroutine[Any, Any, Result]]
    ) -> tuple[QueueRecord, Result]:
        registry = self._registry
        deadline = registry.now() + registry.timeout
        while True:
            queue = await registry.lookup(name)
            # The target of a move comes last: its queue is not complete.
            names = dict.fromkeys([*sorted(queue.layout.parts), *queue.layout.involved])
            for member in map(registry.member, names):
                try:
                    return queue, await member.run(work(member))
                except (ConnectionFailed, QueueNotFound) as error:
                    is_missing = isinstance(error, QueueNotFound)
                    if registry.now() > deadline or (is_missing and await drop_if_expired(registry, queue)):
                        raise
            await asyncio.sleep(REFRESH_SECONDS / 5)

    async def _on_available(
        self, clusters: Sequence[str], work: Callable[[MemberClient], Coroutine[Any, Any, Result]]
    ) -> dict[str, Result]:
        found: dict[str, Result] = {}

        async def run_on(member: MemberClient) -> None:
            with suppress(ConnectionFailed, QueueNotFound):
                found[member.name] = await member.run(work(member))

        await together(run_on(self._registry.member(name)) for name in clusters)
        return {name: found[name] for name in sorted(found)}

    async def get_queue(self, name: str) -> FederatedQueue:
        """Return the configuration and the clusters of a queue."""
        return _summary(*await self._on_any(name, lambda member: member.get_queue(name)))

    async def list_queues(self) -> list[FederatedQueue]:
        """List the federated queues. One with no reachable part has the state "unavailable"."""
        queues = await self._registry.list_queues()
        clusters = sorted({name for queue in queues for name in queue.layout.parts})
        listed = await self._on_available(clusters, lambda member: ControlRequests(member).known_queues())
        parts = {(cluster, part.id): part for cluster, some in listed.items() for part in some}
        summaries = []
        for queue in queues:
            part = next(filter(None, map(parts.get, queue.layout.parts.items())), None)
            is_missing = part is None and listed.keys() >= queue.layout.parts.keys()
            if not (is_missing and await drop_if_expired(self._registry, queue)):
                summaries.append(_summary(queue, part))
        return summaries

    async def describe_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> FederatedDescription:
        """Count a subscription's messages over the available parts."""

        def describe(member: MemberClient) -> Coroutine[Any, Any, QueueDescription]:
            return member.describe_queue(name, subscription=subscription)

        queue, first = await self._on_any(name, describe)
        clusters = sorted(queue.layout.parts)
        found = await self._on_available(clusters, describe)
        statuses = [part.outlook for part in found.values()]
        return FederatedDescription(
            name,
            queue.revision,
            first.config,
            subscription,
            tuple(row for part in found.values() for row in part.partitions),
            replace(
                max(statuses, key=lambda each: each.oldest_ready_age or 0, default=first.outlook),
                next_deadline=min(filter(None, (o.next_deadline for o in statuses)), default=None),
            ),
            sum(part.open_partitions for part in found.values()),
            tuple(clusters),
            tuple(cluster for cluster in clusters if cluster not in found),
            policies=first.policies,
            overrides=first.overrides,
        )

    async def consumers(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> list[ConsumerInfo]:
        """List the clients that receive from a subscription, over the available parts."""

        def ask(member: MemberClient) -> Coroutine[Any, Any, list[ConsumerInfo]]:
            return member.consumers(name, subscription=subscription)

        queue, _ = await self._on_any(name, ask)
        return joined_consumers(await self._on_available(sorted(queue.layout.involved), ask))

    async def update_queue(self, name: str, **options: Unpack[QueueOptions]) -> FederatedQueue:
        """Change options on every part."""
        options = own_argument(options)
        members = await self._parts(name)
        if len(members) > 1:
            _check_can_split(name, {"expires_after": options.get("expires_after")})
        await extend_dead_letter_queue(self._registry, options, [each.name for each in members])
        parts = await apply_all(each.update_queue(name, **options) for each in members)
        with after_effect():
            queue = await self._registry.lookup(name)
            if queue.layout.expires != expiry_mark(parts[0]):
                queue = await self._registry.update(queue, expires=expiry_mark(parts[0]))
            return _summary(queue, parts[0])

    async def pause_queue(self, name: str, *, subscription: str | None = None) -> FederatedQueue:
        """Stop the deliveries of every part of the queue `name`, or only those of its `subscription`. Sends go on.

        Raises: ConnectionFailed if a part is unavailable. The others are paused, without waiting for it.
        """
        return await self._set_paused(name, subscription, is_paused=True)

    async def resume_queue(self, name: str, *, subscription: str | None = None) -> FederatedQueue:
        """End the pause of the queue `name`, or that of its `subscription`, in every part.

        Raises: ConnectionFailed if a part is unavailable. The others are resumed, without waiting for it.
        """
        return await self._set_paused(name, subscription, is_paused=False)

    async def _set_paused(self, name: str, subscription: str | None, *, is_paused: bool) -> FederatedQueue:
        queue = await self._registry.fetch(name)
        if queue.layout.move:
            raise moving_error(name, queue.layout)
        done: dict[str, QueueSummary] = {}

        async def change(member: MemberClient) -> RaftqError | None:
            try:
                await member.reach()
                set_paused = member.pause_queue if is_paused else member.resume_queue
                done[member.name] = await set_paused(name, subscription=subscription)
            except RaftqError as error:
                return error
            return None

        clusters = queue.layout.involved
        errors = await together(change(self._registry.member(each)) for each in clusters)
        if not any(errors):
            return _summary(queue, done[clusters[0]])
        error = combined_error(list(filter(None, errors)))
        if not done:
            raise error
        verb, where = "paused" if is_paused else "resumed", ", ".join(sorted(done))
        what = "queue" if subscription is None else f"subscription {subscription!r} of queue"
        partly = type(error)(
            f"{what} {name!r} was {verb} only on {where}; repeat the call: {error}", reason=error.reason
        )
        partly.outcome = "unknown"
        raise partly from error

    async def update_labels(
        self, name: str, changes: Mapping[str, str | None], *, expected: Mapping[str, str | None] | None = None
    ) -> bool:
        """Change labels on every part, if the first part has the `expected` ones."""
        changes = own_argument(changes)
        expected = own_argument(expected)
        first, *others = await self._parts(name)
        if not await first.update_labels(name, changes, expected=expected):
            return False
        with after_effect():
            return all(await apply_all(each.update_labels(name, changes) for each in others))

    async def delete_queue(self, name: str, *, force: bool = False) -> None:
        """Delete every part; a queue with unfinished, dead or retained messages only with `force`."""
        members = await self._parts(name)
        queue = await self._registry.lookup(name)
        for member in () if force else members:
            with suppress(QueueNotFound):
                found = await member.call(ops.METADATA(queue=name, fresh=True))
                await check_nothing_retained(member.call, found["queues"][0])
                if holds_messages(await member.describe_queue(name)):
                    raise QueueNotEmpty(
                        f"queue {name!r} holds messages on cluster {member.name!r}; consume them, "
                        "or delete it with force"
                    )
        for done, member in enumerate(members):
            with after_effect(has_effect=done > 0), suppress(QueueNotFound):
                part = queue.layout.parts[member.name]
                await member.call(ops.DELETE_QUEUE(name=name, force=force, id=QueueId(part)))
        with after_effect():
            await self._registry.write(name, queue.revision, None)

    async def subscribe(
        self,
        name: str,
        subscription: str,
        *,
        start: Start | None = None,
        expires_after: Duration | None = None,
        filter: Filter | None = None,  # noqa: A002
        **options: Unpack[SubscriptionOptions],
    ) -> None:
        """Create a subscription on every part. One that exists and never expires needs only the available parts.

        A federated queue takes no `filter`. A limit in `options` applies to each part.
        """
        refuse_filter(filter)

        async def subscribe_part(part: MemberClient) -> None:
            await part.subscribe(name, subscription, start=start, expires_after=expires_after, **options)

        layout = await self._settled_layout(name)
        if isinstance(start, int) and len(layout.involved) > 1:
            raise InvalidArgument(
                f"each part of queue {name!r} has its own offsets; "
                "start the subscription at a time, 'earliest' or 'latest'"
            )
        await self._subscriptions.create(name, subscription, layout, subscribe_part)

    async def update_subscription(
        self,
        name: str,
        subscription: str,
        *,
        filter: Filter | None = None,  # noqa: A002
        inherit: Iterable[str] = (),
        dry_run: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionUpdate:
        """Change a subscription's own options in every part. A federated queue takes no `filter`."""
        if filter is not None:
            raise InvalidArgument(
                f"subscription {subscription!r} of queue {name!r} has no filter to change, because a "
                "federated queue cannot have one; use a queue in one cluster"
            )
        inherited = inherited_names(inherit)
        parts = await self._parts(name)

        def update(part: MemberClient, *, dry_run: bool) -> Coroutine[Any, Any, SubscriptionUpdate]:
            return part.update_subscription(name, subscription, inherit=inherited, dry_run=dry_run, **options)

        # If one part refuses, none has changed.
        updates = await together(update(part, dry_run=True) for part in parts)
        if not dry_run:
            updates = await apply_all(update(part, dry_run=False) for part in parts)
        return next((each for each in updates if each.changed), updates[0])

    async def seek(
        self,
        name: str,
        subscription: str,
        *,
        to: SeekTarget,
        partition: int | None = None,
        force: bool = False,
        dry_run: bool = False,
        cluster: str | None = None,
    ) -> SeekResult:
        """Move a subscription in every part, or only in that of `cluster`. Each part moves as a whole.

        An offset or a partition needs `cluster` if the queue has several parts.
        """
        # An age becomes one time for all parts.
        target, number = read_target(to, partition, self._registry.outside.clock.wall())
        parts = await self._parts(name, cluster)
        if isinstance(target, int) or number is not None:
            _only_part(name, parts, "an offset or a partition")

        def seek(part: MemberClient, *, dry_run: bool) -> Coroutine[Any, Any, SeekResult]:
            return part.seek(name, subscription, to=target, partition=number, force=force, dry_run=dry_run)

        # If one part refuses, none has moved.
        planned = combined_result(await together(seek(part, dry_run=True) for part in parts))
        if dry_run:
            return planned
        check_planned(name, subscription, planned, force=force)
        return combined_result(await apply_all(seek(part, dry_run=False) for part in parts))

    async def unsubscribe(self, name: str, subscription: str, *, force: bool = False) -> None:
        """Remove a subscription from every part; one with unfinished messages or dead letters only with `force`."""
        await self._subscriptions.delete(name, subscription, await self._settled_layout(name), force=force)

    async def purge_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard ready and delayed messages. Returns how many."""
        parts = await self._parts(name)
        return sum(await apply_all(p.purge_queue(name, subscription=subscription) for p in parts))

    async def purge_dead(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard dead letters. Returns how many."""
        parts = await self._parts(name)
        return sum(await apply_all(p.purge_dead(name, subscription=subscription) for p in parts))

    async def purge_leases(self, queue: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard leased messages. Returns how many."""
        parts = await self._parts(queue)
        return sum(await apply_all(p.purge_leases(queue, subscription=subscription) for p in parts))

    async def dead_letters(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        limit: int | None = None,
        partition: int | None = None,
        after_offset: int | None = None,
        cluster: str | None = None,
    ) -> list[FederatedDeadLetter]:
        """List all dead letters, or up to `limit`, cluster by cluster, or only those of `cluster`.

        `partition` selects that partition of each part. `after_offset` needs `cluster` if the queue
        has several parts.
        """
        parts = await self._parts(name, cluster)
        if after_offset is not None:
            _only_part(name, parts, "after_offset")
        found = await together(
            part.dead_letters(
                name,
                subscription=subscription,
                reason=reason,
                limit=limit,
                partition=partition,
                after_offset=after_offset,
            )
            for part in parts
        )
        pairs = zip(parts, found, strict=True)
        return [_on_cluster(dead_letter, part.name) for part, some in pairs for dead_letter in some][:limit]

    async def cancel(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | tuple[int, int]],
        *,
        ready: bool = False,
        cluster: str | None = None,
    ) -> int:
        """Cancel scheduled messages, and with `ready` all that are waiting, each in its cluster.

        A receipt of this client names its cluster; a (partition, offset) pair needs `cluster` if the
        queue has several parts. With `cluster`, the receipts of other clusters are left out.
        """
        receipts = _own_positions([receipts] if isinstance(receipts, Receipt) else receipts)
        parts = await self._parts(name, cluster)
        chosen = _by_cluster(name, parts, receipts, argument="receipts", cluster=cluster)
        cancelled = 0
        for part in parts:
            with after_effect(has_effect=cancelled > 0):
                cancelled += await part.cancel(name, chosen[part.name], ready=ready)
        return cancelled

    async def skip(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | tuple[int, int]],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        cluster: str | None = None,
    ) -> ChangedMessages:
        """Make messages dead letters of one subscription, each in its cluster. `cluster` is as in `cancel`."""
        return await self._change_chosen(
            name, receipts, cluster, lambda part, own: part.skip(name, own, subscription=subscription)
        )

    async def redeliver(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | tuple[int, int]],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        cluster: str | None = None,
    ) -> ChangedMessages:
        """Give one subscription messages again, each in its cluster. `cluster` is as in `cancel`."""
        return await self._change_chosen(
            name, receipts, cluster, lambda part, own: part.redeliver(name, own, subscription=subscription)
        )

    async def _change_chosen(
        self, name: str, receipts: Receipt | Iterable[Receipt | tuple[int, int]], cluster: str | None, change: Change
    ) -> ChangedMessages:
        positions = _own_positions([receipts] if isinstance(receipts, Receipt) else receipts)
        parts = await self._parts(name, cluster)
        chosen = _by_cluster(name, parts, positions, argument="receipts", cluster=cluster)
        return await change_in_parts(parts, positions, chosen, change)

    async def redrive(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        partition: int | None = None,
        offsets: Iterable[Receipt | tuple[int, int]] | None = None,
        dry_run: bool = False,
        cluster: str | None = None,
    ) -> Redriven:
        """Make dead letters ready again, each in its cluster, or only those of `cluster`.

        `partition` selects that partition of each part. A receipt of this client names its cluster;
        other `offsets` need `cluster` if the queue has several parts.
        """
        positions = _own_positions(() if offsets is None else offsets)
        parts = await self._parts(name, cluster)
        chosen = _by_cluster(name, parts, positions, argument="offsets", cluster=cluster)
        total = Counter[str]()
        for part in parts:
            with after_effect(has_effect=not dry_run and total.total() > 0):
                done = await part.redrive(
                    name,
                    subscription=subscription,
                    reason=reason,
                    partition=partition,
                    offsets=None if offsets is None else chosen[part.name],
                    dry_run=dry_run,
                )
            total.update(done.by_reason)
        return Redriven(total.total(), dict(total))
