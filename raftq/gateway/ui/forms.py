"""Reads the dashboard's forms, and rejects cross-site posts (CSRF).

For a refused form it says which field is wrong, in the words of its label.
The cluster names a field by its option, and the SQS operations by its attribute. Where an error names none, the
action says which one it was using, with `blaming`.
"""

import hmac
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request

from raftq.base.limits import KIB
from raftq.base.text.display import in_quotes, shortened
from raftq.base.text.parsing import exact_size
from raftq.checks.update_losses import require_as_counted
from raftq.errors import InvalidArgument, InvalidQueueName, JobNotFound, MessageTooLarge, QueueExists, RaftqError
from raftq.gateway.memory import MemoryClaim, overloaded
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.ui.queue_settings import SETTINGS

LABELS: Final = {each.name: each.label for each in SETTINGS} | {
    "queue": "Name",
    "body": "Body",
    "key": "Key or group",
    "dedup_id": "Deduplication id",
    "priority": "Priority",
    "attributes": "Headers or attributes",
    "destination": "Destination",
    "rate": "Messages per second",
    "message": "Message",
    "to": "Go on from",
    "confirm": "Name, to confirm",
    "user": "Name",
    "queues": "Queues",
    "expires_in": "Expires in",
    "current": "Current password",
    "password": "Password",
    "repeated": "Repeat it",
}
"""The fields in which a visitor types."""
PASSWORDS: Final = ("current", "password", "repeated")
"""These are never sent back."""

_PARAMETERS: Final = {each.attribute: each.name for each in SETTINGS if each.attribute} | {
    "RedrivePolicy": "dead_letter_queue",
    "maxReceiveCount": "delivery_limit",
    "MessageBody": "body",
    "MessageGroupId": "key",
    "MessageDeduplicationId": "dedup_id",
    "DestinationArn": "destination",
    "MaxNumberOfMessagesPerSecond": "rate",
}
_NAMED: Final = {each.name for each in SETTINGS} | {"dedup_id", "priority", "rate", "expires_in"}
# A name of one word is also an ordinary word, except at the start or before "=". What is quoted was typed.
_NAME: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|^[a-z_]+\b|\b[a-z]+(?:_[a-z]+)+\b|\b[a-z]+(?==)""")

SESSION_COOKIE: Final = "raftq_session"
CSRF_COOKIE: Final = "raftq_csrf"
MAX_FORM_BYTES: Final = 8 * KIB
_MAX_FIELDS: Final = 200


class WrongField(Exception):
    """An error that one field's value has caused."""

    def __init__(self, field: str, error: RaftqError | SqsError) -> None:
        super().__init__(field, error)
        self.field = field
        self.error = error


@contextmanager
def blaming(field: str) -> Iterator[None]:
    """Raise `WrongField` if the block refuses a value."""
    try:
        yield
    except (InvalidArgument, InvalidQueueName, JobNotFound, MessageTooLarge, QueueExists) as error:
        raise WrongField(field, error) from error
    except SqsError as error:
        if error.name.startswith(("Invalid", "Missing", "ResourceNotFound", "QueueNameExists")):
            raise WrongField(field, error) from error
        raise


class PostedForm(dict[str, str]):
    """A refused form as it was typed. `wrong` is the field to mark, if any, and `problem` says why."""

    def __init__(self, fields: Mapping[str, str], *, action: str = "", problem: str = "", wrong: str = "") -> None:
        super().__init__({name: text for name, text in fields.items() if name not in PASSWORDS})
        self.action = action
        """Its path, which tells the forms of one page apart."""
        self.problem = problem
        self.wrong = wrong


def explain(error: RaftqError | SqsError, fields: Mapping[str, str], blamed: str = "") -> tuple[str, str]:
    """Return the wrong field or "", and the error's text with labels in place of the names of fields."""
    labels = labels_in(fields)
    if isinstance(error, SqsError):
        parameter = "maxReceiveCount" if "maxReceiveCount" in error.reason else error.parameter
        if (field := _PARAMETERS.get(parameter, "")) in labels:
            reason = error.reason.replace(f"Invalid value for {parameter}: ", "").replace(parameter, "It")
            return field, f"{labels[field]}: {reason[:1].lower()}{reason[1:]}"
        return blamed, str(error).removeprefix("One or more parameters are invalid. Reason: ")
    if not isinstance(error, InvalidArgument):
        return blamed, str(error)
    named: list[str] = []

    def labelled(match: re.Match[str]) -> str:
        if match[0] not in _NAMED or match[0] not in labels:
            return match[0]
        named.append(match[0])
        return f'"{labels[match[0]]}"' if match.start() else labels[match[0]]

    text = _NAME.sub(labelled, str(error))
    return next(iter(named), blamed), text


def labels_in(fields: Mapping[str, str]) -> dict[str, str]:
    """The label of each field of this form in which the visitor types."""
    labels = {name: LABELS[name] for name in fields if name in LABELS}
    if "body" in fields and "delay" in fields:
        labels["delay"] = "Delay"  # A message's, not the queue's.
    if "type" not in fields:
        labels.pop("queue", None)  # Only the form that creates a queue lets its name be typed.
    return labels


def csrf_token(request: Request, nonce: str) -> str:
    """Derive a form's token from the nonce and the session, so that a planted nonce cookie is not enough."""
    session = request.cookies.get(SESSION_COOKIE, "")
    return hmac.new(session.encode(), nonce.encode(), "sha256").hexdigest()


class FormTooLarge(HTTPException):
    """`fields` are those that fit, and `cut` is the one in which the limit was reached."""

    def __init__(self, max_bytes: int, fields: dict[str, str], cut: str) -> None:
        size = exact_size(max_bytes)
        super().__init__(413, f"This is too long: a form can have {size} once it is encoded. Go back to get your text.")
        self.fields = fields
        self.cut = cut


async def read_form(request: Request, public_url: str | None, max_bytes: int, claim: MemoryClaim) -> dict[str, str]:
    """The posted fields. Raises: HTTPException unless they come from one of our own pages; Busy."""
    if not _is_same_origin(request, public_url):
        raise HTTPException(403, "Requests from other sites are not accepted.")
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > max_bytes:
            break
        if not claim.try_resize(len(body)):
            raise overloaded()
    is_cut, cut = len(body) > max_bytes, bytearray()
    if is_cut:
        body, _, cut = body[:max_bytes].rpartition(b"&")
    if body.count(b"&") >= _MAX_FIELDS:
        raise HTTPException(400, f"A form can have at most {_MAX_FIELDS} fields.")
    form = dict(parse_qsl(body.decode(errors="replace"), keep_blank_values=True))
    nonce = request.cookies.get(CSRF_COOKIE)
    if not nonce or not hmac.compare_digest(form.get("csrf", "").encode(), csrf_token(request, nonce).encode()):
        if is_cut:
            raise HTTPException(413, f"A form can have at most {max_bytes} bytes.")
        raise HTTPException(403, "The form has expired. Allow cookies, reload it and try again.")
    if is_cut:
        raise FormTooLarge(max_bytes, form, cut[:100].partition(b"=")[0].decode(errors="replace"))
    return form


def _is_same_origin(request: Request, public_url: str | None) -> bool:
    if site := request.headers.get("sec-fetch-site"):
        return site == "same-origin"
    origin = request.headers.get("origin")
    hosts = {request.headers["host"], urlsplit(public_url or "").netloc} - {""}
    return origin is None or origin.partition("://")[2] in hosts


def integer(params: Mapping[str, str], name: str) -> int | None:
    """A non-negative parameter, or None if it is missing or empty. Raises: InvalidArgument."""
    if not params.get(name, "").strip():
        return None
    if not re.fullmatch("[0-9]{1,18}", text := params[name].strip()):
        raise InvalidArgument(f"{name} must be a whole number, 0 or more, not {in_quotes(shortened(text, 40))}")
    return int(text)


def require_confirmation(params: Mapping[str, str], name: str) -> None:
    """Check that the visitor has typed the name of what they are destroying. Raises: WrongField."""
    if params.get("confirm", "").strip() != name:
        raise WrongField("confirm", InvalidArgument(f"type {name} to confirm; nothing was changed"))


def require_count(params: Mapping[str, str], count: int, field: str = "counted") -> None:
    """Check a present count against the one that the form has shown. Raises: InvalidArgument."""
    if (asked := integer(params, field)) is not None:
        require_as_counted(count, asked=asked)


def return_path(params: Mapping[str, str]) -> str:
    """Where to go after logging in; always inside the dashboard."""
    path = params.get("next", "")
    return path if re.fullmatch(r"/ui([/?][!-~]*)?", path) else "/ui"
