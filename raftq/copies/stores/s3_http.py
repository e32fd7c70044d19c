"""Sends one HTTP request to S3, for `s3_bucket.py`. botocore signs it, and urllib3 carries it.

A transfer times out if the server is silent or falls below a minimum rate, not because it is large.

A request is signed with the given keys, a profile's, or those of this machine's role (web identity, container or
instance). The connection pools for S3 and the other hosts that it needs, such as STS, use the environment's proxies and
certificate authorities.
"""

import base64
import hashlib
import os
import re
import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from importlib import import_module
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import SplitResult, quote, unquote, urlencode, urljoin, urlsplit
from xml.etree import ElementTree as ET

from raftq.base.limits import KIB
from raftq.base.redaction import printable
from raftq.copies.stores.s3_errors import EXPIRED, WRONG_REGION, RequestError, named_region, read_error, refusal, stall
from raftq.copies.stores.s3_settings import DEFAULT_REGION, S3Settings, import_botocore, is_on
from raftq.errors import AuthenticationFailed, ConnectionFailed, InvalidArgument, RaftqError, Timeout

_IDLE_CONNECTIONS_MAX: Final = 32

_ASSUMED_FIELDS: Final = {
    "access_key": "AccessKeyId",
    "secret_key": "SecretAccessKey",
    "token": "SessionToken",
    "expiry_time": "Expiration",
}
"""botocore's name for each element in the reply of STS."""

_CHUNK_BYTES: Final = 256 * KIB
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_REDIRECTS_MAX: Final = 5
_BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""For all of a store's transfers together. A slower server counts as stalled."""
_ERROR_OR_PAGE: Final = re.compile(rb"\s*(<\?xml[^>]*>\s*)?<(Error|!doctype|html|head|body|h1)\b", re.IGNORECASE)


class ConnectionPools:
    """A cache of connection pools by host. It is safe for threads and across a fork."""

    def __init__(self, ca_bundle: bytes) -> None:
        self._ca_bundle = ca_bundle
        self._mutex = threading.Lock()
        self._pools: dict[tuple[int, str, str], Any] = {}

    def for_url(self, url: str) -> Any:
        """Return the urllib3 pool manager for this URL's host. Raises: InvalidArgument."""
        address = urlsplit(url)
        # On an inherited connection, a forked process could read the reply to its parent's request.
        key = (os.getpid(), address.scheme, address.netloc)
        with self._mutex:
            if key not in self._pools:
                self._pools[key] = _new_pool(address, self._ca_bundle)
            return self._pools[key]


def _new_pool(address: SplitResult, ca_bundle: bytes) -> Any:
    urllib3 = import_module("urllib3")
    options: dict[str, Any] = {"maxsize": _IDLE_CONNECTIONS_MAX}
    if address.scheme == "https":
        options["ssl_context"] = _tls_context(ca_bundle)
    proxy = _proxy_for(address)
    if not proxy:
        return urllib3.PoolManager(**options)
    if proxy.lower().startswith("https:"):
        options["ssl_context"] = options["proxy_ssl_context"] = _tls_context(ca_bundle)
    try:
        parsed = urllib3.util.parse_url(proxy if "://" in proxy else f"http://{proxy}")
        login = urllib3.make_headers(proxy_basic_auth=parsed.auth and unquote(parsed.auth))
        return urllib3.ProxyManager(parsed._replace(auth=None).url, proxy_headers=login, **options)
    except ValueError:
        raise InvalidArgument(
            "the proxy for S3 must be http://HOST[:PORT] or https://HOST[:PORT]; "
            "check HTTPS_PROXY, HTTP_PROXY and ALL_PROXY"
        ) from None


def _proxy_for(address: SplitResult) -> str:
    """Return the proxy for an address; "" if the environment names none, or `NO_PROXY` covers the address."""
    library = import_module("urllib.request")  # It is slow to load, and a directory needs none.
    proxies: dict[str, str] = library.getproxies()
    proxy = proxies.get(address.scheme) or proxies.get("all")
    if not proxy or library.proxy_bypass(address.netloc):
        return ""
    # `NO_PROXY` may list networks too, which the standard library does not understand.
    for entry in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ip_address(address.hostname or "") in ip_network(entry.strip(), strict=False):
                return ""
    return proxy


@lru_cache(maxsize=4)
def _tls_context(ca_bundle: bytes) -> ssl.SSLContext:
    """Build a TLS context. It is cached, as loading the authorities is slow and each Spark task opens a store."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A bundle may hold only an intermediate.
    context.load_default_certs()
    if ca_bundle:
        try:
            context.load_verify_locations(cadata=ca_bundle.decode("ascii", "ignore"))
        except ssl.SSLError:
            raise InvalidArgument("AWS_CA_BUNDLE must be a file with PEM certificates") from None
    return context


class S3Credentials:
    """A store's current credentials, safe for threads. botocore renews those of a role before they expire."""

    def __init__(self, settings: S3Settings, pools: ConnectionPools) -> None:
        self._settings = settings
        self._pools = pools
        self._mutex = threading.Lock()
        self._source: Any = None
        self._expired: Any = None

    def current(self) -> Any:
        """Return the current keys, as an object with `access_key`, `secret_key` and `token`.

        Raises: RequestError, AuthenticationFailed, InvalidArgument.
        """
        begun = time.monotonic()
        try:
            if keys := self._fetch():
                return keys
            reason, is_lasting = "the metadata service gave none", False
        except RequestError, RaftqError:
            raise
        except Exception as error:
            reason, is_lasting = _reason(error), _is_lasting(error)
        # botocore hides its timeouts. Retried like a quick failure, a stall would last for minutes.
        has_stalled = time.monotonic() - begun >= self._settings.timeout_seconds
        transient = Timeout if has_stalled else ConnectionFailed
        if profile := self._settings.profile:
            raise RequestError(
                AuthenticationFailed if is_lasting else transient,
                f"cannot get the credentials of {profile}: {printable(reason)}",
            )
        raise _no_role(transient, reason)

    def forget(self, expired: Any) -> None:
        """Discard keys that the server has reported as expired, so that new ones are fetched."""
        with self._mutex:
            self._source = None
            if self._settings.profile:
                self._expired = expired
                self._settings = replace(self._settings, access_key="")

    def portable_settings(self) -> S3Settings:
        """Return settings with the profile's current keys, for a machine that may lack it.

        Raises: as `current`.
        """
        if not self._settings.profile:
            return self._settings
        keys = self.current()
        return replace(
            self._settings, access_key=keys.access_key, secret_key=keys.secret_key, session_token=keys.token or ""
        )

    def _fetch(self) -> Any:
        with self._mutex:
            if self._source is None:
                self._source = _source(self._settings, self._pools)
            source = self._source
            expired, self._expired = self._expired, None
        if source is None:
            return None
        keys = source.get_frozen_credentials()
        if keys == expired:
            reason = f"the credentials of {self._settings.profile} have expired; renew them"
            raise RequestError(AuthenticationFailed, reason)
        return keys


def _reason(error: Exception) -> str:
    """Describe an error. Only known ones are quoted, because those of parsers may repeat the credentials."""
    errors = import_module("botocore.exceptions")
    http_error = import_module("urllib3.exceptions").HTTPError
    if isinstance(error, errors.ClientError):
        return f"{error.operation_name} failed with {error.response.get('Error', {}).get('Code')}"
    is_known = isinstance(error, (errors.BotoCoreError, http_error, OSError))
    return str(error) if is_known else type(error).__name__


def _is_lasting(error: Exception) -> bool:
    """Whether a profile would fail again in the same way."""
    errors = import_module("botocore.exceptions")
    if isinstance(error, errors.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        code = error.response.get("Error", {}).get("Code")
        is_refusal = bool(code) and status in {400, 401, 403}
        return is_refusal and code not in {"Throttling", "IDPCommunicationError"}
    unclear_reply = import_module("botocore.parsers").ResponseParserError
    transient = errors.ConnectionError | errors.HTTPClientError | unclear_reply | TimeoutError
    return not isinstance(error, transient)


def _no_role(kind: type[RaftqError], reason: str) -> RequestError:
    return RequestError(kind, f"cannot get the credentials of this machine's role: {printable(reason)}")


def _source(settings: S3Settings, pools: ConnectionPools) -> Any:
    """Return botocore's credentials for these settings; None if the instance has no role or does not respond."""
    library = import_module("botocore.credentials")
    if settings.access_key:
        token = settings.session_token or None
        return library.Credentials(settings.access_key, settings.secret_key, token)
    if settings.profile:
        return settings.profile.credentials(settings.region, settings.timeout_seconds)
    variables = {name: value for name, value in os.environ.items() if value.strip()}
    if "AWS_WEB_IDENTITY_TOKEN_FILE" in variables and "AWS_ROLE_ARN" in variables:
        assume = partial(_assume_role, settings, pools, variables)
        return library.DeferredRefreshableCredentials(assume, "web identity")
    return _of_container(settings, variables) or _of_instance(settings, variables)


def _of_container(settings: S3Settings, variables: dict[str, str]) -> Any:
    """Return the container's credentials; None unless the variables of ECS or EKS are set."""
    session = import_module("botocore.httpsession").URLLib3Session(timeout=settings.timeout_seconds)
    fetcher = import_module("botocore.utils").ContainerMetadataFetcher(session, lambda _: None)
    fetcher.RETRY_ATTEMPTS = 1  # The store retries, with its own pauses.
    return import_module("botocore.credentials").ContainerProvider(variables, fetcher).load()


def _of_instance(settings: S3Settings, variables: dict[str, str]) -> Any:
    if variables.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise _no_role(AuthenticationFailed, "AWS_EC2_METADATA_DISABLED forbids it, so unset that")
    fetcher = import_module("botocore.utils").InstanceMetadataFetcher(
        timeout=settings.timeout_seconds,
        env=variables,
        config={
            "ec2_metadata_service_endpoint": settings.metadata_endpoint,
            "ec2_metadata_v1_disabled": not is_on(variables, "AWS_IMDSV1_FALLBACK"),
        },
    )
    return import_module("botocore.credentials").InstanceMetadataProvider(fetcher).load()


def _assume_role(settings: S3Settings, pools: ConnectionPools, variables: dict[str, str]) -> dict[str, str]:
    """Exchange the web identity for credentials.

    botocore's own client would ignore the system's authorities and raftq's timeout, and would fail
    on empty variables.
    """
    identity = Path(variables["AWS_WEB_IDENTITY_TOKEN_FILE"]).read_text().strip()
    form = {
        "Action": "AssumeRoleWithWebIdentity",
        "Version": "2011-06-15",
        "RoleArn": variables["AWS_ROLE_ARN"],
        "RoleSessionName": variables.get("AWS_ROLE_SESSION_NAME", "raftq"),
        "WebIdentityToken": identity,
    }
    url = variables.get("AWS_ENDPOINT_URL_STS") or settings.aws.sts_url()
    response = pools.for_url(url).urlopen(
        "POST",
        url,
        body=urlencode(form),
        headers={"Content-Type": "application/x-www-form-urlencoded"},
        timeout=settings.timeout_seconds,
        retries=False,
        redirect=False,
    )
    error = read_error(response.status, response.data, (identity,))
    if error.code or response.status != 200:
        kind = AuthenticationFailed if error.code == "AccessDenied" else ConnectionFailed
        raise _no_role(kind, f"STS answered {error}")
    root = ET.fromstring(response.data)  # noqa: S314 - expat limits entity expansion.
    assumed = {name: root.findtext(f".//{{*}}{tag}", "") for name, tag in _ASSUMED_FIELDS.items()}
    if not all(assumed.values()):
        raise _no_role(ConnectionFailed, "STS answered without credentials")
    return assumed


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
