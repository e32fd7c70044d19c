"""Sends one request to S3. botocore signs it, and urllib3 carries it."""

import base64
import hashlib
import re
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from importlib import import_module
from ipaddress import ip_address, ip_network
from typing import Any, Final, Literal
from urllib.parse import quote, unquote, urlencode, urlsplit
from urllib.request import getproxies, proxy_bypass

from raftq.env.s3_errors import EXPIRED, RequestError, refusal, stall
from raftq.env.s3_roles import Credentials
from raftq.env.s3_settings import S3Settings
from raftq.errors import ConnectionFailed, InvalidArgument, NotInstalled
from raftq.limits import KIB
from raftq.redaction import printable

_CHUNK_BYTES: Final = 256 * KIB
_IDLE_CONNECTIONS_MAX: Final = 32
_BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""For all of a store's transfers together. A slower server counts as stalled."""
_ERROR_OR_PAGE: Final = re.compile(
    rb"\s*(<\?xml[^>]*>\s*)?<(Error|!doctype|html|head|body|h1)\b", re.IGNORECASE
)


@dataclass(frozen=True)
class Request:
    """`key` is empty for the bucket itself."""

    method: Literal["GET", "PUT", "POST", "DELETE"]
    key: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    work_bytes: int = 0
    """What the server must process before its reply ends. It gets the time of such a transfer."""


@dataclass(frozen=True)
class Reply:
    """A complete reply with a status of success. The names of `headers` are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def resembles_error(self) -> bool:
        """Whether the body begins like an error of S3 or a page of a proxy."""
        return _ERROR_OR_PAGE.match(self.body) is not None


class S3Connections:
    """Safe for threads. It never retries, and follows no redirect."""

    def __init__(self, settings: S3Settings) -> None:
        """Sends no request. Raises: NotInstalled, InvalidArgument."""
        try:
            self._urllib3 = import_module("urllib3")
            self._signer = import_module("botocore.auth").S3SigV4Auth
            self._signable = import_module("botocore.awsrequest").AWSRequest
        except ImportError as error:
            raise NotInstalled(
                "s3:// needs the package botocore: pip install '.[s3]' in a checkout"
            ) from error
        self._settings = settings
        self._credentials = Credentials(settings)
        self._pool = _new_pool(self._urllib3, settings)
        self._mutex = threading.Lock()
        self._requests = 0
        self._requests_peak = 1
        self.has_slow_uploads = False
        """Whether the reply to an upload may take as long as its body needs on a slow link."""

    def send(self, request: Request) -> Reply:
        """Raises: RequestError."""
        keys = self._credentials.current()
        url = self._url(request)
        with self._counted():
            reply = self._exchange(request, url, self._signed_headers(request, url, keys))
        # S3 can send an error after the status 200. The contents of an object may resemble one.
        is_object = request.method == "GET" and bool(request.key)
        if 200 <= reply.status < 300 and (is_object or not reply.resembles_error):
            return reply
        secrets = (keys.secret_key, keys.token, self._settings.customer_key)
        error = refusal(request.method, reply.status, reply.body, self._settings, secrets)
        if error.code in EXPIRED:
            self._credentials.forget()
        raise error

    def _url(self, request: Request) -> str:
        url = self._settings.bucket_url
        if request.key or not urlsplit(url).path:
            url += "/" + quote(request.key)
        if request.query:
            url += "?" + urlencode(request.query, quote_via=quote)
        return url

    def _signed_headers(self, request: Request, url: str, keys: Any) -> dict[str, str]:
        headers = dict(request.headers)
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

    def _exchange(self, request: Request, url: str, headers: dict[str, str]) -> Reply:
        errors, begun = self._urllib3.exceptions, time.monotonic()
        # Socket buffers hide an upload's progress, so a slow link looks like a silent server.
        silence = self._seconds_for(len(request.body) if self.has_slow_uploads else 0)
        try:
            response = self._pool.urlopen(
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
        return Reply(response.status, names, body)

    def _chunks(self, body: bytes, begun: float) -> Iterator[memoryview]:
        for start in range(0, len(body), _CHUNK_BYTES):
            self._check_rate(begun, start)
            yield memoryview(body)[start : start + _CHUNK_BYTES]

    def _receive(self, response: Any, begun: float, size: int) -> bytes:
        """urllib3 raises an error if a body ends before its declared length or its last chunk."""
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
        if isinstance(cause, TimeoutError | self._urllib3.exceptions.ReadTimeoutError):
            return stall(self._settings)
        # What a server sent in place of HTTP may repeat the request's credentials.
        reason = str(cause) if isinstance(cause, OSError) else type(cause).__name__
        return RequestError(
            ConnectionFailed,
            f"the connection to {self._settings.server} failed: {printable(reason)}",
        )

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
    """urllib3 wraps the errors of sockets, as a cause or as an argument."""
    for wrapped in (error.__cause__, *error.args):
        if isinstance(wrapped, BaseException):
            return _root_cause(wrapped)
    return error


def _new_pool(urllib3: Any, settings: S3Settings) -> Any:
    """It goes through the proxy that `HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY` names."""
    address = urlsplit(settings.bucket_url)
    options: dict[str, Any] = {"maxsize": _IDLE_CONNECTIONS_MAX}
    if address.scheme == "https":
        options["ssl_context"] = _tls_context(settings.ca_bundle)
    proxies = getproxies()
    proxy = proxies.get(address.scheme) or proxies.get("all")
    if not proxy or _bypasses_proxy(address.netloc, proxies.get("no", "")):
        return urllib3.PoolManager(**options)
    try:
        parsed = urllib3.util.parse_url(proxy if "://" in proxy else f"http://{proxy}")
        login = urllib3.make_headers(proxy_basic_auth=parsed.auth and unquote(parsed.auth))
        return urllib3.ProxyManager(parsed._replace(auth=None).url, proxy_headers=login, **options)
    except ValueError:
        raise InvalidArgument("the proxy for S3 must be http:// or https://HOST[:PORT]") from None


def _bypasses_proxy(netloc: str, exceptions: str) -> bool:
    """`NO_PROXY` may list networks too, which the standard library does not understand."""
    for entry in exceptions.split(","):
        with suppress(ValueError):
            if ip_address(urlsplit(f"//{netloc}").hostname or "") in ip_network(entry.strip()):
                return True
    return bool(proxy_bypass(netloc))


@lru_cache(maxsize=4)
def _tls_context(ca_bundle: bytes) -> ssl.SSLContext:
    """Cached, because loading the system's authorities is slow, and each Spark task opens a store."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_default_certs()
    if ca_bundle:
        try:
            context.load_verify_locations(cadata=ca_bundle.decode("ascii", "ignore"))
        except ssl.SSLError:
            raise InvalidArgument("AWS_CA_BUNDLE must be a file with PEM certificates") from None
    return context
