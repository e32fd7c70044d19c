"""A prefix in an S3 bucket as a `raftq.backup.store.Store`, through obstore."""

import errno
import io
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import IO, Any, Final, Literal, TypeVar

from raftq.backoff import Backoff
from raftq.env.s3_errors import Failure, failure_of
from raftq.env.s3_settings import S3Settings
from raftq.errors import InvalidArgument, NotInstalled
from raftq.limits import KIB, MIB

_BACKOFF_TIMEOUTS: Final = Backoff(first=1 / 300, limit=1 / 10, factor=3)
"""As fractions of the timeout."""
_RETRIES: Final = 8
_RETRY_SECONDS_MAX: Final = 180
"""obstore's retries reuse a signature, which some servers accept for only five minutes."""
_PART_BYTES: Final = 8 * MIB
_PARTS_AT_ONCE: Final = 2
_DELETES_AT_ONCE: Final = 16
_PAGE_BYTES: Final = 512 * KIB
"""About the size of a listing of 1,000 objects."""
_BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""For all of a store's transfers together. A slower server counts as stalled."""

Result = TypeVar("Result")
_Purpose = Literal["upload", "download", "bulk delete", "other"]


class S3Store:
    """Safe for threads. It pickles with its credentials, so Spark's executors need none of their own.

    The timeout limits how long the server may be silent, not how long a transfer may take. Besides
    FileNotFoundError, methods raise AuthenticationFailed, AccessDenied, InvalidArgument, StorageFull,
    Timeout and ConnectionFailed.
    """

    is_private = False

    def __init__(self, settings: S3Settings) -> None:
        """Sends no request. Raises: NotInstalled, InvalidArgument."""
        self._settings = settings
        # The prefix is added here, because some versions of obstore omit or repeat theirs.
        self._prefix = settings.prefix
        self._clients: dict[tuple[S3Settings, _Purpose, float], Any] = {}
        self._mutex = threading.Lock()
        self._requests = 0
        self._requests_peak = 1
        self._has_slow_uploads = False
        self._client("other")  # Reports bad settings at once.
        self._errors = (OSError, import_module("obstore.exceptions").BaseError)

    def __reduce__(self) -> tuple[type["S3Store"], tuple[S3Settings]]:
        return S3Store, (self._settings,)

    def __str__(self) -> str:
        return f"s3://{self._settings.bucket}/{self._prefix}".removesuffix("/")

    def walk(self, folder: str = "") -> Iterator[tuple[str, int]]:
        """The name within the folder and the size of each object below it, at any depth."""
        return ((name, each["size"]) for name, each in self._objects(folder))

    def versions(self, folder: str) -> dict[str, str]:
        return {
            name: f"{each['size']} {each['e_tag']} {each['last_modified']}"
            for name, each in self._objects(folder)
        }

    def _objects(self, folder: str) -> Iterator[tuple[str, dict[str, Any]]]:
        prefix = self._prefix + (f"{folder}/" if folder else "")
        seen: set[str] = set()
        pages = None

        def next_page() -> list[dict[str, Any]]:
            """After a failure the listing starts again."""
            nonlocal pages
            rest, pages = pages or self._bucket.list(prefix or None, chunk_size=1000), None
            for page in rest:
                if new := [each for each in page if each["path"] not in seen]:
                    pages = rest
                    return new
            return []

        while page := self._request("list", folder, next_page):
            for each in page:
                seen.add(each["path"])
                if each["path"].startswith(prefix):
                    yield each["path"].removeprefix(prefix), each

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: size for name, size in self.walk(folder) if "/" not in name}

    def names(self, folder: str) -> list[str]:
        return sorted(self.sizes(folder))

    def read(self, name: str) -> bytes:
        return self._request("read", name, partial(self._download, name, {}))

    def read_range(self, name: str, start: int, stop: int) -> bytes:
        return self._request("read", name, partial(self._download, name, {"range": (start, stop)}))

    def _download(self, name: str, options: dict[str, Any]) -> bytes:
        result = self._client("download").get(self._prefix + name, options=options)
        chunks, size, begun = [], 0, time.monotonic()
        for chunk in result.stream(min_chunk_size=1):
            chunks.append(chunk)
            size += len(chunk)
            if time.monotonic() - begun > self._seconds_for(size):
                raise TimeoutError
        return b"".join(chunks)

    def write(self, name: str, data: bytes | IO[bytes]) -> None:
        """A large file is sent in parts, and appears only once it is complete."""
        size = len(data) if isinstance(data, bytes) else data.seek(0, io.SEEK_END)
        size = min(size, _PART_BYTES * _PARTS_AT_ONCE)

        def upload() -> None:
            if not isinstance(data, bytes):
                data.seek(0)
            self._client("upload", size if self._has_slow_uploads else 0).put(
                self._prefix + name, data, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE
            )

        self._request("write", name, upload)

    def create(self, name: str, data: bytes) -> None:
        try:
            stored = self.read(name)
        except FileNotFoundError:
            self.write(name, data)
            return
        if stored != data:
            raise FileExistsError(errno.EEXIST, "File exists with other contents", f"{self}/{name}")

    def delete(self, name: str) -> None:
        with suppress(FileNotFoundError):  # S3 ignores a missing key, but not every server does.
            self._request("delete", name, lambda: self._bucket.delete(self._prefix + name))

    def delete_all(self, names: Sequence[str]) -> None:
        """Not every server has bulk deletes. Single ones also find out why an object was refused."""
        with suppress(*self._errors):
            self._client("bulk delete").delete([self._prefix + name for name in names])
            return
        with ThreadPoolExecutor(_DELETES_AT_ONCE, "raftq-delete") as pool:
            list(pool.map(self.delete, names))

    def _request(self, verb: str, name: str, send: Callable[[], Result]) -> Result:
        """Obstore retries server errors and lost connections. This retries the rest, a stall once."""
        retries, has_stalled = 0, False
        while True:
            settings = self._settings
            try:
                with self._counted():
                    return send()
            except self._errors as error:
                # Raised outside this block, because the cause may hold credentials.
                failure = failure_of(error, verb, f"{self}/{name}", settings)
            if failure.needs_checksum and verb == "write" and not settings.sends_checksums:
                # Only on request, because some servers refuse the header.
                self._settings = replace(settings, sends_checksums=True)
            elif failure.is_stall:
                if has_stalled or (verb == "write" and not self._is_merely_slow(name)):
                    raise failure.error
                has_stalled = True
            else:
                self._back_off(failure, retries)
                retries += 1

    def _back_off(self, failure: Failure, retries: int) -> None:
        if not failure.is_transient or failure.was_retried or retries == _RETRIES:
            raise failure.error
        longest = self._settings.timeout_seconds * _BACKOFF_TIMEOUTS.pause(retries)
        time.sleep(secrets.SystemRandom().uniform(longest / 2, longest))

    def _is_merely_slow(self, name: str) -> bool:
        """Obstore does not show an upload's progress, so ask whether the server still answers."""
        try:
            self._bucket.list_with_delimiter(self._prefix + name)
        except self._errors as error:
            if not failure_of(error, "list", name, self._settings).status:
                return False
        self._has_slow_uploads = True
        return True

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

    def _seconds_for(self, size: int) -> float:
        """The limit for transferring `size` bytes, on a link that is shared with the other requests."""
        return self._settings.timeout_seconds + size * self._requests_peak / _BYTES_PER_SECOND_MIN

    @property
    def _bucket(self) -> Any:
        return self._client("other")

    def _client(self, purpose: _Purpose, size: int = _PAGE_BYTES) -> Any:
        """A client's limit is fixed, so limits are rounded to keep the clients few."""
        timeout = self._settings.timeout_seconds
        seconds = timeout * 2 ** round(math.log2(self._seconds_for(size) / timeout))
        if purpose == "download":  # `_download` enforces the minimum rate.
            seconds = timedelta(days=1).total_seconds()
        with self._mutex:
            if (key := (self._settings, purpose, seconds)) not in self._clients:
                self._clients[key] = _new_client(*key)
            return self._clients[key]


def _new_client(settings: S3Settings, purpose: _Purpose, seconds: float) -> Any:
    try:
        library = import_module("obstore.store")
    except ImportError as error:
        raise NotInstalled(
            "s3:// needs the package obstore: pip install '.[s3]' in a checkout"
        ) from error
    config = {
        "endpoint": settings.endpoint,
        "aws_endpoint_url_s3": settings.endpoint,
        "metadata_endpoint": settings.metadata_endpoint,
        "region": settings.region,
        "access_key_id": settings.access_key,
        "secret_access_key": settings.secret_key,
        "session_token": settings.session_token,
        "checksum_algorithm": settings.sends_checksums and "sha256",
        "disable_bulk_delete": purpose != "bulk delete",
    }
    timeout = timedelta(seconds=settings.timeout_seconds)
    # The wait for a response includes the time that the request's body takes.
    silence = timedelta(seconds=seconds) if purpose == "upload" else timeout
    options: dict[str, Any] = {
        "allow_http": settings.endpoint.startswith("http:"),
        "connect_timeout": timeout,
        "read_timeout": silence,
        "timeout": timedelta(seconds=seconds),
    }
    if settings.ca_bundle:
        options["root_certificate"] = settings.ca_bundle
    try:
        return library.S3Store(
            settings.bucket,
            config={name: value for name, value in config.items() if value},
            client_options=options,
            retry_config={
                "max_retries": 0 if purpose == "bulk delete" else _RETRIES,
                # Below the limit, so that a stall is left to `_request`.
                "retry_timeout": min(silence * 0.9, timedelta(seconds=_RETRY_SECONDS_MAX)),
                "backoff": {
                    "init_backoff": timeout * _BACKOFF_TIMEOUTS.first,
                    "max_backoff": timeout * _BACKOFF_TIMEOUTS.limit,
                    "base": _BACKOFF_TIMEOUTS.factor,
                },
            },
        )
    except import_module("obstore.exceptions").BaseError as error:
        reason = str(error).partition("\n")[0]
        raise InvalidArgument(f"an AWS_* variable is invalid: {reason}") from None
