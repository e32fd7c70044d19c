"""Verifies AWS Signature Version 4, in the Authorization header or in a presigned URL."""

import hmac
import re
from collections.abc import Iterator
from datetime import datetime
from hashlib import sha256
from itertools import product
from typing import Final, NamedTuple
from urllib.parse import quote, quote_from_bytes, unquote_to_bytes, urlsplit

from starlette.requests import Request

from raftq.gateway.sqs.errors import SqsError

MAX_SKEW_SECONDS: Final = 15 * 60
MAX_EXPIRY_SECONDS: Final = 7 * 86_400
_ALGORITHM: Final = "AWS4-HMAC-SHA256"
_AUTHORIZATION: Final = re.compile(
    rf"{_ALGORITHM} +Credential=([\w-]{{1,64}})/(\d{{8}})/([\w-]{{1,32}})/sqs/aws4_request, *"
    r"SignedHeaders=([a-z0-9;_-]{1,2000}), *Signature=([0-9a-f]{64})",
    re.ASCII,
)
_PRESIGNED: Final = "{} Credential={}, SignedHeaders={}, Signature={}"
_PRESIGNED_FIELDS: Final = ("Algorithm", "Credential", "SignedHeaders", "Signature")


class PublicAddress:
    """Where clients send their requests, before a proxy changes the host or removes a path prefix."""

    def __init__(self, url: str | None) -> None:
        parts = urlsplit(url or "")
        self._prefix = parts.path.rstrip("/")
        default_port = ":443" if parts.scheme == "https" else ":80"
        host = parts.netloc.lower().removesuffix(default_port)
        has_port = parts.port is not None and not parts.netloc.endswith(default_port)
        self._hosts = [] if not url else [host] if has_port else [host, host + default_port]

    def originals(self, host: str, path: str) -> Iterator[tuple[str, str]]:
        """The hosts and paths that a client may have signed for a request that arrived with these."""
        paths = [path]
        if self._prefix:
            paths.append(self._prefix + path)
            if path == "/":
                paths.append(self._prefix)
        return product(self._hosts if host in self._hosts[:1] else [*self._hosts, host], paths)


class Signature(NamedTuple):
    """The fields of a request's signature, which are not verified yet."""

    access_key_id: str
    date: str
    region: str
    signed_headers: str
    digest: str
    timestamp: str

    @classmethod
    def parse(cls, request: Request, now: float, *, is_json: bool) -> "Signature":
        """Read a request's signature. Raises: SqsError if it is missing, malformed or out of date."""
        headers, lifetime = request.headers, MAX_SKEW_SECONDS
        if (text := headers.get("authorization")) is not None:
            stamp = headers.get("x-amz-date", "")
        elif "X-Amz-Signature" in (query := request.query_params):
            text = _PRESIGNED.format(*(query.get(f"X-Amz-{name}") for name in _PRESIGNED_FIELDS))
            stamp, lifetime = query.get("X-Amz-Date", ""), _lifetime(query.get("X-Amz-Expires"))
        else:
            raise SqsError("MissingAuthenticationToken", "Sign the request with AWS Signature Version 4.")
        match = _AUTHORIZATION.fullmatch(text)
        names = match[4].split(";") if match else []
        required = {"host", "x-amz-target"} if is_json else {"host"}
        # A long header that is named many times would take long to hash.
        if not match or not required <= set(names) or len(set(names)) < len(names):
            raise SqsError(
                "IncompleteSignature", f"Use {_ALGORITHM} for the service sqs, and sign Host and any X-Amz-Target once."
            )
        try:
            signed_at = datetime.strptime(stamp, "%Y%m%dT%H%M%S%z").timestamp()
        except ValueError:
            raise SqsError("IncompleteSignature", "X-Amz-Date is missing or malformed.") from None
        if not -MAX_SKEW_SECONDS <= now - signed_at <= lifetime or not stamp.startswith(match[2]):
            raise SqsError(
                "SignatureDoesNotMatch",
                f"Signature expired: it is valid for {lifetime} seconds from {stamp}. Check the clock.",
            )
        return cls(match[1], match[2], match[3], match[4], match[5], stamp)

    def verify(self, key: bytes, request: Request, body: bytes, public: PublicAddress) -> None:
        """Check a request against the derived signing key. Raises: SqsError."""
        headers, names = request.headers, self.signed_headers.split(";")
        values = {name: ",".join([" ".join(value.split()) for value in headers.getlist(name)]) for name in names}
        query, body_hash = _canonical(request.scope["query_string"]), sha256(body).hexdigest()
        scope = f"{self.date}/{self.region}/sqs/aws4_request"
        for host, path in public.originals(values["host"], quote(request.scope["raw_path"])):
            values["host"] = host
            lines = [request.method, path, query, *[f"{name}:{values[name]}" for name in names]]
            lines += ["", self.signed_headers, body_hash]
            request_hash = sha256("\n".join(lines).encode("latin-1")).hexdigest()
            text = f"{_ALGORITHM}\n{self.timestamp}\n{scope}\n{request_hash}"
            if hmac.compare_digest(hmac.digest(key, text.encode(), "sha256").hex(), self.digest):
                return
        raise SqsError(
            "SignatureDoesNotMatch",
            "The signature does not match. Check the secret key. If a proxy changes the host or "
            "the path, start the gateway with --public-url and the URL that clients use.",
        )


def _lifetime(text: str | None) -> int:
    if text is None:
        return MAX_SKEW_SECONDS
    if not re.fullmatch("[0-9]{1,6}", text) or int(text) > MAX_EXPIRY_SECONDS:
        raise SqsError("IncompleteSignature", f"X-Amz-Expires is at most {MAX_EXPIRY_SECONDS}.")
    return int(text)


def _canonical(query: bytes) -> str:
    """The sorted and uniformly escaped parameters, without the signature itself."""
    if not query:
        return ""
    pairs = [
        [quote_from_bytes(unquote_to_bytes(part), safe="") for part in pair.partition(b"=")[::2]]
        for pair in query.replace(b"+", b" ").split(b"&")
        if pair
    ]
    return "&".join("=".join(pair) for pair in sorted(pairs) if pair[0] != "X-Amz-Signature")
