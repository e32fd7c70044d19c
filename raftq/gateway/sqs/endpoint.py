"""The HTTP handler of the gateway's SQS API: it authenticates a request, decodes it, runs it, and responds.

A request names its operation in the JSON protocol, or in the older query protocol, whose form parameters are decoded
into the same request shapes.
`Attribute.1.Name=DelaySeconds&Attribute.1.Value=5` means `{"Attributes": {"DelaySeconds": "5"}}`.
Indexes only order the items, and the shape guides the descent, so the work is linear in the input.
"""

import asyncio
import json
import os
import re
import time
from binascii import a2b_qp
from collections.abc import AsyncIterator, Coroutine
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final, get_type_hints

import msgspec
from msgspec import inspect
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from raftq.base.env.entropy import RealEntropy
from raftq.base.observability.logs import logger
from raftq.base.task_groups import cancel_all, race
from raftq.client.internal.setting_checks import Keyring
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
from raftq.gateway.memory import GatewayMemory, MemoryClaim, MemoryOwner, counted, overloaded
from raftq.gateway.metrics import GatewayMetrics
from raftq.gateway.settings import Settings
from raftq.gateway.sqs import (
    move_tasks,
    permissions,
    queue_operations,
    receive_operation,
    replies,
    send_operations,
    settle_operations,
)
from raftq.gateway.sqs.authentication import RECHECK_SECONDS, Authenticator, Signature
from raftq.gateway.sqs.call import Json, QueueCache, SqsCall
from raftq.gateway.sqs.errors import SqsError, invalid, invalid_value, missing, translate
from raftq.gateway.sqs.handle_changes import LeaseChanger
from raftq.gateway.sqs.polling import Pollers
from raftq.gateway.sqs.publishing import SqsPublisher
from raftq.gateway.sqs.sqs_message import mark_surrogates
from raftq.gateway.usage_log import UsageLog

Form = dict[str, str]

MAX_PARAMETERS: Final = 2000
"""A full batch with all message attributes has about 400."""
MAX_INDEX: Final = 1000

_NAME: Final = re.compile(r"[\w-]{1,64}(\.[\w-]{1,64}){0,9}", re.ASCII)
_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,10}")
_ITEM_NAMES: Final = {"Actions": "ActionName", "tags": "Tag"}
"""Other lists and maps are spelled in the singular."""

_Node = dict[str, Any]
"""Children by name. The value of the parameter that ends here has the name ""."""

OPERATIONS: Final[dict[str, Any]] = {
    handler.__name__.title().replace("_", ""): handler
    for module in (send_operations, receive_operation, settle_operations, move_tasks, permissions, queue_operations)
    for handler in module.OPERATIONS
}
_SHAPES: Final = {name: get_type_hints(handler)["request"] for name, handler in OPERATIONS.items()}
_DECODERS: Final = {name: msgspec.json.Decoder(shape) for name, shape in _SHAPES.items()}
_QUERY_NAME: Final = re.compile(r"Action$|Version$|\w+\.")
_NOT_AT_A_QUEUE: Final = ("CreateQueue", "ListQueues")

_NOBODY: Final = MemoryOwner(None)
_READ_ONLY: Final = ("Get", "List")
"""Operations with these prefixes change nothing, so they can still be refused when they are done."""

_log = logger("raftq.gateway")


def _malformed(reason: str) -> SqsError:
    return SqsError("MalformedQueryString", f"The request's parameters are malformed: {reason}.")


def _unquote(data: bytes) -> str:
    if b"%" in data:
        # Quoted-printable has the same escapes, and its decoder, unlike urllib's, is in C.
        data = a2b_qp(data.replace(b"=", b"=3D").replace(b"%", b"="))
    try:
        return data.decode()
    except UnicodeDecodeError:
        try:
            return mark_surrogates(data.decode(errors="surrogatepass"))
        except UnicodeDecodeError:
            raise _malformed("they must be encoded as UTF-8") from None


def parse_form(*sources: bytes) -> Form:
    """The parameters of a query string and a body. Raises: SqsError."""
    data = b"&".join(sources)
    if data.count(b"&") > MAX_PARAMETERS:
        raise _malformed(f"there are more than {MAX_PARAMETERS}")
    if _BAD_ESCAPE.search(data):
        raise _malformed("a percent sign is not followed by two hexadecimal digits")
    form: Form = {}
    for pair in filter(None, data.replace(b"+", b" ").split(b"&")):
        name, _, value = map(_unquote, pair.partition(b"="))
        if not _NAME.fullmatch(name):
            raise _malformed(f"{name[:100]!r} is not a parameter name")
        if form.setdefault(name, value) != value:
            raise _malformed(f"{name} has two values")
    return form


def form_to_fields(form: Form, operation: str, shape: type) -> dict[str, Any]:
    """The JSON object that means the same as `form`. Unknown parameters are ignored, as at AWS.

    Raises: SqsError.
    """
    root: _Node = {}
    for name, value in form.items():
        node = root
        for part in name.split("."):
            node = node.setdefault(part, {})
        node[""] = value
    fields: dict[str, Any] = _value(root, _type_of(shape), "", operation)
    return fields


@cache
def _type_of(shape: type) -> inspect.Type:
    return inspect.type_info(shape)


def _value(node: _Node, kind: inspect.Type, name: str, operation: str) -> Any:
    if isinstance(kind, inspect.UnionType):
        kind = next(each for each in kind.types if not isinstance(each, inspect.NoneType))
    if isinstance(kind, inspect.StructType):
        return _structure(node, kind, operation)
    if isinstance(kind, inspect.CollectionType):
        return [_value(each, kind.item_type, name, operation) for each in _items(node, name)]
    if isinstance(kind, inspect.DictType):
        return _map(node, kind.value_type, name, operation)
    if node.keys() != {""}:
        raise _malformed(f"{name} takes a single value")
    text = node[""]
    if not isinstance(kind, inspect.IntType):
        return text
    if not _INTEGER.fullmatch(text):
        raise invalid_value(name, text, "Must be an integer.")
    return int(text)


def _structure(node: _Node, kind: inspect.StructType, operation: str) -> dict[str, Any]:
    fields = {}
    for field in kind.fields:
        name = field.encode_name
        if name == "Entries":
            item = f"{operation}RequestEntry"
        else:
            item = _ITEM_NAMES.get(name) or name.removesuffix("s")
        spelling = item if item in node else name
        if spelling in node:
            fields[name] = _value(node[spelling], field.type, spelling, operation)
    return fields


def _map(node: _Node, kind: inspect.Type, name: str, operation: str) -> dict[str, Any]:
    entries = {}
    for entry in _items(node, name):
        key = (entry.get("Name") or entry.get("Key") or {}).get("")
        if key is None:
            raise missing(f"{name}.{'Key' if name == 'Tag' else 'Name'}")
        if key in entries:
            raise invalid_value(name, key, "It is given twice.")
        entries[key] = _value(entry.get("Value", {"": ""}), kind, f"{name}.Value", operation)
    return entries


def _items(node: _Node, name: str) -> list[_Node]:
    """Return a list's items in the order of their indexes. A single item may have no index."""
    node = node.get("member") or node.get("entry") or node
    if node == {"": ""}:
        return []
    if node.keys() <= {"", "Name", "Key", "Value"}:
        return [node]
    if not all(index.isdecimal() and int(index) <= MAX_INDEX for index in node):
        raise _malformed(f"the indexes of {name} must be numbers up to {MAX_INDEX}")
    return [node[index] for index in sorted(node, key=int)]


def format_of(request: Request) -> replies.ResponseFormat:
    """The format of the response. `replies.JSON` means that the request uses the JSON protocol.

    The other formats mean the query protocol.
    """
    headers = request.headers
    if (
        request.method == "POST"
        and _media_type(request) != replies.FORM
        and ("x-amz-target" in headers or "json" in _media_type(request))
    ):
        return replies.JSON
    has_parameters = request.scope["query_string"] or request.method == "POST"
    wants_json = has_parameters and headers.get("accept") == replies.QUERY_JSON.media_type
    return replies.QUERY_JSON if wants_json else replies.XML


def _media_type(request: Request) -> str:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


def _require_body_type(request: Request, *media_types: str) -> None:
    encoding = request.headers.get("content-encoding", "identity")
    if _media_type(request) not in media_types or encoding != "identity":
        raise SqsError("UnsupportedMediaType", f"The body must be uncompressed {media_types[0]}.")


def _invalid_action(name: str) -> SqsError:
    return SqsError("InvalidAction", f"The action {name[:100]} is not valid for this endpoint.")


def json_operation(request: Request) -> str:
    """Return the operation that a request of the JSON protocol names in `X-Amz-Target`. Raises: SqsError."""
    if request.scope["query_string"]:
        raise SqsError("InvalidAddress", "A request in the JSON protocol has no query string.")
    _require_body_type(request, replies.JSON.media_type)
    service, _, name = request.headers.get("x-amz-target", "").partition(".")
    if service != "AmazonSQS" or name not in OPERATIONS:
        raise SqsError("InvalidAction", "X-Amz-Target must name an operation of AmazonSQS.")
    return name


def decode_json(operation: str, body: bytes) -> object:
    """Decode a JSON body into the operation's request shape. Raises: SqsError."""
    try:
        try:
            request = _DECODERS[operation].decode(body)
        except msgspec.DecodeError:
            request = _DECODERS[operation].decode(_tolerated(operation, body))
        _DUPLICATE_CHECK.decode(body.decode())
    except msgspec.ValidationError as error:
        raise _refusal(error) from None
    except (ValueError, RecursionError) as error:
        raise SqsError("SerializationException", f"The body is not valid JSON: {error}") from None
    return request


def _tolerated(operation: str, body: bytes) -> str:
    """The body without what AWS ignores: nulls, and the query protocol's parameters.

    Some versions of Celery send the latter. Half a surrogate pair is an invalid character of one
    message, not invalid JSON.
    """
    fields = json.loads(body.decode(), object_hook=_without_nulls)
    if isinstance(fields, dict):
        fields = {name: each for name, each in fields.items() if not _QUERY_NAME.match(name)}
    text = json.dumps(fields, ensure_ascii=False)
    return mark_surrogates(text) if operation.startswith("SendMessage") else text


def _without_nulls(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("an object has a duplicate key")


_DUPLICATE_CHECK: Final = json.JSONDecoder(object_pairs_hook=_refuse_duplicates)


def _refusal(error: msgspec.ValidationError) -> SqsError:
    field = re.match(r"Object missing required field `(\w+)`", str(error))
    return missing(field[1]) if field else invalid(str(error))


def read_form(request: Request, body: bytes) -> tuple[str, Form]:
    """The operation and parameters of a request in the query protocol. Raises: SqsError."""
    if body:
        _require_body_type(request, replies.FORM, "")
    form = parse_form(request.scope["query_string"], body)
    name = form.get("Action")
    if not form and request.method == "GET":
        raise SqsError("UnknownOperationException", "The request names no operation.")
    if not name:
        raise SqsError("MissingAction", "The request must contain the parameter Action.")
    is_at_queue = "queue" in request.path_params
    if name not in OPERATIONS or (is_at_queue and name in _NOT_AT_A_QUEUE):
        raise _invalid_action(name)
    if is_at_queue:
        form.setdefault("QueueUrl", request.scope["path"])
    return name, form


def decode_form(operation: str, form: Form) -> object:
    """Decode form parameters into the operation's request shape. Raises: SqsError."""
    shape = _SHAPES[operation]
    try:
        return msgspec.convert(form_to_fields(form, operation, shape), shape)
    except msgspec.ValidationError as error:
        raise _refusal(error) from None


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
        reply = format_of(request)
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
            progress.operation = json_operation(request)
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
                fields = decode_json(progress.operation, body or b"{}")
            else:
                progress.operation, form = read_form(request, body)
                fields = decode_form(progress.operation, form)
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
