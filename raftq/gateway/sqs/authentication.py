"""Finds the user who signed an SQS request, and limits what failed attempts cost the cluster.

Looking up a signing key takes a quorum read. Behind a load balancer all clients share one address, so
an address with too many failures is not blocked: it only loses the lookups that are unlikely to succeed.

The signature is AWS Signature Version 4, in the Authorization header or in a presigned URL.
"""

import asyncio
import hmac
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from itertools import product
from typing import Final, NamedTuple
from urllib.parse import quote, quote_from_bytes, unquote_to_bytes, urlsplit

from async_lru import alru_cache
from starlette.requests import Request

from raftq.base.env.clock import RealClock
from raftq.base.observability.logs import LogRateLimiter, logger
from raftq.base.security.user_limits import FailureLimit
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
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

FAILURE_BURST: Final = 100
FAILURES_PER_SECOND: Final = 10
_VERIFIED_MAX: Final = 20_000
_KEY_LIST_SECONDS: Final = 2.0
RECHECK_SECONDS: Final = 0.5

_log = logger("raftq.gateway")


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


class Authenticator:
    """Verifies the requests of one worker."""

    def __init__(self, clients: GatewayClients, region: str, public_url: str | None) -> None:
        self._clients = clients
        self._public = PublicAddress(public_url)
        self._region = region
        self._now = RealClock().monotonic
        self._failures = FailureLimit(FAILURES_PER_SECOND, FAILURE_BURST)
        self._repeats = LogRateLimiter()
        self._verified: dict[tuple[str, str], None] = {}
        """Access key ids and regions of correctly signed requests."""
        self._key_ids = alru_cache(ttl=_KEY_LIST_SECONDS)(self._list_key_ids)

    async def _list_key_ids(self) -> frozenset[str]:
        return frozenset(key.id for key in await self._clients.own.list_access_keys())

    async def verify(
        self, request: Request, signature: Signature, read: Callable[[str], Awaitable[bytes]]
    ) -> tuple[str, bytes]:
        """Verify the signature, and return the user and the body, read only for a known key. Raises: SqsError."""
        host = request.client.host if request.client else ""
        scope = (signature.access_key_id, signature.region)
        key = None
        if (
            scope in self._verified
            or not self._failures.wait(host, self._now())
            or (signature.region == self._region and scope[0] in await self._key_ids())
        ):
            key = await self._clients.signing_key(*signature[:3])
            error = SqsError("InvalidClientTokenId", "The access key does not exist.")
        else:
            error = _throttled()
        if key is None:
            raise self._failed(host, error)
        body = await read(key.user)
        try:
            signature.verify(key.key, request, body, self._public)
        except SqsError as mismatch:
            raise self._failed(host, mismatch) from None
        self._verified[scope] = None
        if len(self._verified) > _VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        return key.user, body

    def _failed(self, host: str, error: SqsError) -> SqsError:
        now = self._now()
        if self._failures.wait(host, now):
            error = _throttled()
        else:
            self._failures.failed(host, now)
        if (suppressed := self._repeats.due((host, error.name), now=now)) is not None:
            _log.warning("authentication failed", client=host, code=error.name, suppressed=suppressed)
        return error

    async def is_valid(self, signature: Signature | None) -> bool:
        """Whether the access key still exists; None stands for a request to a cluster without users."""
        return signature is None or await self._clients.signing_key(*signature[:3]) is not None

    async def revoked(self, signature: Signature) -> None:
        """Return when the access key has been deleted, or cannot be checked."""
        with suppress(RaftqError):
            while await self.is_valid(signature):  # noqa: ASYNC110
                await asyncio.sleep(RECHECK_SECONDS)


def _throttled() -> SqsError:
    return SqsError("RequestThrottled", "Too many failed signatures from this address; check the access key.")
