"""Client: the blocking face of the library, over a private event-loop thread.

Every verb is the asynchronous one, run on that thread. Any thread may use a client; calls of several
threads share batches as concurrent tasks do.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from ssl import SSLContext
from types import TracebackType
from typing import Any, Self, Unpack, cast

from raftq.batch import Headers
from raftq.client.admin import Place
from raftq.client.answers import (
    DEFAULT_SUBSCRIPTION,
    DeadLetter,
    QueueDescription,
    QueueSummary,
    Reason,
    Redriven,
)
from raftq.client.blocking.bridge import Bridge, process_lock
from raftq.client.blocking.consumer import BlockingConsumer
from raftq.client.blocking.docstrings import documented_by
from raftq.client.blocking.message import BlockingMessage, BridgedSettler
from raftq.client.blocking.producer import BlockingProducer
from raftq.client.blocking.reader import BlockingReader
from raftq.client.blocking.scaling import BlockingClusterAdmin
from raftq.client.blocking.transaction import BlockingTransaction
from raftq.client.blocking.users import BlockingUserAdministration
from raftq.client.client import DEFAULT_TIMEOUT, BaseClient
from raftq.client.credentials import Credentials
from raftq.client.encryption import Keys
from raftq.client.leases import Lease, LeaseResult
from raftq.client.message import BaseMessage, Settler
from raftq.client.options import ManyOptions, MessageOptions, QueueOptions, Start
from raftq.client.ports import Outside
from raftq.client.prefetch import DEFAULT_PREFETCH_BYTES
from raftq.client.producer import DEFAULT_WINDOW
from raftq.client.receipts import Receipt, Receipts
from raftq.client.settle import is_failure
from raftq.client.stats import QueueStats
from raftq.client.tls import Trust
from raftq.parsing import Duration, Size


class InnerClient(BaseClient[BlockingMessage]):
    """The asynchronous client on the thread, making messages whose verbs block."""

    def __init__(self, url: str | None, **options: Any) -> None:
        super().__init__(url, BlockingMessage, **options)
        self._start_thread()

    def _start_thread(self) -> None:
        bridge = Bridge()
        bridge.resources = self._resources
        self._bridge = bridge

    def _close_when_dropped(self) -> None:
        """The bridge does, before it stops the loop."""

    def bridge(self) -> Bridge:
        """The thread of this process; a forked child starts its own on first use."""
        if self._bridge.is_inherited:
            with process_lock():
                if self._bridge.is_inherited:
                    self._reset_after_fork()  # Servers that fork in C may skip Python's hooks.
                    self._start_thread()
        return self._bridge

    def _as_settler(self, settler: Settler) -> Settler:
        return cast("Settler", BridgedSettler(self._bridge, settler))


@documented_by(BaseClient)
class Client(BlockingUserAdministration):
    """A blocking client: `with raftq.Client("raftq://host:7400") as client`.

    It has the arguments and methods of `AsyncClient`, without `await`. Threads may share it. In a
    forked child it opens connections of its own.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        timeout: Duration = DEFAULT_TIMEOUT,
        outside: Outside | None = None,
        dead_letter_queue: str | None = None,
        encryption_keys: Keys | None = None,
        tls_ca: Trust | None = None,
        ssl_context: SSLContext | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        credentials: Credentials | None = None,
        token_file: str | Path | None = None,
        act_as: str | None = None,
        ledger: str | Path | None = None,
    ) -> None:
        self.timeout = timeout
        self._client = self._users = InnerClient(
            url,
            timeout=timeout,
            outside=outside,
            dead_letter_queue=dead_letter_queue,
            encryption_keys=encryption_keys,
            tls_ca=tls_ca,
            ssl_context=ssl_context,
            user=user,
            password=password,
            token=token,
            credentials=credentials,
            token_file=token_file,
            act_as=act_as,
            ledger=ledger,
        )

    @property
    def _bridge(self) -> Bridge:
        return self._client.bridge()

    def __enter__(self) -> Self:
        try:
            return self.connect()
        except BaseException:
            self.close(flush=False)  # A dial may have succeeded just after the timeout.
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        flush = error is None or isinstance(error, Exception)
        self.close(flush=flush, goodbye=not is_failure(error))

    def connect(self) -> Self:
        self._bridge.run(self._client.connect())
        return self

    def close(self, *, flush: bool = True, goodbye: bool = True) -> None:
        if self._bridge.is_running:
            try:
                self._bridge.run(self._client.close(flush=flush, goodbye=goodbye))
            finally:
                self._bridge.stop()

    def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> Receipt:
        work = self._client.send(queue, body, key=key, headers=headers, **options)
        return self._bridge.run(work)

    def send_many(
        self,
        queue: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        **options: Unpack[ManyOptions],
    ) -> Receipts:
        work = self._client.send_many(queue, bodies, keys=keys, headers=headers, **options)
        return self._bridge.run(work)

    def producer(
        self,
        queue: str,
        *,
        name: str | None = None,
        linger: Duration | None = None,
        window: int = DEFAULT_WINDOW,
    ) -> BlockingProducer:
        return BlockingProducer(
            self._bridge,
            self._bridge.call(
                lambda: self._client.producer(queue, name=name, linger=linger, window=window)
            ),
        )

    def receive(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
    ) -> list[BlockingMessage]:
        return self._bridge.run(
            self._client.receive(
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
            )
        )

    def consumer(
        self,
        queue: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        prefetch: int | None = None,
        prefetch_bytes: Size = DEFAULT_PREFETCH_BYTES,
        visibility_timeout: Duration | None = None,
        max_handling_time: Duration | None = None,
        auto_ack: bool = False,
        reconnect: bool = False,
    ) -> BlockingConsumer:
        return BlockingConsumer(
            self._bridge,
            self._bridge.call(
                lambda: self._client.consumer(
                    queue,
                    subscription=subscription,
                    prefetch=prefetch,
                    prefetch_bytes=prefetch_bytes,
                    visibility_timeout=visibility_timeout,
                    max_handling_time=max_handling_time,
                    auto_ack=auto_ack,
                    reconnect=reconnect,
                )
            ),
        )

    def reader(
        self,
        queue: str,
        *,
        partition: int = 0,
        start: Start = "earliest",
        cursor: str | None = None,
        follow: bool = True,
    ) -> BlockingReader:
        return BlockingReader(
            self._bridge,
            self._bridge.call(
                lambda: self._client.reader(
                    queue, partition=partition, start=start, cursor=cursor, follow=follow
                )
            ),
        )

    def transaction(self) -> BlockingTransaction:
        return BlockingTransaction(self._bridge, self._bridge.call(self._client.transaction))

    def ack(self, messages: Iterable[BaseMessage] | BaseMessage) -> None:
        self._bridge.run(self._client.ack(messages))

    def nack(
        self,
        messages: Iterable[BaseMessage] | BaseMessage,
        *,
        delay: Duration = 0.0,
        reason: str = "",
        count: bool = True,
        reject: bool = False,
    ) -> None:
        self._bridge.run(
            self._client.nack(messages, delay=delay, reason=reason, count=count, reject=reject)
        )

    def extend(self, messages: Iterable[BaseMessage] | BaseMessage, seconds: Duration) -> None:
        self._bridge.run(self._client.extend(messages, seconds))

    def create_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary:
        return self._bridge.run(self._client.create_queue(name, **options))

    def update_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary:
        return self._bridge.run(self._client.update_queue(name, **options))

    def delete_queue(self, name: str, *, force: bool = False) -> None:
        self._bridge.run(self._client.delete_queue(name, force=force))

    def list_queues(self) -> list[QueueSummary]:
        return self._bridge.run(self._client.list_queues())

    def queue_stats(self, name: str | None = None) -> list[QueueStats]:
        return self._bridge.run(self._client.queue_stats(name))

    def describe_queue(
        self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> QueueDescription:
        return self._bridge.run(self._client.describe_queue(name, subscription=subscription))

    def why(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> list[Reason]:
        return self._bridge.run(self._client.why(name, subscription=subscription))

    def purge_queue(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        return self._bridge.run(self._client.purge_queue(name, subscription=subscription))

    def cancel(self, name: str, receipts: Receipt | Iterable[Receipt | Place]) -> int:
        return self._bridge.run(self._client.cancel(name, receipts))

    def subscribe(
        self,
        name: str,
        subscription: str,
        *,
        start: Start = "earliest",
        expires_after: Duration | None = None,
    ) -> None:
        self._bridge.run(
            self._client.subscribe(name, subscription, start=start, expires_after=expires_after)
        )

    def unsubscribe(self, name: str, subscription: str) -> None:
        self._bridge.run(self._client.unsubscribe(name, subscription))

    def cursors(self, name: str) -> dict[str, dict[int, int]]:
        return self._bridge.run(self._client.cursors(name))

    def drop_cursor(self, name: str, cursor: str) -> None:
        self._bridge.run(self._client.drop_cursor(name, cursor))

    def dead_letters(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        limit: int = 100,
        partition: int | None = None,
        after_offset: int | None = None,
    ) -> list[DeadLetter]:
        return self._bridge.run(
            self._client.dead_letters(
                name,
                subscription=subscription,
                reason=reason,
                limit=limit,
                partition=partition,
                after_offset=after_offset,
            )
        )

    def redrive(
        self,
        name: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        reason: str | None = None,
        partition: int | None = None,
        offsets: Iterable[Receipt | Place] | None = None,
        dry_run: bool = False,
    ) -> Redriven:
        return self._bridge.run(
            self._client.redrive(
                name,
                subscription=subscription,
                reason=reason,
                partition=partition,
                offsets=offsets,
                dry_run=dry_run,
            )
        )

    def get_queue(self, name: str) -> QueueSummary:
        return self._bridge.run(self._client.get_queue(name))

    def update_labels(
        self,
        name: str,
        changes: dict[str, str | None],
        *,
        expected: dict[str, str | None] | None = None,
    ) -> bool:
        return self._bridge.run(self._client.update_labels(name, changes, expected=expected))

    def lease(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
        request_id: str | None = None,
    ) -> list[Lease]:
        return self._bridge.run(
            self._client.lease(
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
                request_id=request_id,
            )
        )

    def ack_leases(
        self, queue: str, handles: Iterable[str], *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> list[LeaseResult]:
        return self._bridge.run(self._client.ack_leases(queue, handles, subscription=subscription))

    def set_lease_timeouts(
        self,
        queue: str,
        timeouts: Iterable[tuple[str, Duration]],
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
    ) -> list[LeaseResult]:
        return self._bridge.run(
            self._client.set_lease_timeouts(queue, timeouts, subscription=subscription)
        )

    def purge_leases(self, queue: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        return self._bridge.run(self._client.purge_leases(queue, subscription=subscription))

    def purge_dead(self, name: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        return self._bridge.run(self._client.purge_dead(name, subscription=subscription))

    @property
    def cluster(self) -> BlockingClusterAdmin:
        """Rebalance the cluster, and drain or remove nodes."""
        return BlockingClusterAdmin(self._bridge, self._client.cluster)

    def replace_node(self, name: str) -> list[int]:
        return self._bridge.run(self._client.replace_node(name))

    def status(self) -> dict[str, Any]:
        return self._bridge.run(self._client.status())
