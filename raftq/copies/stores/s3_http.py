"""Sends one HTTP request to S3, for `s3_bucket.py`. botocore signs it, and urllib3 carries it.

A transfer times out if the server is silent or falls below a minimum rate, not because it is large.
"""

import base64
import hashlib
import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, Final, Literal
from urllib.parse import quote, urlencode, urljoin, urlsplit

from raftq.base.limits import KIB
from raftq.base.redaction import printable
from raftq.copies.stores.s3_endpoints import import_botocore
from raftq.copies.stores.s3_errors import EXPIRED, WRONG_REGION, RequestError, named_region, read_error, refusal, stall
from raftq.copies.stores.s3_pools import ConnectionPools
from raftq.copies.stores.s3_roles import S3Credentials
from raftq.copies.stores.s3_settings import DEFAULT_REGION, S3Settings
from raftq.errors import ConnectionFailed

_CHUNK_BYTES: Final = 256 * KIB
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_REDIRECTS_MAX: Final = 5
_BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""For all of a store's transfers together. A slower server counts as stalled."""
_ERROR_OR_PAGE: Final = re.compile(rb"\s*(<\?xml[^>]*>\s*)?<(Error|!doctype|html|head|body|h1)\b", re.IGNORECASE)


@dataclass(frozen=True)
class S3Request:
    """One request to S3. `key` is empty for the bucket itself."""

    method: Literal["GET", "PUT", "POST", "DELETE"]
    key: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    work_bytes: int = 0
    """What the server must assemble before its reply ends. That may take as long as their transfer."""


@dataclass(frozen=True)
class S3Response:
    """A complete response from S3. The names of `headers` are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def resembles_error(self) -> bool:
        """Whether the body begins like an error of S3 or a page of a proxy."""
        return _ERROR_OR_PAGE.match(self.body) is not None


class S3Connections:
    """Signs and sends a store's requests. It is safe for threads.

    It retries only to correct a region that was guessed from a profile. Only a download follows redirects.
    """

    def __init__(self, settings: S3Settings) -> None:
        """Prepare the connection pools, without sending a request. Raises: NotInstalled, InvalidArgument."""
        self._signer = import_botocore("auth").S3SigV4Auth
        self._signable = import_botocore("awsrequest").AWSRequest
        self._urllib3 = import_module("urllib3")
        self._bucket_url = settings.bucket_url
        self._settings = settings
        self._pools = ConnectionPools(settings.ca_bundle)
        self._pools.for_url(self._bucket_url)  # Reports a bad proxy or bundle at once.
        self.credentials = S3Credentials(settings, self._pools)
        self._mutex = threading.Lock()
        self._requests = 0
        self._requests_peak = 1
        self.has_slow_uploads = False
        """Whether the reply to an upload may take as long as its body needs on a slow link."""

    def send(self, request: S3Request) -> S3Response:
        """Send a request, and return its successful response. Raises: RequestError."""
        settings = self._settings  # Another thread may correct the region meanwhile.
        keys = self.credentials.current()
        url = self._url(request)
        is_download = request.method == "GET" and bool(request.key)
        with self._counted():
            reply = self._exchange(request, url, self._signed_headers(request, url, keys))
            if is_download:
                reply = self._redirected(request, url, reply)
        # S3 can send an error after the status 200. The contents of an object may resemble one.
        if 200 <= reply.status < 300 and (is_download or not reply.resembles_error):
            return reply
        secrets = (keys.secret_key, keys.token, self._settings.customer_key)
        failure = read_error(reply.status, reply.body, secrets)
        region = named_region(reply.headers, reply.body)
        if settings.is_region_tentative and failure.code in WRONG_REGION and region == DEFAULT_REGION:
            corrected = settings.in_default_region()
            self._bucket_url = corrected.bucket_url
            self._settings = corrected
            return self.send(request)
        error = refusal(request.method, failure, settings, region)
        if error.code in EXPIRED:
            self.credentials.forget(keys)
        raise error

    def _redirected(self, request: S3Request, url: str, reply: S3Response) -> S3Response:
        """Follow a download's redirects, as to a gateway's presigned URL. That host gets no credentials or key."""
        headers = {name: value for name, value in request.headers.items() if name == "Range"}
        for _ in range(_REDIRECTS_MAX):
            url = _redirect_target(url, reply)
            if not url:
                break
            reply = self._exchange(request, url, headers)
        return reply

    def _url(self, request: S3Request) -> str:
        url = self._bucket_url
        if request.key or not urlsplit(url).path:
            url += "/" + quote(request.key)
        if request.query:
            url += "?" + urlencode(request.query, quote_via=quote)
        return url

    def _signed_headers(self, request: S3Request, url: str, keys: Any) -> dict[str, str]:
        # Left to urllib3, the host can differ from the signed one by a port or a final dot.
        headers = {"Host": _host_header(url), **request.headers}
        if self._settings.requester_pays:
            headers["x-amz-request-payer"] = "requester"
        if request.method == "PUT" or "delete" in request.query:
            # A bucket with a default retention refuses an upload without a checksum, and this is
            # the only one that every server accepts.
            digest = hashlib.md5(request.body, usedforsecurity=False).digest()
            headers["Content-MD5"] = base64.b64encode(digest).decode()
        signable = self._signable(request.method, url, headers, request.body)
        self._signer(keys, "s3", self._settings.region).add_auth(signable)
        signed = dict(signable.headers.items())
        if request.method in {"PUT", "POST"}:
            signed["Content-Length"] = str(len(request.body))
        return signed

    def _exchange(self, request: S3Request, url: str, headers: dict[str, str]) -> S3Response:
        errors, begun = self._urllib3.exceptions, time.monotonic()
        # Socket buffers hide an upload's progress, so a slow link looks like a silent server.
        silence = self._seconds_for(len(request.body) if self.has_slow_uploads else 0)
        try:
            response = self._pools.for_url(url).urlopen(
                request.method,
                url,
                body=self._chunks(request.body, begun) if request.body else None,
                headers=headers,
                timeout=silence,
                retries=False,
                redirect=False,
                preload_content=False,
                decode_content=False,
            )
            try:
                body = self._receive(response, begun, len(request.body) + request.work_bytes)
            except BaseException:
                response.close()
                raise
            finally:
                response.release_conn()
        except (errors.HTTPError, OSError) as error:
            raise self._lost(error) from None
        names = {name.lower(): value for name, value in response.headers.items()}
        return S3Response(response.status, names, body)

    def _chunks(self, body: bytes, begun: float) -> Iterator[memoryview]:
        for start in range(0, len(body), _CHUNK_BYTES):
            self._check_rate(begun, start)
            yield memoryview(body)[start : start + _CHUNK_BYTES]

    def _receive(self, response: Any, begun: float, size: int) -> bytes:
        """Read a response's body. urllib3 raises if it ends before its declared length or its last chunk."""
        chunks = []
        while chunk := response.read1(_CHUNK_BYTES):
            chunks.append(chunk)
            size += len(chunk)
            self._check_rate(begun, size)
        return b"".join(chunks)

    def _check_rate(self, begun: float, size: int) -> None:
        if time.monotonic() - begun > self._seconds_for(size):
            raise stall(self._settings)

    def _lost(self, error: Exception) -> RequestError:
        cause = _root_cause(error)
        if isinstance(cause, (TimeoutError, self._urllib3.exceptions.ReadTimeoutError)):
            return stall(self._settings)
        # What a server sent in place of HTTP may repeat the request's credentials.
        reason = str(cause) if isinstance(cause, OSError) else type(cause).__name__
        return RequestError(ConnectionFailed, f"the connection to {self._settings.server} failed: {printable(reason)}")

    def _seconds_for(self, size: int) -> float:
        """The limit for transferring `size` bytes, on a link that is shared with the other requests."""
        return self._settings.timeout_seconds + size * self._requests_peak / _BYTES_PER_SECOND_MIN

    @contextmanager
    def _counted(self) -> Iterator[None]:
        with self._mutex:
            self._requests += 1
            self._requests_peak = max(self._requests, self._requests_peak)
        try:
            yield
        finally:
            with self._mutex:
                self._requests -= 1


def _root_cause(error: BaseException) -> BaseException:
    """Unwrap the socket error that urllib3 has wrapped, as a cause or as an argument."""
    for wrapped in (error.__cause__, *error.args):
        if isinstance(wrapped, BaseException):
            return _root_cause(wrapped)
    return error


def _host_header(url: str) -> str:
    """Return the Host header as a signature has it: in lower case, and without the default port."""
    address = urlsplit(url)
    return address.netloc.lower().removesuffix(":443" if address.scheme == "https" else ":80")


def _redirect_target(url: str, reply: S3Response) -> str:
    """Return the URL of a redirect that may be followed; otherwise ""."""
    # S3's own redirects are error documents, and lead to hosts that need a signature.
    if reply.status not in _REDIRECTS or b"<Code>" in reply.body or "location" not in reply.headers:
        return ""
    try:
        target = urljoin(url, reply.headers["location"])
    except ValueError:
        return ""
    keeps_tls = urlsplit(target).scheme in {"https", urlsplit(url).scheme}
    return target if keeps_tls else ""
