"""Finds the SQS operation that an HTTP request names, and decodes its parameters, in the JSON or query protocol."""

import json
import re
from typing import Any, Final, get_type_hints

import msgspec
from starlette.requests import Request

from raftq.gateway.sqs import forms, moves, permissions, queues, receiving, replies, sending, settling
from raftq.gateway.sqs.content import mark_surrogates
from raftq.gateway.sqs.errors import SqsError, invalid, missing

OPERATIONS: Final[dict[str, Any]] = {
    handler.__name__.title().replace("_", ""): handler
    for module in (sending, receiving, settling, moves, permissions, queues)
    for handler in module.OPERATIONS
}
_SHAPES: Final = {name: get_type_hints(handler)["request"] for name, handler in OPERATIONS.items()}
_DECODERS: Final = {name: msgspec.json.Decoder(shape) for name, shape in _SHAPES.items()}
_QUERY_NAME: Final = re.compile(r"Action$|Version$|\w+\.")
_NOT_AT_A_QUEUE: Final = ("CreateQueue", "ListQueues")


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


def read_form(request: Request, body: bytes) -> tuple[str, forms.Form]:
    """The operation and parameters of a request in the query protocol. Raises: SqsError."""
    if body:
        _require_body_type(request, replies.FORM, "")
    form = forms.parse(request.scope["query_string"], body)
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


def decode_form(operation: str, form: forms.Form) -> object:
    """Decode form parameters into the operation's request shape. Raises: SqsError."""
    shape = _SHAPES[operation]
    try:
        return msgspec.convert(forms.to_fields(form, operation, shape), shape)
    except msgspec.ValidationError as error:
        raise _refusal(error) from None
