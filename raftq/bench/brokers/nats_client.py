"""Publishes to and consumes from JetStream with nats-py, for the benchmark driver in `nats.py`.

The client's core API is used directly: its JetStream layer creates a future per message and has no
batch publishing.
"""

import asyncio
import itertools
import json
from collections import deque
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.bench.brokers.links import HOST, TIMEOUT_SECONDS, NodeLink
from raftq.bench.extra import library
from raftq.errors import ConnectionFailed

CONSUMER: Final = "drain"
_PULL_MESSAGES: Final = 1_000
_PULLS: Final = 4
_FLOW_MAX: Final = 500
"""The most messages that the server covers with one acknowledgement."""
_START, _APPEND, _END = 0, 1, 3
"""Operations of a batch, as written in its reply subjects."""


async def _checked(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except library("nats.errors").Error as error:
        raise ConnectionFailed(str(error)) from error


class NatsLink(NodeLink):
    """One connection. Messages in `_outgoing` are published in order by a task."""

    def __init__(self) -> None:
        super().__init__()
        self._client = library("nats.aio.client").Client()
        self._outgoing: deque[tuple[Any, ...]] = deque()
        """Subject, body, reply subject, and optionally headers."""
        self._has_output = asyncio.Event()
        self._inbox: str = self._client.new_inbox()

    async def _open(self, port: int) -> None:
        async def failed(error: object = "NATS closed the connection") -> None:
            self.fail(error)

        options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        url = f"nats://{HOST}:{port}"
        await _checked(self._client.connect(url, error_cb=failed, closed_cb=failed, **options))
        await _checked(self._client.subscribe(f"{self._inbox}.>", cb=self._on_message))
        self._spawn(self._write())

    @property
    def version(self) -> tuple[int, int, int]:
        version = self._client.connected_server_version
        return version.major, version.minor, version.patch

    async def request(self, subject: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Call JetStream's API. Errors that it reports are part of the result."""
        body = json.dumps(fields).encode()
        reply = await _checked(self._client.request(f"$JS.API.{subject}", body, TIMEOUT_SECONDS))
        return dict(json.loads(reply.data))

    async def _on_message(self, message: Any) -> None:
        """Handle a message to the inbox."""

    async def _write(self) -> None:
        outgoing, publish = self._outgoing, self._client.publish
        while await self._has_output.wait():
            self._has_output.clear()
            while outgoing:
                await publish(*outgoing.popleft())

    async def close(self) -> None:
        await super().close()
        if self._client.is_connected:
            with suppress(OSError):
                await self._client.close()


class NatsPublisher(NatsLink):
    """Publishes to one stream. With `batched`, bulk messages form one long fast-ingest batch."""

    def __init__(self, stream: str, message_bytes: int, *, batched: bool) -> None:
        super().__init__()
        self._stream = stream
        self._body = b"x" * message_bytes
        self._is_batched = batched
        self._batch = ""
        """The start of the batch's reply subjects, once it has begun."""
        self._sent = self._stored = 0
        self._is_ended = False

    def send(self, bodies: Sequence[bytes]) -> None:
        reply = f"{self._inbox}.ack"
        self._outgoing += [(self._stream, body, reply) for body in bodies]
        self._has_output.set()

    def publish(self, count: int) -> None:
        if self._is_batched and count > 1 and not self._batch:
            # The first call fills the window; ask for at least two acknowledgements within it.
            self._batch = f"{self._inbox}.{min(count // 2, _FLOW_MAX)}.fail"
            self._add(1, self._body, _START)
            count -= 1
        if self._batch:
            self._add(count, self._body, _APPEND)
        else:
            self.send([self._body] * count)

    def _add(self, count: int, body: bytes, operation: int) -> None:
        stream, batch, first = self._stream, self._batch, self._sent + 1
        self._sent += count
        self._outgoing += [(stream, body, f"{batch}.{n}.{operation}.$FI") for n in range(first, first + count)]
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        data = message.data
        if not data.startswith((b'{"stream"', b'{"type":"ack"')):
            self.fail(f"JetStream refused: {data.decode(errors='replace') or message.headers}")
        elif not self._batch:
            self.acknowledged(1)
        else:
            reply = json.loads(data)
            self._batch_stored(reply["seq" if "type" in reply else "count"])

    def _batch_stored(self, total: int) -> None:
        count, self._stored, sent = total - self._stored, total, self._sent
        if count:
            self.acknowledged(count)
            if self._sent == sent and not self._is_ended:
                # The load has stopped. Only the end of the batch acknowledges its last messages.
                self._is_ended = True
                self._add(1, b"", _END)


class NatsAppender(NatsPublisher):
    """Appends conditionally. Each message in flight has its own subject, and expects its last sequence."""

    def __init__(self, prefix: str, message_bytes: int) -> None:
        super().__init__(prefix, message_bytes, batched=False)
        self._new_subjects = (f"{prefix}-{number}" for number in itertools.count())
        self._idle: dict[str, int] = {}

    def send(self, bodies: Sequence[bytes]) -> None:
        for body in bodies:
            subject, last = self._idle.popitem() if self._idle else (next(self._new_subjects), 0)
            headers = {"Nats-Expected-Last-Subject-Sequence": str(last)}
            self._outgoing.append((subject, body, f"{self._inbox}.{subject}", headers))
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        subject = message.subject.removeprefix(f"{self._inbox}.")
        self._idle[subject] = json.loads(message.data or b"{}").get("seq", 0)
        await super()._on_message(message)


class NatsConsumer(NatsLink):
    """Pulls from the stream's durable consumer. With `cumulative`, an ack covers all before it."""

    def __init__(self, stream: str, *, cumulative: bool) -> None:
        super().__init__()
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{CONSUMER}"
        self._pull = (subject, b"%d" % _PULL_MESSAGES, f"{self._inbox}.messages")
        self._is_cumulative = cumulative
        self._unsettled: list[str] = []
        self._last = ""
        self._settled = 0

    async def start(self) -> None:
        self._outgoing += [self._pull] * _PULLS
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        if not message.reply:
            self.fail(f"JetStream ended a pull: {message.headers}")
            return
        if not self._arrived:
            self._loop.call_soon(self._pass_arrived)
        self._arrived.append(message.data)
        self._unsettled.append(message.reply)

    def settle(self, count: int) -> None:
        subjects = self._unsettled[count - 1 if self._is_cumulative else 0 : count]
        del self._unsettled[:count]
        self._last = subjects[-1]
        self._outgoing += [(subject, b"", "") for subject in subjects]
        self._pull_more(count)

    def _pull_more(self, count: int) -> None:
        before, self._settled = self._settled, self._settled + count
        self._outgoing += [self._pull] * (self._settled // _PULL_MESSAGES - before // _PULL_MESSAGES)
        self._has_output.set()

    async def settled(self) -> None:
        """Repeat the last ack and ask for a confirmation, which then covers the earlier ones."""
        if self._last:
            await _checked(self._client.request(self._last, b"", TIMEOUT_SECONDS))


class NatsReader(NatsConsumer):
    """Pulls from a consumer that takes no acks."""

    def settle(self, count: int) -> None:
        del self._unsettled[:count]
        self._pull_more(count)
