"""Encodes SQS results and errors: in the JSON protocol, or in the query protocol's XML or its JSON form."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from raftq.gateway.sqs import sqs_message
from raftq.gateway.sqs.call import Json
from raftq.gateway.sqs.errors import SqsError

FORM: Final = "application/x-www-form-urlencoded"

_DECLARATION: Final = '<?xml version="1.0"?>'
_NAMESPACE: Final = "http://queue.amazonaws.com/doc/2012-11-05/"
_WITHOUT_RESULT: Final = frozenset(
    (
        "AddPermission",
        "ChangeMessageVisibility",
        "DeleteMessage",
        "DeleteQueue",
        "PurgeQueue",
        "RemovePermission",
        "SetQueueAttributes",
        "TagQueue",
        "UntagQueue",
    )
)
_ELEMENTS: Final = {
    "Attributes": "Attribute",
    "Failed": "BatchResultErrorEntry",
    "MessageAttributes": "MessageAttribute",
    "Messages": "Message",
    "QueueUrls": "QueueUrl",
    "queueUrls": "QueueUrl",
    "Results": "{}ResultEntry",
    "Successful": "{}ResultEntry",
    "Tags": "Tag",
}
"""XML repeats one element for each item of a list or map. {} stands for the operation."""
_MAP_KEYS: Final = {"Attributes": "Name", "MessageAttributes": "Name", "Tags": "Key"}
_ESCAPES: Final = (("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ('"', "&quot;"), ("\r", "&#xD;"))
"""A parser would turn a literal carriage return into a line feed."""


class ResponseFormat(Protocol):
    """The format of a response's body."""

    @property
    def media_type(self) -> str: ...
    def result(self, operation: str, result: Json, request_id: str, /) -> bytes: ...
    def error(self, error: SqsError, request_id: str, /) -> bytes: ...


class JsonFormat(NamedTuple):
    """The JSON protocol."""

    media_type: str = "application/x-amz-json-1.0"

    def result(self, _operation: str, result: Json, _request_id: str) -> bytes:
        return msgspec.json.encode(result)

    def error(self, error: SqsError, _request_id: str) -> bytes:
        return msgspec.json.encode({"__type": error.shape, "message": str(error)})


class XmlFormat(NamedTuple):
    """The query protocol."""

    media_type: str = "text/xml"

    def result(self, operation: str, result: Json, request_id: str) -> bytes:
        if messages := result.get("Messages"):
            result = {"Messages": [sqs_message.fit_for_xml(each) for each in messages]}
        return _document(f"{operation}Response", _envelope(operation, result, request_id), operation)

    def error(self, error: SqsError, request_id: str) -> bytes:
        if error.name == "UnknownOperationException":
            return b"<UnknownOperationException/>"
        fields = {"Error": _fault(error) | {"Detail": {}}, "RequestId": request_id}
        return _document("ErrorResponse", fields, "")


class QueryJsonFormat(NamedTuple):
    """The query protocol, for a request with `Accept: application/json`."""

    media_type: str = "application/json"

    def result(self, operation: str, result: Json, request_id: str) -> bytes:
        fields = _envelope(operation, result, request_id)
        return msgspec.json.encode({f"{operation}Response": fields})

    def error(self, error: SqsError, request_id: str) -> bytes:
        return msgspec.json.encode({"Error": _fault(error), "RequestId": request_id})


JSON: Final = JsonFormat()
XML: Final = XmlFormat()
QUERY_JSON: Final = QueryJsonFormat()


def refusal(headers: Iterable[tuple[bytes, bytes]], status: int, code: str, message: str) -> tuple[str, bytes]:
    """The media type and body of an HTTP-level error, in a form that the client can parse."""
    if not dict(headers).get(b"content-type", b"").lower().startswith(FORM.encode()):
        return QUERY_JSON.media_type, msgspec.json.encode({"__type": code, "message": message})
    fault = {"Type": "Sender" if status < 500 else "Receiver", "Code": code, "Message": message}
    return XML.media_type, _document("ErrorResponse", {"Error": fault}, "")


def _fault(error: SqsError) -> Json:
    message = str(error)
    if error.name == "QueueDoesNotExist":
        message = "The specified queue does not exist for this wsdl version."
    return {"Type": error.fault, "Code": error.code, "Message": message}


def _envelope(operation: str, result: Json, request_id: str) -> Json:
    fields = {} if operation in _WITHOUT_RESULT else {f"{operation}Result": _as_lists(result)}
    return fields | {"ResponseMetadata": {"RequestId": request_id}}


def _as_lists(fields: Json) -> Json:
    """Turn the maps in a result into lists of names and values."""
    converted = dict(fields)
    for name in fields.keys() & _MAP_KEYS:
        pairs = msgspec.to_builtins(fields[name]).items()
        converted[name] = [{_MAP_KEYS[name]: key, "Value": value} for key, value in pairs]
    if "Messages" in fields:
        converted["Messages"] = [_as_lists(each) for each in fields["Messages"]]
    return converted


def _document(root: str, fields: Json, operation: str) -> bytes:
    inner = _children(fields, operation)
    return f'{_DECLARATION}<{root} xmlns="{_NAMESPACE}">{inner}</{root}>'.encode()


def _children(fields: Json, operation: str) -> str:
    parts = []
    for name, value in fields.items():
        if isinstance(value, list):
            item = _ELEMENTS[name].format(operation)
            parts += [_element(item, each, operation) for each in value]
        else:
            parts.append(_element(name, value, operation))
    return "".join(parts)


def _element(name: str, value: Any, operation: str) -> str:
    if isinstance(value, dict):
        inner = _children(value, operation)
        return f"<{name}>{inner}</{name}>" if inner else f"<{name}/>"
    if isinstance(value, str):
        text = sqs_message.escape_invalid(value)
        for character, entity in _ESCAPES:
            text = text.replace(character, entity)
    else:
        text = str(value).lower()
    return f"<{name}>{text}</{name}>"
