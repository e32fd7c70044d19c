"""Administration: queues, subscriptions, dead letters. Typed answers to CONTROL operations."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Unpack

from raftq.client.answers import (
    DEFAULT_SUBSCRIPTION,
    DeadLetter,
    PartitionDescription,
    QueueDescription,
    QueueSummary,
    Reason,
    Redriven,
    SubscriptionCounts,
    letter_of,
    outlook_of,
    summary_of,
)
from raftq.client.options import QueueOptions, Start, duration_us, read_queue_options, read_start
from raftq.client.paging import fetch_pages, fetch_status
from raftq.client.ports import SECOND_US
from raftq.client.receipts import Receipt
from raftq.client.retry import Patience
from raftq.client.routing import REFRESH_SECONDS, Router
from raftq.client.scaling import ClusterAdmin
from raftq.client.stats import QueueStats, queue_stats_of
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.limits import MAX_ACK_RANGES
from raftq.parsing import Duration
from raftq.wire.control import LETTERS_MAX, check_cursor, check_queue_name, check_subscription

Place = tuple[int, int]
"""Partition and offset of a message."""


class Administration:
    """The queue and cluster administration methods of `AsyncClient`."""

    def __init__(self, router: Router, seconds: float) -> None:
        self._router = router
        self._seconds = seconds

    @property
    def cluster(self) -> ClusterAdmin:
        """Rebalance the cluster, and drain or remove nodes."""
        return ClusterAdmin(self._router, self._seconds, keep_alive=self)

    async def create_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary:
        """Create a queue. This succeeds if it already exists with the same configuration.

        Args:
            name: The name of the queue.
            **options: See `QueueOptions`.

        Raises:
            QueueExists: It exists with a different configuration.
            InvalidQueueName: The name is not valid.
            InvalidArgument: An argument is invalid.
        """
        check_queue_name(name)
        config = read_queue_options(options)
        reply = await self._call({"do": "create_queue", "name": name, "config": config})
        return summary_of(reply["queue"])

    async def update_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary:
        """Change the given options of a queue and keep the others.

        Raising `partitions` moves some keys to the new partitions.

        Args:
            name: The name of the queue.
            **options: See `QueueOptions`.

        Raises:
            InvalidArgument: An option cannot be changed, or more partitions would break the queue's
                ordering, deduplication or colocation.
            QueueNotFound: The queue does not exist.
        """
        config = read_queue_options(options)
        reply = await self._call({"do": "update_queue", "name": name, "config": config})
        self._router.forget(name)
        if config.keys() & {"partitions", "max_partitions"}:
            with suppress(RaftqError):  # Lets this client's producers use them at once.
                await self._router.queue(name, min(self._seconds, REFRESH_SECONDS))
        return summary_of(reply["queue"])

    async def get_queue(self, name: str) -> QueueSummary:
        """Return the current configuration of the queue `name`, from the metadata leader.

        Raises: QueueNotFound.
        """
        reply = await self._call({"do": "metadata", "queue": check_queue_name(name), "fresh": True})
        queue = summary_of(reply["queues"][0])
        if (known := self._router.known(name)) and known.id != queue.id:
            self._router.forget(name)
        return queue

    async def update_labels(
        self,
        name: str,
        changes: dict[str, str | None],
        *,
        expected: dict[str, str | None] | None = None,
    ) -> bool:
        """Atomically change some labels and keep the others. Returns whether it did.

        Args:
            name: The name of the queue.
            changes: New values; None removes a label.
            expected: Change nothing unless these labels have these values; None means absent.

        Raises: QueueNotFound; InvalidArgument for too many or too long labels.
        """
        fields = {"name": name, "changes": changes, "expected": expected or {}}
        return (await self._call({"do": "update_labels", **fields}))["queue"] is not None

    async def delete_queue(self, name: str, *, force: bool = False) -> None:
        """Delete a queue and its messages.

        Args:
            name: The name of the queue.
            force: Delete it even if it holds messages. They go to its `dead_letter_queue`, if it
                has one, and are otherwise lost.

        Raises:
            QueueNotEmpty: It holds messages and `force` is false.
            QueueNotFound: The queue does not exist.
        """
        # A repeated attempt must not meet a queue that was made under this name since, nor the first one pass
        # by the queue that is there: a node may still know one that is long gone.
        found = await self._call({"do": "metadata", "queue": check_queue_name(name), "fresh": True})
        queue = found["queues"][0]["id"]
        tries = 0

        async def attempt(patience: Patience) -> None:
            nonlocal tries
            tries += 1
            connection = await self._router.to_any(patience.attempt())
            request = {"do": "delete_queue", "name": name, "force": force, "id": queue}
            try:
                await connection.control(request, patience.attempt())
            except QueueNotFound:
                if tries == 1:
                    raise
                # An attempt before this one, whose answer was lost, has deleted it.

        await self._router.until_answered(attempt, self._seconds)
        self._router.forget(name)

    async def list_queues(self) -> list[QueueSummary]:
        """Return the queues on which the user has a permission."""
        pages = await fetch_pages(self._call, {"do": "list_queues"})
        return [summary_of(queue) for page in pages for queue in page["queues"]]

    async def queue_stats(self, name: str | None = None) -> list[QueueStats]:
        """Depth, age, rates and consumers of queues and their subscriptions, sorted by name.

        A partition without a leader is counted in `unavailable_partitions` and raises no error.

        Args:
            name: One queue. By default, every queue on which the user has a permission.

        Raises:
            QueueNotFound: The named queue does not exist.
        """
        request = {"do": "queue_stats", **_given(name=name)}
        found: list[QueueStats] = []
        while True:
            reply = await self._call(request)
            found += map(queue_stats_of, reply["queues"])
            if reply["next"] is None:
                return sorted(found, key=lambda queue: queue.name)
            request["after"] = reply["next"]

    async def describe_queue(
        self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> QueueDescription:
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
        request = {"do": "describe_queue", "name": name}
        pages = await fetch_pages(self._call, request, subscription=subscription)
        reply = pages[0]
        partitions = tuple(
            PartitionDescription(
                row["partition"], row["group"], row["leader"], row["first_offset"],
                row["next_offset"],
                {each: SubscriptionCounts(**counts) for each, counts in row["subscriptions"].items()},
                row.get("released", 0), row.get("not_forwarded", {}),
            )
            for page in pages
            for row in page["partitions"]
        )  # fmt: skip
        found = QueueDescription(
            reply["name"],
            reply["id"],
            reply["config"],
            subscription,
            partitions,
            outlook_of(reply["outlooks"].get(subscription)),
            reply.get("open_partitions", len(partitions)),
        )
        # The default one may have ended: who names none is shown those that there are.
        if subscription not in (DEFAULT_SUBSCRIPTION, *found.subscriptions):
            raise InvalidArgument(
                f"queue {name!r} has no subscription {subscription!r}, only "
                f"{', '.join(sorted(found.subscriptions))}; subscribe or receive to create it"
            )
        return found

    async def why(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> list[Reason]:
        """Explain why messages are not reaching consumers, most important reason first.

        docs/operating/why-is-my-queue-not-moving.md lists the codes. Later versions may add more.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        check_subscription(subscription)
        reply = await self._call({"do": "why", "name": name, "subscription": subscription})
        return [Reason(each["code"], each["text"], each["facts"]) for each in reply["reasons"]]

    async def purge_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard a subscription's ready and delayed messages. Returns how many.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        request = {"do": "purge_queue", "name": name, "subscription": subscription}
        return int((await self._call(request))["purged"])

    async def cancel(self, name: str, receipts: Receipt | Iterable[Receipt | Place]) -> int:
        """Cancel scheduled messages. Returns how many were still waiting.

        Messages that are already ready or delivered are not affected.

        Args:
            name: The name of the queue.
            receipts: Receipts of the sends, or (partition, offset) pairs.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        check_queue_name(name)
        chosen = _pairs([receipts] if isinstance(receipts, Receipt) else receipts)
        cancelled = 0
        for begin in range(0, len(chosen), MAX_ACK_RANGES):
            some = chosen[begin : begin + MAX_ACK_RANGES]
            reply = await self._call({"do": "cancel", "name": name, "offsets": some})
            cancelled += int(reply["cancelled"])
        return cancelled

    async def subscribe(
        self,
        name: str,
        subscription: str,
        *,
        start: Start = "earliest",
        expires_after: Duration | None = None,
    ) -> None:
        """Create a subscription. An existing one is left unchanged.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            start: "earliest", "latest", an offset (int), or a time (an aware `datetime`, or seconds
                since 1970 as a float).
            expires_after: Delete it after this many seconds without a receive. None keeps it.

        Raises:
            InvalidArgument: An argument is invalid.
            QueueNotFound: The queue does not exist.
        """
        check_subscription(subscription)
        begin, now = read_start(start), self._router.outside.clock.wall()
        if isinstance(begin, dict) and begin["time"] > now + SECOND_US:
            raise InvalidArgument(
                "start is in the future; use 'latest' to begin with the next message"
            )
        request = {
            "do": "subscribe",
            "name": name,
            "subscription": subscription,
            "start": begin,
        }
        if expires_after is not None:
            request["expires_after"] = max(duration_us(expires_after, "expires_after"), 1)
        await self._call(request)

    async def unsubscribe(self, name: str, subscription: str) -> None:
        """Delete a subscription with its unsettled messages. Other subscriptions keep theirs.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            InvalidArgument: It is the queue's last subscription.
            QueueNotFound: The queue does not exist.
        """
        check_subscription(subscription)
        await self._call({"do": "unsubscribe", "name": name, "subscription": subscription})

    async def cursors(self, name: str) -> dict[str, dict[int, int]]:
        """Return the committed reader positions as {cursor: {partition: offset}}.

        Args:
            name: The name of the queue.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        found: dict[str, dict[int, int]] = {}
        request = {"do": "cursors", "name": check_queue_name(name)}
        for page in await fetch_pages(self._call, request):
            for cursor, places in page["cursors"].items():
                found.setdefault(cursor, {}).update(places)
        return found

    async def drop_cursor(self, name: str, cursor: str) -> None:
        """Delete a cursor, so that its next reader begins at `start`.

        Args:
            name: The name of the queue.
            cursor: The name of the cursor.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        request = {"do": "drop_cursor", "name": name, "cursor": check_cursor(cursor)}
        await self._call(request)

    async def dead_letters(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        limit: int = 100,
        partition: int | None = None,
        after_offset: int | None = None,
    ) -> list[DeadLetter]:
        """Return dead letters without consuming them, lowest offsets first.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.
            reason: Only those with this `DeadLetter.reason`.
            limit: The most dead letters to return.
            partition: Only this partition.
            after_offset: Only those after this offset of `partition`, for paging.

        Raises:
            InvalidArgument: An argument is invalid.
            QueueNotFound: The queue does not exist.
        """
        if not isinstance(limit, int) or not 1 <= limit <= LETTERS_MAX:
            raise InvalidArgument(f"limit must be 1 to {LETTERS_MAX}, not {limit!r:.100}")
        request = {
            "do": "dead_letters",
            "name": name,
            "subscription": subscription,
            **_given(reason=reason),
        }
        letters: list[DeadLetter] = []
        is_encrypted = (await self._router.queue(name, self._seconds, refresh=True)).is_encrypted
        open_body = await self._router.keyring.opener(name, self._call) if is_encrypted else None
        # What does not fit one answer is asked for in the next.
        places: list[Any] = [(partition, after_offset)]
        while places and len(letters) < limit:
            number, after = places.pop(0)
            place = _given(partition=number, after_offset=after)
            reply = await self._call(request | place | {"limit": limit - len(letters)})
            letters += [letter_of(name, letter, open_body) for letter in reply["letters"]]
            places = reply["more"] + places
        return letters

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
            QueueNotFound: The queue does not exist.
        """
        request: dict[str, Any] = {
            "do": "redrive",
            "name": name,
            "subscription": subscription,
            "dry_run": dry_run,
            **_given(reason=reason, partition=partition),
        }
        if offsets is not None:
            request["offsets"] = chosen = _pairs(offsets)
            if not chosen:
                return Redriven(0, {})  # An empty list on the wire means all.
        reply = await self._call(request)
        return Redriven(reply["redriven"], reply["by_reason"])

    async def purge_dead(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Permanently discard a subscription's dead letters. Returns how many.

        Args:
            name: The name of the queue.
            subscription: The name of the subscription.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        request = {"do": "purge_dead", "name": name, "subscription": subscription}
        return int((await self._call(request))["purged"])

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

        async def attempt(patience: Patience) -> list[int]:
            nonlocal tries
            tries += 1
            connection = await self._router.to_any(patience.attempt())
            request = {"do": "replace_node", "name": name}
            try:
                return list((await connection.control(request, patience.attempt()))["groups"])
            except InvalidArgument:
                if tries == 1 or await self._incarnation(name) == before:
                    raise
                return []  # An attempt before this one, whose answer was lost, has replaced it.

        return await self._router.until_answered(attempt, self._seconds)

    async def _incarnation(self, node: str) -> str | None:
        """Which data directory is the node's."""
        nodes = (await self._call({"do": "metadata"}))["nodes"]
        return next((each["incarnation"] for each in nodes if each["name"] == node), None)

    async def status(self) -> dict[str, Any]:
        """Return the nodes, groups and warnings of the cluster, as the responding node sees them."""
        found = await fetch_status(self._call)
        if not found["cluster"] and await self._router.find_member(self._seconds):
            return await fetch_status(self._call)
        return found

    async def _call(self, request: dict[str, Any]) -> dict[str, Any]:
        return await self._router.call(request, self._seconds)


def _given(**fields: Any) -> dict[str, Any]:
    """Only what was given: a field that is left out means any."""
    return {name: value for name, value in fields.items() if value is not None}


def _pairs(places: Iterable[Receipt | Place]) -> list[list[int]]:
    """Where messages are, as a CONTROL operation takes it: a receipt begins with its place.

    Raises: InvalidArgument.
    """
    try:
        return [[int(partition), int(offset)] for partition, offset, *_ in places]
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            "expected a list of receipts, or of pairs (partition, offset)"
        ) from error
