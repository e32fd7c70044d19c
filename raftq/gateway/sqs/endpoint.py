"""Serves one SQS request: authenticate, decode, dispatch, respond."""

import asyncio
import json
import re
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, get_type_hints
from uuid import uuid4

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from raftq.errors import RaftqError
from raftq.gateway.clients import Clients
from raftq.gateway.metrics import Metrics
from raftq.gateway.settings import Settings
from raftq.gateway.sqs import messages, moves, permissions, queues
from raftq.gateway.sqs.authentication import Authenticator
from raftq.gateway.sqs.call import Call, Json, QueueCache
from raftq.gateway.sqs.errors import SqsError, invalid, missing, translate
from raftq.gateway.sqs.signature import Signature
from raftq.gateway.usage import UsageLog
from raftq.limits import KIB, MIB
from raftq.observability.logs import logger

CONTENT_TYPE: Final = "application/x-amz-json-1.0"
MAX_BUFFERED_BYTES: Final = 64 * MIB
"""Request bodies in one worker. Small requests are always admitted, so consumers keep working."""
_SMALL_BYTES: Final = 8 * KIB
_PATH: Final = re.compile(rb"/([0-9]{12}/[\w-][\w.-]*/?)?")
_QUERY_ERROR: Final = (
    "<ErrorResponse><Error><Type>Sender</Type><Code>UnsupportedOperation</Code><Message>"
    "This gateway speaks only the SQS JSON protocol; upgrade the SDK.</Message></Error></ErrorResponse>"
)

OPERATIONS: Final[dict[str, Any]] = {
    handler.__name__.title().replace("_", ""): handler
    for module in (messages, moves, permissions, queues)
    for handler in module.OPERATIONS
}
_DECODERS: Final = {
    name: msgspec.json.Decoder(get_type_hints(handler)["request"])
    for name, handler in OPERATIONS.items()
}

_log = logger("raftq.gateway")


@dataclass(slots=True)
class _Progress:
    """How far a request got, for metrics and usage records."""

    operation: str = "Unknown"
    received: int = 0
    call: Call | None = None


class SqsEndpoint:
    """The handler of `POST /`."""

    def __init__(
        self,
        settings: Settings,
        clients: Clients,
        metrics: Metrics,
        usage: UsageLog,
        stopping: asyncio.Event,
    ) -> None:
        self._settings = settings
        self._clients = clients
        self._metrics = metrics
        self._usage = usage
        self._stopping = stopping
        self._authenticator = Authenticator(clients, settings.region)
        self._cache = QueueCache()
        self._tasks: set[asyncio.Task[None]] = set()
        self._buffered = 0

    async def handle(self, request: Request) -> Response:
        if request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
            return Response(_QUERY_ERROR, 400, media_type="text/xml")
        started, progress = time.monotonic(), _Progress()
        request_id = str(uuid4())
        headers = {"x-amzn-RequestId": request_id, "cache-control": "no-store"}
        status, code = 200, "OK"
        self._metrics.in_progress.inc()
        try:
            result = await self._serve(request, progress)
        except Exception as raised:
            error = _as_sqs_error(raised, request_id)
            status, code = error.status, error.name
            result = {"__type": f"com.amazonaws.sqs#{code}", "message": str(error)}
            fault = "Sender" if error.is_sender_fault else "Receiver"
            headers["x-amzn-query-error"] = f"{error.code};{fault}"
        finally:
            self._buffered -= progress.received
            self._metrics.in_progress.dec()
        body, call = msgspec.json.encode(result), progress.call
        count = call.messages if call else 0
        self._metrics.record(progress.operation, code, count, time.monotonic() - started)
        if call:
            subject = (call.user, call.queue_name, progress.operation, code)
            self._usage.record(subject, count, progress.received, len(body))
        return Response(body, status, headers, CONTENT_TYPE)

    async def _serve(self, request: Request, progress: _Progress) -> Json:
        headers, scope = request.headers, request.scope
        progress.operation = operation = _operation(request)
        user = signature = None
        if await self._clients.is_open():
            body = await self._read(request, progress)
        else:
            signature = Signature.parse(headers, time.time())
            read = partial(self._read, request, progress)
            user, body = await self._authenticator.verify(request, signature, read)
        base_url = self._settings.public_url or f"{scope['scheme']}://{headers['host']}"
        call = progress.call = Call(
            self._settings,
            self._cache,
            self._clients.for_user(user),
            user,
            base_url.rstrip("/"),
            headers.get("amz-sdk-invocation-id", ""),
            self._spawn,
            partial(self._abandoned, request, signature),
            partial(self._authenticator.is_valid, signature),
        )
        return await OPERATIONS[operation](call, _decode(operation, body or b"{}")) or {}

    async def _read(self, request: Request, progress: _Progress) -> bytes:
        body = bytearray()
        async for chunk in request.stream():
            progress.received += len(chunk)
            self._buffered += len(chunk)
            if self._buffered > MAX_BUFFERED_BYTES and progress.received > _SMALL_BYTES:
                raise SqsError("ServiceUnavailable", "The gateway is overloaded; retry later.")
            body += chunk
        return bytes(body)

    async def _abandoned(self, request: Request, signature: Signature | None) -> None:
        # After the body, the only ASGI event left is the disconnect.
        events: list[asyncio.Future[Any]] = [
            asyncio.ensure_future(request.receive()),
            asyncio.create_task(self._stopping.wait()),
        ]
        if signature is not None:
            events.append(asyncio.create_task(self._authenticator.revoked(signature)))
        try:
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for event in events:
                event.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _operation(request: Request) -> str:
    headers = request.headers
    if request.scope["query_string"] or not _PATH.fullmatch(request.scope["raw_path"]):
        raise SqsError("InvalidAddress", "Send requests to /, without a query string.")
    media_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type != CONTENT_TYPE or headers.get("content-encoding", "identity") != "identity":
        raise SqsError("UnsupportedMediaType", f"The body must be uncompressed {CONTENT_TYPE}.")
    service, _, name = headers.get("x-amz-target", "").partition(".")
    if service != "AmazonSQS" or name not in OPERATIONS:
        raise SqsError("InvalidAction", "X-Amz-Target must name an operation of AmazonSQS.")
    return name


def _decode(operation: str, body: bytes) -> object:
    try:
        request = _DECODERS[operation].decode(body)
        json.loads(body, object_pairs_hook=_refuse_duplicates)
    except msgspec.ValidationError as error:
        field = re.match(r"Object missing required field `(\w+)`", str(error))
        raise missing(field[1]) if field else invalid(str(error)) from None
    except (msgspec.DecodeError, ValueError) as error:
        raise SqsError("SerializationException", f"The body is not valid JSON: {error}") from None
    return request


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("an object has a duplicate key")


def _as_sqs_error(raised: Exception, request_id: str) -> SqsError:
    if isinstance(raised, ClientDisconnect):
        return SqsError("RequestAborted", "The request ended early.")
    if not isinstance(raised, RaftqError | SqsError):
        _log.error("request failed", request_id=request_id, exc_info=raised)
        return SqsError("InternalFailure", "See the gateway's log for this request id.")
    error = translate(raised)
    if not error.is_sender_fault:
        _log.warning("request failed", request_id=request_id, error=str(raised))
    return error
