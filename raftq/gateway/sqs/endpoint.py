"""The HTTP handler of the gateway's SQS API: it authenticates a request, decodes it, runs it, and responds."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from raftq.base.env.entropy import RealEntropy
from raftq.base.observability.logs import logger
from raftq.base.task_groups import cancel_all, race
from raftq.client.internal.settings import Keyring
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
from raftq.gateway.memory import GatewayMemory, MemoryClaim, MemoryOwner, counted, overloaded
from raftq.gateway.metrics import GatewayMetrics
from raftq.gateway.settings import Settings
from raftq.gateway.sqs import replies, requests
from raftq.gateway.sqs.authentication import RECHECK_SECONDS, Authenticator
from raftq.gateway.sqs.call import Json, QueueCache, SqsCall
from raftq.gateway.sqs.errors import SqsError, translate
from raftq.gateway.sqs.lease_changes import LeaseChanger
from raftq.gateway.sqs.polling import Pollers
from raftq.gateway.sqs.publishing import SqsPublisher
from raftq.gateway.sqs.requests import OPERATIONS
from raftq.gateway.sqs.signature import Signature
from raftq.gateway.usage import UsageLog

_NOBODY: Final = MemoryOwner(None)
_READ_ONLY: Final = ("Get", "List")
"""Operations with these prefixes change nothing, so they can still be refused when they are done."""

_log = logger("raftq.gateway")


@dataclass(slots=True)
class _RequestProgress:
    """How far a request got, for metrics and usage records, and the memory that it holds."""

    body_claim: MemoryClaim  # A reservation in the gateway's memory budget.
    response_claim: MemoryClaim
    operation: str = "Unknown"
    received: int = 0
    call: SqsCall | None = None


class SqsEndpoint:
    """The handler of SQS requests, at `/` and at queue URLs."""

    def __init__(
        self,
        settings: Settings,
        clients: GatewayClients,
        metrics: GatewayMetrics,
        usage: UsageLog,
        stopping: asyncio.Event,
        memory: GatewayMemory,
    ) -> None:
        self._settings = settings
        self._clients = clients
        self._metrics = metrics
        self._usage = usage
        self._stopping = stopping
        self._authenticator = Authenticator(clients, settings.region, settings.public_url)
        self._cache = QueueCache()
        self._publisher = SqsPublisher()
        self._pollers = Pollers()
        self._lease_changer = LeaseChanger()
        self._keyring = Keyring(settings.encryption_keys, RealEntropy())
        self._tasks: set[asyncio.Task[None]] = set()
        self._memory = memory

    async def handle(self, request: Request) -> Response:
        started = time.monotonic()
        progress = _RequestProgress(
            body_claim=MemoryClaim(self._memory.requests, _NOBODY),
            response_claim=MemoryClaim(self._memory.responses, _NOBODY),
        )
        reply = requests.format_of(request)
        request_id = _new_request_id()
        headers = {"x-amzn-RequestId": request_id, "cache-control": "no-store"}
        status, code = 200, "OK"
        self._metrics.in_progress.inc()
        try:
            result = await self._serve(request, progress, is_json=reply is replies.JSON)
            body = reply.result(progress.operation, result, request_id)
            if progress.operation.startswith(_READ_ONLY):
                _require_memory(progress.response_claim, len(body))
        except Exception as raised:
            error = _as_sqs_error(raised, request_id)
            status, code = error.status, error.name
            body = reply.error(error, request_id)
            headers["x-amzn-query-error"] = f"{error.code};{error.fault}"
            # Its frames hold the request's body, and may be part of a reference cycle.
            raised.__traceback__ = None
        finally:
            progress.body_claim.release()
            progress.response_claim.release()
            self._metrics.in_progress.dec()
        call = progress.call
        count = call.messages if call else 0
        self._metrics.record(progress.operation, code, count, time.monotonic() - started)
        if call:
            subject = (call.user, call.queue_name, progress.operation, code)
            self._usage.record(subject, count, progress.received, len(body))
            if call.warning:
                headers["x-raftq-warning"] = call.warning
        # `counted` keeps the memory reserved until the client has read the response.
        return counted(Response(body, status, headers, reply.media_type), progress.response_claim)

    async def _serve(self, request: Request, progress: _RequestProgress, *, is_json: bool) -> Json:
        headers, scope = request.headers, request.scope
        if is_json:
            progress.operation = requests.json_operation(request)
        user = signature = None
        if await self._clients.is_open():  # The cluster has no users.
            if not is_json:
                _refuse_other_sites(request)
            body = await self._read(request, progress, None)
        else:
            signature = Signature.parse(request, time.time(), is_json=is_json)
            read = partial(self._read, request, progress)
            user, body = await self._authenticator.verify(request, signature, read)
        base_url = self._settings.public_url or f"{scope['scheme']}://{headers['host']}"
        with self._clients.for_user(user) as client:
            call = progress.call = SqsCall(
                self._settings,
                self._cache,
                self._keyring,
                client,
                user,
                base_url.rstrip("/"),
                headers.get("amz-sdk-invocation-id", ""),
                partial(self._spawn, user),
                partial(self._abandoned, request, signature),
                partial(self._authenticator.is_valid, signature),
                partial(self._clients.for_task, user),
                headers.get("x-amzn-trace-id", ""),
                self._publisher,
                self._pollers,
                self._lease_changer,
                progress.response_claim,
                own_client=self._clients.for_gateway,
            )
            if is_json:
                fields = requests.decode_json(progress.operation, body or b"{}")
            else:
                progress.operation, form = requests.read_form(request, body)
                fields = requests.decode_form(progress.operation, form)
                del form
            del body  # The operation may wait for long, and `fields` has a copy.
            return await OPERATIONS[progress.operation](call, fields) or {}

    async def _read(self, request: Request, progress: _RequestProgress, user: str | None) -> bytes:
        progress.body_claim.owner = progress.response_claim.owner = MemoryOwner(user)
        body = bytearray()
        async for chunk in request.stream():
            progress.received += len(chunk)
            _require_memory(progress.body_claim, progress.received)
            body += chunk
        return bytes(body)

    async def _abandoned(self, request: Request, signature: Signature | None) -> None:
        # After the body, the only ASGI event left is the disconnect.
        if signature is None:
            await request.receive()
            return
        # A poll of a busy queue ends before its key needs a check, and is spared the tasks of a race.
        with suppress(TimeoutError):
            async with asyncio.timeout(RECHECK_SECONDS):
                await request.receive()
                return
        await race([lambda: self._abandoned(request, None), lambda: self._authenticator.revoked(signature)])

    def _spawn(self, user: str | None, work: Coroutine[Any, Any, None]) -> None:
        """Start background work for a request, and keep the user's client open until the work ends."""
        task, holding = asyncio.create_task(work), ExitStack()
        holding.enter_context(self._clients.for_user(user))
        task.add_done_callback(lambda _: holding.close())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Allow requests during the block, and afterwards cancel their background work."""
        ending = asyncio.create_task(self._end_long_polls_when_stopping())
        try:
            yield
        finally:
            await cancel_all([ending, *self._tasks])
            await self._pollers.close()

    async def _end_long_polls_when_stopping(self) -> None:
        await self._stopping.wait()
        self._pollers.end_long_polls()


def _require_memory(claim: MemoryClaim, size: int) -> None:
    if not claim.try_resize(size):
        raise SqsError("ServiceUnavailable", str(overloaded()))


def _new_request_id() -> str:
    """Random, in the form of a UUID. The module `uuid` takes several times as long."""
    digits = os.urandom(16).hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _refuse_other_sites(request: Request) -> None:
    """Refuse a cross-site request: any web page could send a form or a GET to a cluster without users.

    Browsers send `Sec-Fetch-Site` only to HTTPS and loopback addresses. Elsewhere a page that hides
    its address is recognized by the browser's name. SDKs prove with a header that they are no page:
    a browser adds one only after a preflight request, which the gateway refuses.
    """
    headers = request.headers
    if "authorization" in headers and headers["authorization"].startswith("AWS"):
        return
    site = headers.get("sec-fetch-site")
    is_browser = headers.get("user-agent", "").startswith("Mozilla/") and "accept-language" in headers
    if site != "none" and (site or is_browser or "origin" in headers):
        raise SqsError("AccessDenied", "Web pages cannot use an open cluster; use an SQS client.")


def _as_sqs_error(raised: Exception, request_id: str) -> SqsError:
    if isinstance(raised, ClientDisconnect):
        return SqsError("RequestAborted", "The request ended early.")
    if not isinstance(raised, (RaftqError, SqsError)):
        _log.error("request failed", request_id=request_id, exc_info=raised)
        return SqsError("InternalFailure", "See the gateway's log for this request id.")
    error = translate(raised)
    if not error.is_sender_fault:
        _log.warning("request failed", request_id=request_id, error=str(raised))
    return error
