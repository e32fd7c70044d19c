"""Reads the parameters of the dashboard's requests, and rejects cross-site form posts (CSRF)."""

import hmac
import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request

from raftq.base.limits import KIB
from raftq.base.text.display import in_quotes, shortened
from raftq.base.text.parsing import exact_size
from raftq.checks.update_losses import require_as_counted
from raftq.errors import InvalidArgument
from raftq.gateway.memory import MemoryClaim, overloaded
from raftq.gateway.ui.refusals import WrongField

SESSION_COOKIE: Final = "raftq_session"
CSRF_COOKIE: Final = "raftq_csrf"
MAX_FORM_BYTES: Final = 8 * KIB
_MAX_FIELDS: Final = 200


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
