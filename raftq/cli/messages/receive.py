"""`raftq receive`, which consumes messages, and `raftq tail`, which only reads them.

The reader of a pipe gets the messages one at a time, so that only those that it has taken count as printed. A write
only fills the pipe's buffer, which is discarded when the reader ends.
"""

import asyncio
import errno
import fcntl
import os
import select
import stat
import sys
import termios
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Annotated, Any, Final, Self

import typer

from raftq.base.backoff import Backoff
from raftq.base.filters import Filter
from raftq.base.filters.text import parse_filter_flags
from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import (
    bytes_fields,
    headers_map,
    print_body,
    print_json,
    print_note,
    print_warning,
    printing_client_warnings,
)
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    DURATION,
    FilterOption,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
    read_start,
)
from raftq.client.client import AsyncClient
from raftq.client.message import BaseMessage, Message
from raftq.client.options import Start
from raftq.client.reading.reader import Reader
from raftq.errors import RaftqError
from raftq.worker.new_subscription import describe_new, is_missing

_QUICK_CHECKS: Final = 200
"""A reader that keeps up needs microseconds, and the shortest pause takes a millisecond."""

_PAUSES: Final = Backoff(first=0.001, limit=0.05)

_FIRST_EXTENSION_SECONDS: Final = 0.2
_EXTENSION_SECONDS: Final = 30.0
_LAST_ACK_SECONDS: Final = 1.0
"""How long an interrupted command waits for the cluster."""

COMMIT_MESSAGES = 1_000
"""`tail --cursor` commits its position after this many messages, the most that a crash makes it print again."""

RECEIVE_MESSAGES = 1_000
"""The most messages per request, so that printed messages are acknowledged promptly."""

CursorOption = Annotated[
    str | None, typer.Option(help="Resume from this named cursor. A new cursor begins at --start.", metavar="NAME")
]


class OutputPipe:
    """Standard output, if it is a pipe."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)

    @classmethod
    def find(cls) -> Self | None:
        with suppress(OSError):  # A replaced stream has no descriptor.
            descriptor = sys.stdout.fileno()
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                return cls(descriptor)
        return None

    async def wait_until_empty(self, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        """Wait until the reader has taken all flushed output, and await `meanwhile` before each pause.

        Raises: BrokenPipeError if the reader has ended without it.
        """
        for _ in range(_QUICK_CHECKS):
            if self.is_empty():
                return
            os.sched_yield()
        pauses = 0
        while not self.is_empty():
            # The reader may have taken the rest just before it ended.
            if self._is_broken() and not self.is_empty():
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
            if meanwhile is not None:
                await meanwhile()
            await asyncio.sleep(_PAUSES.pause(pauses))
            pauses += 1

    def is_empty(self) -> bool:
        if sys.platform == "darwin":  # There FIONREAD tells only the reader.
            return not os.fstat(self._descriptor).st_size
        return not any(fcntl.ioctl(self._descriptor, termios.FIONREAD, bytes(4)))

    def _is_broken(self) -> bool:
        return any(events & (select.POLLERR | select.POLLHUP) for _, events in self._poll.poll(0))


class PipedMessages:
    """Received messages on their way through a pipe. They stay in flight however slow its reader is."""

    def __init__(
        self, client: AsyncClient, pipe: OutputPipe, messages: Sequence[Message], visibility_timeout: float | None
    ) -> None:
        self._client = client
        self._pipe = pipe
        self._messages = messages
        self._extension_seconds = visibility_timeout or _EXTENSION_SECONDS
        self._now = asyncio.get_running_loop().time
        self._extend_at = self._now() + min(_FIRST_EXTENSION_SECONDS, self._extension_seconds / 3)
        self._acked = 0
        self._taken = 0

    async def print_all(self, print_one: Callable[[Message], None]) -> None:
        """Acknowledge what the reader takes. If it ends early, requeue the rest without a failure."""
        printed = 0
        try:
            for message in self._messages:
                print_one(message)
                sys.stdout.flush()
                printed += 1
                await self._pipe.wait_until_empty(self._keep_in_flight)
                self._taken = printed
        except BrokenPipeError:
            await self._ack_taken()
            await self._client.nack(self._messages[self._taken :], count=False)
            raise
        except asyncio.CancelledError:
            if self._pipe.is_empty():
                self._taken = printed
            with suppress(RaftqError, TimeoutError):  # They are delivered again.
                async with asyncio.timeout(_LAST_ACK_SECONDS):
                    await self._ack_taken()
            raise
        await self._ack_taken()

    async def _keep_in_flight(self) -> None:
        if self._now() >= self._extend_at:
            self._extend_at = self._now() + self._extension_seconds / 3
            await self._client.extend(self._messages[self._acked :], self._extension_seconds)
            await self._ack_taken()

    async def _ack_taken(self) -> None:
        taken = self._messages[self._acked : self._taken]
        self._acked = self._taken
        await self._client.ack(taken)


def receive(
    queue: QueueArgument,
    max_messages: Annotated[int, typer.Option("--max", "-n", min=1, help="Stop after this many messages.")] = 1,
    wait: Annotated[
        float, typer.Option("--wait", "-w", **DURATION, help="How long to wait when there is no message.")
    ] = 0.0,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    filters: FilterOption = None,
    acknowledge: Annotated[
        bool, typer.Option("--ack/--no-ack", help="Acknowledge printed messages. Otherwise they are requeued at once.")
    ] = True,
    visibility_timeout: Annotated[
        float | None, typer.Option(**DURATION, help="Time until an unacknowledged message is redelivered.")
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Receive messages, print them, and then acknowledge them.

    Stops when no message is ready, or after --max. Bodies are printed one per line, unchanged in a
    pipe and with control codes escaped on a terminal.
    With --json, each line is an object, where a binary body is in base64 under body_base64, and
    a header of bytes is an object: {"base64": "/w=="}.

    In a pipe, each message is printed when the reader has taken the one before, and only those that
    it takes are acknowledged. So `raftq receive orders -n 2000 | head -2` consumes two.

    ```
    raftq receive orders
    raftq receive orders --max 100 --wait 5 --json
    raftq receive orders --no-ack
    ```
    """
    if wait < 0:
        raise typer.BadParameter("--wait cannot be negative")
    _require_output()
    wanted = parse_filter_flags(filters)
    pipe = OutputPipe.find() if acknowledge else None

    async def work(client: AsyncClient) -> int:
        if wanted is not None:
            await _subscribe(client, queue, subscription, wanted, as_json=as_json)
        received = 0
        while received < max_messages:
            messages = await client.receive(
                queue,
                max_messages=min(max_messages - received, RECEIVE_MESSAGES),
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
            )
            if not messages:
                break
            received += len(messages)
            if pipe is not None:
                piped = PipedMessages(client, pipe, messages, visibility_timeout)
                await piped.print_all(partial(_print_message, as_json=as_json))
                continue
            _print_received(messages, as_json=as_json)
            if acknowledge:
                await client.ack(messages)
        return received

    received = with_client(servers, work)
    if not received and not as_json:
        print_note(f"nothing is ready in {queue}")


def _print_received(messages: list[Message], *, as_json: bool) -> None:
    try:
        for message in messages:
            _print_message(message, as_json=as_json)
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        raise OSError(
            f"cannot print ({error.strerror}); the last "
            f"{counted(len(messages), 'message was', 'messages were')} "
            "not acknowledged and will be redelivered: free some space, or redirect the output"
        ) from error


def _require_output() -> None:
    if sys.__stdout__ is None:
        raise typer.BadParameter("standard output is closed, so the messages would be lost")


async def _subscribe(client: AsyncClient, queue: str, subscription: str, wanted: Filter, *, as_json: bool) -> None:
    """Create the subscription with its filter, or check its existing one. Tell the user if it is new."""
    is_new = await is_missing(client.describe_queue(queue), subscription)
    with printing_client_warnings(as_json=as_json):
        await client.subscribe(queue, subscription, filter=wanted)
    if is_new:
        print_note(describe_new(queue, subscription))


def tail(
    queue: QueueArgument,
    partition: Annotated[
        int | None, typer.Option("--partition", "-p", min=0, help="Only this partition.  [default: all]")
    ] = None,
    start: Annotated[
        str | None,
        typer.Option(
            "--start",
            help="earliest, latest, a time, or an offset (of one --partition or --key).  "
            "[default: latest; with --key or --no-follow, earliest]",
        ),
    ] = None,
    key: Annotated[str | None, typer.Option("--key", "-k", help="Only this key, in a queue with --index-keys.")] = None,
    cursor: CursorOption = None,
    follow: Annotated[bool, typer.Option("--follow/--no-follow", help="Wait for new messages.")] = True,
    skip_duplicates: Annotated[
        bool, typer.Option("--skip-duplicates/--no-skip-duplicates", help="Leave out what deduplication dropped.")
    ] = True,
    reconnect: Annotated[bool, typer.Option("--reconnect", help="Wait through an outage instead of failing.")] = False,
    max_messages: Annotated[int, typer.Option("--max", "-n", min=0, help="Stop after this many; 0: no limit.")] = 0,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Print messages as they arrive, without consuming them. Ctrl-C stops it.

    Messages are in order within a partition; there is no order between partitions.

    ```
    raftq tail orders
    raftq tail orders --start earliest --no-follow
    raftq tail orders --key customer-7 --no-follow
    raftq tail orders --partition 2 --start 1000 --json
    raftq tail orders --start 2025-12-01T08:00Z --no-follow
    raftq tail orders --start earliest --cursor audit --no-follow
    ```
    """
    default_start = "latest" if follow and key is None else "earliest"
    first = read_start(default_start if start is None else start)
    if key is not None and (partition is not None or cursor is not None or not skip_duplicates):
        raise typer.BadParameter("--key cannot be combined with --partition, --cursor or --no-skip-duplicates")
    if cursor is not None:
        _require_output()

    async def work(client: AsyncClient) -> None:
        if key is not None:
            wanted = key.encode("utf-8", "surrogateescape")
            messages = _of_key(client, queue, wanted, first, follow=follow, reconnect=reconnect)
            await _print_some(messages, max_messages, as_json=as_json)
            return
        if cursor is not None and start is not None and first != "latest":
            await _warn_if_started(client, queue, cursor, as_json=as_json)
        reader = client.reader(
            queue,
            partition=partition,
            start=first,
            cursor=cursor,
            follow=follow,
            skip_duplicates=skip_duplicates,
            reconnect=reconnect,
        )
        await _print_all(await reader.open(), max_messages, commits=cursor is not None, as_json=as_json)

    with_client(servers, work)


async def _warn_if_started(client: AsyncClient, queue: str, cursor: str, *, as_json: bool) -> None:
    if cursor in await client.cursors(queue):
        text = f"--start is ignored in partitions where the cursor {cursor} has a position"
        print_warning(text, as_json=as_json)


async def _print_all(reader: Reader[Message], most: int, *, commits: bool, as_json: bool) -> None:
    count, is_printed = 0, True
    pipe = OutputPipe.find() if commits else None
    try:
        async for message in reader:
            is_printed = False
            _print_read(message, as_json=as_json)
            count, is_printed = count + 1, True
            if pipe is not None:
                await pipe.wait_until_empty()
            if count == most:
                break
            if commits and not count % COMMIT_MESSAGES:
                await reader.commit()
    finally:
        await reader.close()  # The last commit must not wait through an outage.
        if commits and is_printed and (pipe is None or pipe.is_empty()):
            await reader.commit()


async def _of_key(
    client: AsyncClient, queue: str, key: bytes, start: Start, *, follow: bool, reconnect: bool
) -> AsyncGenerator[Message]:
    """Yield one key's messages: its history from the key index, and then new ones from a reader of its
    partition.

    If `start` is a time or "latest", only the reader is used.
    """
    await client.read_key(queue, key, limit=0)  # Refuses a queue without an index.
    after = start - 1 if isinstance(start, int) else -1
    uses_index = isinstance(start, int) or start == "earliest"
    async with client.reader(
        queue,
        partition=await client.partition_of(queue, key),
        start="latest" if uses_index else start,
        follow=follow,
        reconnect=reconnect,
    ) as reader:
        first_version = None
        while uses_index:
            page = await client.read_key(queue, key, after, RECEIVE_MESSAGES)
            if first_version is None:
                first_version = page.version or 0  # The offset of the key's newest message.
            for message in page.messages:
                yield message
                after = message.offset
            # The reader has the later messages. Pages would never end if the writers are faster.
            uses_index = len(page.messages) == RECEIVE_MESSAGES and after < first_version
        async for message in reader:
            if message.key == key and message.offset > after:
                yield message


async def _print_some(messages: AsyncGenerator[Message], most: int, *, as_json: bool) -> None:
    count = 0
    async with aclosing(messages):
        async for message in messages:
            _print_read(message, as_json=as_json)
            if (count := count + 1) == most:
                break


def _print_read(message: BaseMessage, *, as_json: bool) -> None:
    if as_json:
        print_json(message_map(message) | {"duplicate": message.duplicate})
    else:
        print_body(message.body)
    sys.stdout.flush()


def _print_message(message: BaseMessage, *, as_json: bool) -> None:
    if as_json:
        print_json(message_map(message))
    else:
        print_body(message.body)


def message_map(message: BaseMessage) -> dict[str, Any]:
    """A message's JSON fields."""
    return {
        "queue": message.queue,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": message.timestamp,
        "delivery_count": message.delivery_count,
        **bytes_fields("key", message.key),
        "headers": headers_map(message.headers),
        **bytes_fields("body", message.body),
    }
