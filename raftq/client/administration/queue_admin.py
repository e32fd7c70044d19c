"""The client's methods for queues, subscriptions, cursors and dead letters, and for status and node replacement.

`AsyncClient` inherits them from `Administration`. Their docstrings are part of the API reference.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Unpack, cast

from raftq.base import last_release
from raftq.base.batch import Batch
from raftq.base.filters import Filter, decode_filter
from raftq.base.filters.text import mistaken_patterns
from raftq.base.ids import DEFAULT_SUBSCRIPTION, only_partition
from raftq.base.jumps import Jumps
from raftq.base.levels import CONSUMER_LISTS
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy, labels_of
from raftq.base.reserved_names import APPLICATION_LABEL, OwnLabels, check_application_is_kept, check_user_labels
from raftq.base.subscription_policy import overrides
from raftq.base.text.parsing import Duration
from raftq.base.wire import operations as ops
from raftq.base.wire.names import LETTERS_MAX, check_cursor, check_queue_name, check_subscription
from raftq.base.wire.operations import Status
from raftq.client.administration import diagnosis, older_clusters
from raftq.client.administration.chosen_messages import (
    Cancellation,
    ChosenMessages,
    StatusLookup,
    locate,
    read_references,
)
from raftq.client.administration.cluster_admin import ClusterAdmin
from raftq.client.administration.deletions import check_nothing_retained, delete_subscription, trim_log
from raftq.client.administration.existing_queue import check_exist_ok, check_kind, differences, log_differences
from raftq.client.administration.queue_listings import (
    QueueStats,
    lags_of,
    list_completely,
    list_stats,
    standby_lag_of,
    with_dead_letter_depth,
)
from raftq.client.administration.subscription_changes import (
    call_with_policy,
    naming_level_of_start,
    policies_in,
    public_policy,
    seek,
    subscribe_request,
    update_subscription,
    warn_of_mistaken_patterns,
    warn_of_newer_filter,
    warn_of_other_policy,
    warn_of_sooner_expiry,
)
from raftq.client.encryption import Open, open_dead_error
from raftq.client.environment import SECOND_US
from raftq.client.options import (
    QueueOptions,
    SeekTarget,
    Start,
    SubscriptionOptions,
    check_number,
    own_argument,
    read_queue_options,
)
from raftq.client.producing.receipts import Receipt
from raftq.client.reading.by_key import KeyDeletion
from raftq.client.results import (
    ConsumerInfo,
    DeadLetter,
    DeletedData,
    KeyBacklog,
    Listing,
    MessageStatus,
    Outlook,
    PartitionDescription,
    QueueDescription,
    QueueSummary,
    Reason,
    Redriven,
    SeekResult,
    SubscriptionCounts,
    SubscriptionUpdate,
    consumer_of,
)
from raftq.client.transport.connection import ATTEMPT_SECONDS
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import REFRESH_SECONDS, Router, fetch_pages, fetch_status
from raftq.errors import (
    AccessDenied,
    Busy,
    InvalidArgument,
    ProtocolError,
    QueueExists,
    QueueFull,
    QueueNotFound,
    RaftqError,
)

Place = tuple[int, int]
"""Partition and offset of a message."""

_log = logging.getLogger("raftq.client")


class Administration(ChosenMessages):
    """The queue and cluster administration methods of `AsyncClient`."""

    def __init__(self, router: Router, seconds: float) -> None:
        self._router = router  # The client's connections and cached metadata.
        self._seconds = seconds

    @property
    def cluster(self) -> ClusterAdmin:
        """Rebalance the cluster, and drain or remove nodes."""
        return ClusterAdmin(self._router, self._seconds, keep_alive=self)

    async def create_queue(self, name: str, *, exist_ok: bool = False, **options: Unpack[QueueOptions]) -> QueueSummary:
        """Create a queue. This succeeds if it already exists with the same configuration.

        `paused` applies only to a new queue: an existing one stays paused or running.
        So do the default retries: an existing queue keeps those that it was created with.
        For a queue with `expires_after`, this counts as use.

        Args:
            name: The name of the queue.
            exist_ok: Return an existing queue of the same kind as it is, and log a warning with the
                given options that differ. Only a missing queue then needs the manage permission.
            **options: See `QueueOptions`.

        Raises:
            QueueExists: It exists with a different configuration. With `exist_ok`, only if a given
                option differs in kind: log or not, `ordering`, `priorities`, `index_keys`,
                `encrypted`, or `dedup_window` on or off.
            InvalidQueueName: The name is not valid.
            InvalidArgument: An argument is invalid.
        """
        check_queue_name(name)
        check_exist_ok(exist_ok)
        config = read_queue_options(options)
        deadline = self._router.deadline(self._seconds)
        while True:
            try:
                with older_clusters.explaining_newer_options():
                    reply = await older_clusters.create_queue(self._router, name, config, self._seconds)
                return _summary(reply["queue"])
            except (QueueExists, AccessDenied) as refusal:
                if not exist_ok:
                    raise
                if queue := await self._existing(name, config, refusal):
                    return queue
            await deadline.after(Busy(f"queue {name!r} is being created or deleted"))

    async def _existing(self, name: str, config: Mapping[str, object], refusal: RaftqError) -> QueueSummary | None:
        """Return the queue that could not be created, or None while another client creates or deletes it."""
        try:
            queue = await self.get_queue(name)
        except QueueNotFound, AccessDenied:
            if isinstance(refusal, AccessDenied):
                raise refusal from None
            return None
        # "sealing" is the first step of a deletion without `force`.
        if queue.state in {"creating", "sealing", "deleting"}:
            return None
        check_kind(queue, config)
        if queue.config.get("expires_after_us"):
            try:
                await self._call(ops.RENEW_QUEUE(name=name))
            except QueueNotFound:
                return None
        # No option shows that the queue it was colocated with has been recreated in other Raft groups.
        is_apart = refusal.reason == "not_colocated"
        log_differences(name, [str(refusal)] if is_apart else list(differences(queue, config)))
        return queue

    async def update_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary:
        """Change the given options of a queue and keep the others.

        Raising `partitions` moves some keys to the new partitions.
        `labels` are added to the queue's, and a value of None removes one.

        Args:
            name: The name of the queue.
            **options: See `QueueOptions`.

        Raises:
            InvalidArgument: An option cannot be changed, or more partitions would break the queue's
                ordering, deduplication or colocation.
            QueueNotFound: The queue does not exist.
        """
        config = read_queue_options(options)
        with older_clusters.explaining_newer_options():
            if "labels" not in options or isinstance(options["labels"], OwnLabels):
                reply = await self._call(ops.UPDATE_QUEUE(name=name, config=config))
            else:
                await self._check_label_changes(name, config["labels"])
                reply = await older_clusters.update_merging_labels(self._router, name, config, self._seconds)
        self._router.forget(name)
        if config.keys() & {"partitions", "max_partitions", "max_message_bytes"}:
            with suppress(RaftqError):  # Lets this client's producers use them at once.
                await self._router.queue(name, min(self._seconds, REFRESH_SECONDS))
        return _summary(reply["queue"])

    async def pause_queue(self, name: str, *, subscription: str | None = None) -> QueueSummary:
        """Stop the deliveries of the queue `name`. Once it returns, no partition delivers.

        Sends go on, and delivered messages can still be settled. Pausing a paused queue changes nothing.

        Args:
            name: The name of the queue.
            subscription: Pause only this subscription. It stays paused when the queue is resumed.

        Raises:
            InvalidArgument: The subscription does not exist.
            QueueNotFound: The queue does not exist.
        """
        return await self._set_paused(name, subscription, is_paused=True)

    async def resume_queue(self, name: str, *, subscription: str | None = None) -> QueueSummary:
        """Let the paused queue `name` deliver again. Resuming a running queue changes nothing.

        Args:
            name: The name of the queue.
            subscription: End this subscription's own pause instead. A pause of the queue still holds.

        Raises:
            InvalidArgument: The subscription does not exist.
            QueueNotFound: The queue does not exist.
        """
        return await self._set_paused(name, subscription, is_paused=False)

    async def _set_paused(self, name: str, subscription: str | None, *, is_paused: bool) -> QueueSummary:
        if subscription is None:
            return await self.update_queue(name, paused=is_paused)
        queue = await self.get_queue(name)
        await self.update_subscription(name, subscription, paused=is_paused)
        return queue

    async def get_queue(self, name: str) -> QueueSummary:
        """Return the current configuration of the queue `name`, from the metadata leader.

        Raises: QueueNotFound.
        """
        reply = await self._call(ops.METADATA(queue=check_queue_name(name), fresh=True))
        queue = _summary(reply["queues"][0])
        known = self._router.known(name)
        size_limit = queue.config.get("max_message_bytes")
        if known and known.id != queue.id:
            self._router.forget(name)
        elif known and known.config.get("max_message_bytes") != size_limit:
            # This client's producers must accept what the result allows.
            with suppress(RaftqError):
                await self._router.queue(name, min(self._seconds, REFRESH_SECONDS), refresh=True)
        return queue

    async def update_labels(
        self, name: str, changes: Mapping[str, str | None], *, expected: Mapping[str, str | None] | None = None
    ) -> bool:
        """Atomically change some labels and keep the others. Returns whether it did.

        Args:
            name: The name of the queue.
            changes: New values; None removes a label.
            expected: Change nothing unless these labels have these values; None means absent.

        Raises: QueueNotFound; InvalidArgument for reserved, too many or too long labels.
        """
        labels: dict[str, Any] = own_argument({"changes": changes, "expected": expected or {}})
        if not isinstance(changes, OwnLabels):
            await self._check_label_changes(name, labels["changes"])
        return (await self._call(ops.UPDATE_LABELS(name=name, **labels)))["queue"] is not None

    async def _check_label_changes(self, name: str, changes: object) -> None:
        """Refuse a user's change of raftq's own labels. Raises: InvalidArgument, QueueNotFound."""
        if not isinstance(changes, Mapping):
            raise InvalidArgument("labels must be a map of names to text; to remove a label, give it the value None")
        check_user_labels(changes)
        if APPLICATION_LABEL in changes:
            check_application_is_kept(labels_of((await self.get_queue(name)).config), changes)

    async def delete_queue(self, name: str, *, force: bool = False) -> None:
        """Delete a queue and its messages.

        Args:
            name: The name of the queue.
            force: Delete it even if it holds messages. They go to its `dead_letter_queue`, if it
                has one, and are otherwise lost.

        Raises:
            QueueNotEmpty: `force` is false, and it holds unacknowledged messages or dead letters, or
                is a log that retains messages, even consumed ones.
            QueueNotFound: The queue does not exist.
        """
        # Delete by id, so that a retry cannot delete a queue recreated under this name. The id
        # comes from the metadata leader, because a lagging node may still list an earlier queue.
        found = await self._call(ops.METADATA(queue=check_queue_name(name), fresh=True))
        if not force and last_release.LEADERS_IGNORE_RETAINED:
            await check_nothing_retained(self._call, found["queues"][0])
        queue = found["queues"][0]["id"]
        tries = 0

        async def attempt(deadline: RetryDeadline) -> None:
            nonlocal tries
            tries += 1
            connection = await self._router.to_any(deadline.left())
            request = ops.DELETE_QUEUE(name=name, force=force, id=queue)
            try:
                await connection.control(request, deadline.left())
            except QueueNotFound:
                if tries == 1:
                    raise
                # An earlier attempt, whose response was lost, deleted it.

        await self._router.with_retries(attempt, self._seconds)
        self._router.forget(name)

    async def list_queues(self) -> Listing[QueueSummary]:
        """Return the queues on which the user has a permission, with every one that was created before the call.

        Raises:
            NoQuorum: The metadata group has no quorum.
        """
        return await list_completely(self._router, self._seconds, partial(list_known_queues, self._router))

    async def queue_stats(self, name: str | None = None) -> Listing[QueueStats]:
        """Return the depth, lag, rates and consumers of queues and their subscriptions, sorted by name.

        A partition without a leader is counted in `unavailable_partitions` and raises no error.

        Args:
            name: One queue. By default, every queue on which the user has a permission.

        Raises:
            QueueNotFound: The named queue does not exist.
            NoQuorum: No queue is named, and the metadata group has no quorum.
        """
        found = await self._queue_stats(name)
        known = {queue.name: queue for queue in found}
        if name is not None and (target := found[0].dead_letter_queue):
            with suppress(AccessDenied, QueueNotFound):
                [known[target]] = await self._queue_stats(target)
        found[:] = [with_dead_letter_depth(queue, known) for queue in found]
        return found

    async def _queue_stats(self, name: str | None) -> Listing[QueueStats]:
        def fetch_all(seconds: float) -> Awaitable[Listing[QueueStats]]:
            return list_stats(partial(self._router.call, seconds=seconds), {})

        if name is None:
            found = await list_completely(self._router, self._seconds, fetch_all)
        else:
            found = Listing(await list_stats(self._call, {"name": name}))  # It lacks no queue, even if unconfirmed.
        found.sort(key=lambda queue: queue.name)
        return found

    async def describe_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> QueueDescription:
        """Return a queue's configuration, partitions and message counts.

        Args:
            name: The name of the queue.
            subscription: The subscription that the top-level counts refer to.

        Raises:
            InvalidArgument: The subscription does not exist.
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        check_subscription(subscription)
        pages = await fetch_pages(self._call, ops.DESCRIBE_QUEUE(name=name, subscription=subscription))
        reply = pages[0]
        partitions = tuple(
            PartitionDescription(
                row["partition"], row["group"], row["leader"], row["first_offset"],
                row["next_offset"],
                {each: _counts(counts) for each, counts in row["subscriptions"].items()},
                row["released"], row["not_forwarded"],
                history_since=row.get("history_since", 0) / 1e6 or None,
                jumps=tuple((start, stop) for start, stop in row.get("jumps", ())),
                keys=row.get("keys"), removed=_removed_messages(row),
                deleted_data=tuple(map(_deleted_data, row.get("deleted_data", ()))) or None,
                **_erasure_fields(row.get("erasure")),
            )
            for page in pages
            for row in page["partitions"]
        )  # fmt: skip
        policies = policies_in(reply)
        found = QueueDescription(
            reply["name"],
            reply["id"],
            reply["config"],
            subscription,
            partitions,
            _outlook(reply["outlooks"].get(subscription)),
            reply["open_partitions"],
            restoring_from=reply.get("restoring_from"),
            is_standby="standby_lag_us" in reply,
            standby_lag=standby_lag_of(reply),
            filters={each: decode_filter(text) for each, text in reply.get("filters", {}).items()},
            lags=lags_of(reply.get("lags", {})),
            unmatched=sum(row.get("unmatched", 0) for page in pages for row in page["partitions"]),
            policies={each: public_policy(policy) for each, policy in policies.items()},
            overrides=cast("ops.StoredConfig", overrides(reply["config"], policies.get(subscription, NO_POLICY))),
        )
        # The default subscription may have been deleted; the description then still shows the
        # others.
        is_known = subscription in (DEFAULT_SUBSCRIPTION, *found.subscriptions)
        if not is_known and not found.restoring_from:
            others = f", only {', '.join(sorted(found.subscriptions))}" if found.subscriptions else ""
            raise InvalidArgument(
                f"queue {name!r} has no subscription {subscription!r}{others}; create it with `subscribe`",
                reason="no_subscription",
            )
        return found

    async def why(self, name: str, *, subscription: str | None = None) -> list[Reason]:
        """Explain why messages are not reaching consumers, most important reason first.

        One reason of each subscription names its oldest unfinished message, in `facts["oldest"]`.
        docs/operating/monitoring.md lists the codes. Later versions may add more.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription. By default, all from which the user may receive.

        Raises:
            InvalidArgument: The subscription does not exist.
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        if subscription is not None:
            check_subscription(subscription)
            return await diagnosis.ask(self._call, name, subscription)
        return await diagnosis.ask_all(self._call, name)

    async def consumers(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> list[ConsumerInfo]:
        """List the clients that receive from a subscription: up to 1,000, those with the most in flight first.

        A client is listed from its first receive until it closes, and after that while it has messages in flight.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            InvalidArgument: The subscription does not exist.
            QueueNotFound: The queue does not exist.
            UnsupportedVersion: The cluster is below feature level 10.
        """
        request = ops.LIST_CONSUMERS(name=name, subscription=subscription)
        ops.LIST_CONSUMERS.check(request)
        reply = await older_clusters.call_needing(CONSUMER_LISTS, self._router, request, self._seconds)
        return [consumer_of(row) for row in reply["consumers"]]

    async def largest_keys(
        self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION, limit: int = 10
    ) -> list[KeyBacklog]:
        """Return the keys with the most ready messages, largest first.

        Only a queue that is fair or has a limit per key counts them. For others the list is empty.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            limit: The most keys to return, up to 100.

        Raises:
            InvalidArgument: The subscription does not exist, or the limit is out of range.
            QueueNotFound: The queue does not exist.
        """
        request = ops.LARGEST_KEYS(name=name, subscription=subscription, limit=limit)
        ops.LARGEST_KEYS.check(request)
        rows = (await self._call(request))["keys"]
        return [KeyBacklog(row["key"], row["hash"], row["ready"], row["in_flight"]) for row in rows]

    async def message_status(
        self,
        name: str,
        receipts: Receipt | Iterable[Receipt | Place],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        queue_id: int | None = None,
    ) -> list[MessageStatus]:
        """Return the status of each message, in the order given. It needs the send permission.

        Each status reflects everything that was confirmed before the call. It is "unknown" once raftq
        has forgotten the outcome, and for a receipt of an earlier queue with this name.
        Its error needs the receive permission, and in an encrypted queue the key.

        Args:
            name: The name of the queue.
            receipts: Receipts of the sends, or (partition, offset) pairs.
            subscription: The name of the subscription.
            queue_id: The `queue_id` of the receipts that the pairs come from. Without it, a pair means
                the message at that position of the present queue.

        Raises:
            InvalidArgument: The subscription does not exist, or a receipt has no offset.
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        check_subscription(subscription)
        lookup = StatusLookup(self._router, self._seconds, name, subscription)
        return await lookup.run(read_references(receipts), queue_id)

    async def purge_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard a subscription's ready and delayed messages. Returns how many.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        request = ops.PURGE_QUEUE(name=name, subscription=subscription)
        return (await self._call_until_done(request))["purged"]

    async def trim(self, log: str, before: int, *, partition: int | None = None, force: bool = False) -> None:
        """Delete the start of a log. Offsets, key versions and dead letters stay as they are.

        Args:
            log: The name of a queue with `retain="log"`.
            before: The first offset to keep.
            partition: The number of the partition. A log with several needs it.
            force: Also delete messages that a cursor, a subscription or a mirror has yet to reach.

        Raises:
            QueueNotEmpty: A cursor, a subscription or a mirror needs some of the messages.
            OffsetOutOfRange: `before` is above the partition's next offset.
            InvalidArgument: An argument is invalid, or the queue is not a log.
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(log)
        check_number(before, "before")
        if partition is not None:
            check_number(partition, "partition")
        await trim_log(self._router, self._seconds, log, partition=partition, before=before, force=force)

    async def delete_key(self, log: str, key: bytes, before: int | None = None, *, dead_letters: bool = True) -> int:
        """Remove a key's messages, and return how many the queue had retained.

        When it returns, `read_key` and new readers no longer give them. Subscriptions lose them as they do
        by retention. If any stay as dead letters or in flight, it warns through the logger `raftq.client`.
        The key keeps its version, unless the queue has `forget_keys`.
        A call that fails may have removed the oldest messages, so repeat it. The result may be too low if
        the client had to retry a request.

        Args:
            log: The name of a queue with `index_keys=True`.
            key: A key, as for `send`.
            before: The first offset to keep. Messages that are sent after the call began may stay too.
            dead_letters: Purge the key's dead letters in every subscription of this queue, including
                those that an earlier deletion has left. With False they stay, and a redrive delivers them.

        Raises:
            InvalidArgument: An argument is invalid, or the queue does not index its keys.
            OffsetOutOfRange: `before` is beyond the end, and as large as a time.
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(log)
        deletion = KeyDeletion(key, before, dead_letters)
        deleted = await deletion.run(self._router, log, self._seconds)
        for warning in deletion.warnings(log, deleted):
            _log.warning("%s", warning)
        return deleted.removed

    async def cancel(self, name: str, receipts: Receipt | Iterable[Receipt | Place], *, ready: bool = False) -> int:
        """Cancel scheduled messages, and with `ready` all that are waiting.

        Returns how many of them are cancelled, including by earlier calls. A message that is in flight
        or finished is not affected. A receipt of an earlier queue with this name cancels nothing.

        Args:
            name: The name of the queue.
            receipts: Receipts of the sends, or (partition, offset) pairs.
            ready: Also cancel a message that is ready or waits for a retry, if it does so in every
                subscription. This needs the permission `receive` as well as `send`.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        cancellation = Cancellation(self._router, self._seconds, name, ready=ready)
        return await cancellation.run(read_references(receipts))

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
        """Create a subscription in every partition, or in none. An existing one is left unchanged.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            start: "earliest", "latest", a time (an aware `datetime`, or seconds since 1970 as a float), or in a
                queue with one partition an offset (int). None means "earliest", or with a filter "latest".
            expires_after: Delete it once nobody has polled it, waited on it or had one of its
                messages in flight for this many seconds. None keeps it. If an existing one
                expires sooner, a warning is logged.
            filter: Deliver only the messages in which each of these headers matches its value, or one
                of a list. In text, `*` stands for one word between dots and `#` for any number.
                It allows no `expires_after`. With an earlier `start`, the call lasts until the stored messages
                are matched; if it times out, that goes on.
            **options: Its own `paused`, `visibility_timeout`, `delivery_limit`, `backoff`, `max_in_flight` and
                `delivery_rate`; the others follow the queue. If an existing one has other options, it keeps
                them, and a warning is logged.

        Raises:
            InvalidArgument: An argument is invalid, or the subscription exists and has never had this filter.
            AccessDenied: It had a filter and was deleted, and the user may only receive from it.
            QueueFull: Its backlog does not fit `max_messages` or `max_bytes`.
            QueueNotFound: The queue does not exist.
            NoQuorum: The subscription is new, and one of the queue's groups is down.
        """
        now = self._router.outside.clock.wall()
        request = subscribe_request(
            name, subscription, start=start, expires_after=expires_after, filter=filter, options=options, now=now
        )
        if isinstance(start, int):
            info = await self._router.recent_queue(name, self._seconds)
            only_partition(name, len(info.groups), "start the subscription at a time, 'earliest' or 'latest'")
        mistaken = [] if filter is None else mistaken_patterns(filter)
        with naming_level_of_start():
            reply = await (call_with_policy(self._router, request, self._seconds) if options else self._call(request))
        if other := reply.get("other_policy"):
            warn_of_other_policy(name, subscription, public_policy(SubscriptionPolicy(*other)))
        if sooner := reply.get("sooner_expiry"):
            warn_of_sooner_expiry(name, subscription, sooner)
        if newer := reply.get("newer_filter"):
            warn_of_newer_filter(name, subscription, newer)
        elif filter is not None:
            warn_of_mistaken_patterns(name, subscription, mistaken)
            self._router.refresh_soon(name)  # Producers send smaller batches to such a queue.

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
        """Give a subscription options of its own, or replace its filter from the next message on.

        Its backlog, dead letters, grants and order stay. Consumers that declare a former filter continue,
        and get what the new one matches. It needs the manage permission.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            filter: The whole new filter, as in `subscribe`, for a subscription that has one.
            inherit: The names of the options that are to follow the queue again.
            dry_run: Only check the change, and report what it would do.
            **options: The options to set, as in `subscribe`. Its other options stay.

        Raises:
            InvalidArgument: An argument is invalid, or the subscription is missing or has no filter to replace.
            UnsupportedVersion: Options were given, and the cluster is below feature level 10.
            QueueNotFound: The queue does not exist.
            NoQuorum: One of the queue's groups is down.
        """
        return await update_subscription(
            self._router,
            self._seconds,
            name,
            subscription,
            filter=filter,
            options=options,
            inherit=inherit,
            dry_run=dry_run,
        )

    async def seek(
        self,
        name: str,
        subscription: str,
        *,
        to: SeekTarget,
        partition: int | None = None,
        force: bool = False,
        dry_run: bool = False,
    ) -> SeekResult:
        """Move a subscription of a log back or forth, while its consumers run. It needs the manage permission.

        It then gets what a new subscription would get from there, including its dead letters from there on. Earlier
        dead letters, its options and its grants stay. A message in flight from there on comes again when its
        delivery ends, even with an ack.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            to: "earliest", "latest", a time (a datetime, or a float of seconds since 1970), an age (a timedelta, or
                text with a unit such as "1d"), or an offset (an int).
            partition: Move only this partition. An offset needs it if the queue has several.
            force: Seek even if that skips unfinished messages, which are then lost to this subscription.
            dry_run: Only count what would be repeated or skipped. This needs no `force`.

        Raises:
            QueueNotEmpty: `force` is false, and unfinished messages would be skipped.
            QueueFull: The messages to repeat do not fit `max_messages` or `max_bytes`.
            OffsetOutOfRange: The partition does not retain that offset.
            InvalidArgument: An argument is invalid, the subscription is missing, or the queue is no log. With the
                `outcome` "unknown", the reply was lost, and another seek has followed this one.
            UnsupportedVersion: The cluster is below feature level 10.
            QueueNotFound: The queue does not exist.
            NoQuorum: One of the queue's groups is down.
        """
        return await seek(
            self._router, self._seconds, name, subscription, to=to, partition=partition, force=force, dry_run=dry_run
        )

    async def unsubscribe(self, name: str, subscription: str, *, force: bool = False) -> None:
        """Delete a subscription, if it exists. Other subscriptions keep their messages.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            force: Delete it even if it has unfinished messages or dead letters, which are then lost.

        Raises:
            QueueNotEmpty: `force` is false, and it has unfinished messages or dead letters.
            InvalidArgument: It is the last subscription of a queue that is no log.
            QueueNotFound: The queue does not exist.
            NoQuorum: One of the queue's groups is down.
        """
        check_subscription(subscription)
        await delete_subscription(self._router, self._seconds, name, subscription, force=force)

    async def cursors(self, name: str) -> dict[str, dict[int, int]]:
        """Return the committed reader positions as {cursor: {partition: offset}}.

        Args:
            name: The name of the queue.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        found: dict[str, dict[int, int]] = {}
        request = ops.CURSORS(name=check_queue_name(name))
        for page in await fetch_pages(self._call, request):
            for cursor, positions in page["cursors"].items():
                found.setdefault(cursor, {}).update((row[0], row[1]) for row in positions)
        return found

    async def drop_cursor(self, name: str, cursor: str) -> None:
        """Delete a cursor, so that its next reader begins at `start`.

        Args:
            name: The name of the queue.
            cursor: The name of the cursor.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        request = ops.DROP_CURSOR(name=name, cursor=check_cursor(cursor))
        await self._call(request)

    async def dead_letters(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        limit: int | None = None,
        partition: int | None = None,
        after_offset: int | None = None,
    ) -> list[DeadLetter]:
        """Return dead letters without consuming them, lowest offsets first.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            reason: Only those with this `DeadLetter.reason`.
            limit: The most dead letters to return. By default, all.
            partition: Only this partition.
            after_offset: Only those after this offset, for paging. It needs `partition` if the queue has several.

        Raises:
            InvalidArgument: An argument is invalid.
            QueueNotFound: The queue does not exist.
        """
        letters = self._each_dead_letter(
            name, subscription=subscription, reason=reason, limit=limit, partition=partition, after_offset=after_offset
        )
        return [letter async for letter in letters]

    async def _each_dead_letter(
        self,
        name: str,
        *,
        subscription: str,
        reason: str | None,
        limit: int | None,
        partition: int | None,
        after_offset: int | None = None,
    ) -> AsyncIterator[DeadLetter]:
        """Yield what `dead_letters` returns. Each is decoded in its turn, because a small page may be compressed."""
        if limit is not None and (not isinstance(limit, int) or limit < 1):
            raise InvalidArgument(f"limit must be at least 1, or None for all, not {limit!r:.100}")
        count = 0
        info, open_body = await self._router.queue(name, self._seconds, refresh=True), None
        if after_offset is not None and partition is None:
            partition = only_partition(name, len(info.groups))
        if self._router.keyring.may_decrypt(info):
            open_body = await self._router.keyring.opener(info, self._call)
        open_error = partial(self._router.keyring.open_error, name)
        # Dead letters that do not fit one response are requested in the next.
        positions: list[Any] = [(partition, after_offset)]
        while positions and count != limit:
            number, after = positions.pop(0)
            request = ops.DEAD_LETTERS(
                name=name,
                subscription=subscription,
                reason=reason,
                partition=number,
                after_offset=after,
                limit=LETTERS_MAX if limit is None else min(limit - count, LETTERS_MAX),
            )
            reply = await self._call(request.without_nulls())
            for letter in reply["letters"]:
                yield decode_letter(name, letter, open_body, open_error)
            count += len(reply["letters"])
            positions = reply["more"] + positions

    async def redrive(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        partition: int | None = None,
        offsets: Iterable[Receipt | Place] | None = None,
        dry_run: bool = False,
    ) -> Redriven:
        """Make dead letters ready again, with a new delivery count. By default, all of them.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            reason: Only those with this `DeadLetter.reason`.
            partition: Only this partition.
            offsets: Only these receipts or (partition, offset) pairs.
            dry_run: Count the matching dead letters and change nothing.

        Raises:
            InvalidArgument: An argument is invalid.
            QueueFull: The rest of the dead letters do not fit `max_messages` or `max_bytes`.
            QueueNotFound: The queue does not exist.
        """
        chosen = None
        if offsets is not None:
            references = read_references(offsets)
            located = await locate(self._router, self._seconds, name, references, refresh=True)
            chosen = located.pairs()
        if chosen == []:
            return Redriven(0, {})  # A request without offsets would select all.
        request = ops.REDRIVE(
            name=name, subscription=subscription, dry_run=dry_run, reason=reason, partition=partition, offsets=chosen
        )
        reply = await self._call_until_done(request.without_nulls())
        return Redriven(reply["redriven"], reply["by_reason"])

    async def purge_dead(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Permanently discard a subscription's dead letters. Returns how many.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        request = ops.PURGE_DEAD(name=name, subscription=subscription)
        return (await self._call_until_done(request))["purged"]

    async def replace_node(self, name: str) -> list[int]:
        """Replace a lost node with one of the same name that has an empty data directory.

        Returns the groups that have yet to add the new replica; `status` shows their progress.

        Args:
            name: The name of the node.

        Raises:
            InvalidArgument: The old node is up, or the replacement has not been started.
        """
        before = await self._incarnation(name)
        tries = 0

        async def attempt(deadline: RetryDeadline) -> list[int]:
            nonlocal tries
            tries += 1
            connection = await self._router.to_any(deadline.left())
            request = ops.REPLACE_NODE(name=name)
            try:
                return list((await connection.control(request, deadline.left()))["groups"])
            except InvalidArgument:
                if tries == 1 or await self._incarnation(name) == before:
                    raise
                return []  # An earlier attempt, whose response was lost, replaced it.

        return await self._router.with_retries(attempt, self._seconds)

    async def _incarnation(self, node: str) -> int | None:
        """Return the node's incarnation, which identifies its data directory."""
        nodes = (await self._call(ops.METADATA()))["nodes"]
        return next((each["incarnation"] for each in nodes if each["name"] == node), None)

    async def status(self) -> Status:
        """Return the nodes, groups and warnings of the cluster, as the responding node sees them."""
        found = await fetch_status(self._call)
        if not found["cluster"] and await self._router.find_member(self._seconds):
            return await fetch_status(self._call)
        return found

    async def _call_until_done(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Run a purge or redrive. The timeout starts again whenever a node reports that it is running."""
        identified = ops.Call[ops.Reply](request)
        identified["call"] = self._router.outside.entropy.bits(62) + 1
        identified["wait_us"] = int(min(self._seconds, ATTEMPT_SECONDS) / 2 * SECOND_US)
        has_started = False
        refusals = (QueueFull, QueueNotFound, InvalidArgument)
        # Finding that the queue is full may itself take several requests, so that wait has its own deadline.
        while_full = self._router.deadline(self._seconds)
        while True:
            try:
                reply = await self._router.call(identified, self._seconds, no_retry=refusals)
            except QueueFull as error:
                has_started |= error.outcome == "unknown"
                while_full.unknown |= has_started
                await while_full.after(error)
                continue
            except RaftqError as error:
                if has_started:
                    error.outcome = "unknown"
                raise
            if not reply.get("running"):
                return reply
            has_started = True

    async def _call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request, self._seconds)


async def list_known_queues(router: Router, seconds: float) -> Listing[QueueSummary]:
    """Return the queues that a node knows of, which without a quorum may not be all. Raises: RaftqError."""
    found: Listing[QueueSummary] = Listing()
    for page in await fetch_pages(partial(router.call, seconds=seconds), ops.LIST_QUEUES()):
        found.add_page(map(_summary, page["queues"]), page)
    return found


@contextmanager
def _well_formed(what: str) -> Iterator[None]:
    try:
        yield
    except (KeyError, TypeError) as error:
        raise ProtocolError(f"malformed {what}: {error}") from error


@_well_formed("queue description")
def _summary(queue: ops.QueueDefinition) -> QueueSummary:
    name, count, creator = queue["name"], len(queue["partitions"]), queue.get("creator")
    return QueueSummary(
        name, queue["id"], queue["config"], count, queue["state"], creator=creator, standby_lag=standby_lag_of(queue)
    )


def _removed_messages(row: ops.PartitionStatus) -> int | None:
    if "keys" not in row:
        return None
    return row["removed"] - Jumps.of(row.get("jumps", ())).skipped_between(row["first_offset"], row["next_offset"])


def _erasure_fields(erasure: ops.ErasureStatus | None) -> dict[str, Any]:
    if erasure is None:
        return {}
    erased_before = erasure["erased_before"]
    return {
        "erase_within": erasure["within_us"] / 1e6,
        "erased_before": None if erased_before is None else erased_before / 1e6,
        "erasure_blocker": erasure["blocker"] or None,
    }


def _deleted_data(row: ops.DeletedData) -> DeletedData:
    until = row["until"]
    return DeletedData(row["reason"], row["text"], None if until is None else until / 1e6)


def _counts(row: ops.Counts) -> SubscriptionCounts:
    waiting = row["ready"], row["in_flight"], row["delayed"]
    return SubscriptionCounts(*waiting, row["settled"], row["dead"], row["discarded"])


def _outlook(row: ops.SubscriptionStatus | None) -> Outlook:
    if row is None:
        return Outlook()
    deadlines = [at for at in (row["next_due"], row["next_expiry"]) if at is not None]
    published = row["oldest_ready_at"]
    age = None if published is None else max(row["now"] - published, 0) / SECOND_US
    return Outlook(row["waiting"], age, min(deadlines) / SECOND_US if deadlines else None)


@_well_formed("dead letter")
def decode_letter(
    queue: str, letter: ops.Letter, open_body: Open | None, open_error: Callable[[str], str]
) -> DeadLetter:
    """Decode a dead letter from a response. An encrypted body stays encrypted if the client lacks its key."""
    problem, at = open_error(letter["error"]), letter["position"]
    try:
        batch = Batch(letter["batch"])
        [body], [key] = batch.bodies(at, at + 1), batch.keys(at, at + 1)
        [headers], time_us = batch.headers(at, at + 1), batch.times[at]
        if open_body is not None:
            with suppress(AccessDenied):
                stored, body = body, open_body(body)
                if body is not stored:
                    open_dead_error(headers, stored, open_body)
    except ProtocolError as error:
        # A message that cannot be decoded is dead-lettered, and must not hide the others.
        body, key, headers, time_us, problem = b"", None, {}, 0, str(error)
    history = tuple([*attempt[:-1], open_error(attempt[-1])] for attempt in letter["history"])
    return DeadLetter(
        queue, letter["partition"], letter["offset"], body, key, headers, time_us / SECOND_US,
        letter["delivery_count"], letter["reason"], problem, letter["died_at"] / SECOND_US,
        history,
    )  # fmt: skip
