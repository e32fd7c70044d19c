"""A prefix in an S3 bucket as a `raftq.backup.store.Store`, through obstore."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from typing import IO, Any, Final

from raftq.env.s3_settings import S3Settings
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    NotInstalled,
    Timeout,
)
from raftq.limits import MIB
from raftq.redaction import MASK, printable

_RETRIES: Final = 8
_PART_BYTES: Final = 8 * MIB
_PARTS_AT_ONCE: Final = 2
_WRONG_CREDENTIALS: Final = frozenset(
    {"InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "ExpiredToken"}
)


class S3Store:
    """Safe for threads. It pickles with its credentials, so Spark's executors need none of their own.

    A request that stalls is retried once, and each ends within three times the timeout. Besides
    FileNotFoundError, methods raise AuthenticationFailed, AccessDenied, InvalidArgument (no such
    bucket), Timeout and ConnectionFailed.
    """

    is_private = False

    def __init__(self, settings: S3Settings) -> None:
        """Sends no request. Raises: NotInstalled, InvalidArgument."""
        self._settings = settings
        # The prefix is added here, because some versions of obstore omit or repeat theirs.
        self._prefix = settings.prefix
        self._bucket = _bucket(settings)

    def __reduce__(self) -> tuple[type["S3Store"], tuple[S3Settings]]:
        return S3Store, (self._settings,)

    def __str__(self) -> str:
        return f"s3://{self._settings.bucket}/{self._prefix}".removesuffix("/")

    def walk(self, folder: str = "") -> Iterator[tuple[str, int]]:
        """The name within the folder and the size of each object below it, at any depth."""
        prefix = self._prefix + (f"{folder}/" if folder else "")
        with self._translated("list", folder):
            for page in self._bucket.list(prefix or None, chunk_size=1_000):
                for each in page:
                    if each["path"].startswith(prefix):
                        yield each["path"].removeprefix(prefix), each["size"]

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: size for name, size in self.walk(folder) if "/" not in name}

    def names(self, folder: str) -> list[str]:
        return sorted(self.sizes(folder))

    def read(self, name: str) -> bytes:
        with self._translated("read", name):
            return bytes(self._bucket.get(self._prefix + name).bytes())

    def read_range(self, name: str, start: int, stop: int) -> bytes:
        with self._translated("read", name):
            return bytes(self._bucket.get_range(self._prefix + name, start=start, end=stop))

    def write(self, name: str, data: bytes | IO[bytes]) -> None:
        """A large file is sent in parts, and appears only once it is complete."""
        with self._translated("write", name):
            self._bucket.put(
                self._prefix + name, data, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE
            )

    def delete(self, name: str) -> None:
        try:
            with self._translated("delete", name):
                self._bucket.delete(self._prefix + name)
        except FileNotFoundError:
            return

    def delete_all(self, names: Sequence[str]) -> None:
        try:
            with self._translated("delete from", ""):
                self._bucket.delete([self._prefix + name for name in names])
        except FileNotFoundError:  # S3 ignores a missing key, but not every compatible server does.
            for name in names:
                self.delete(name)

    @contextmanager
    def _translated(self, verb: str, name: str) -> Iterator[None]:
        """The cause is dropped, because a server's reply may repeat the request's credentials."""
        try:
            yield
        except (OSError, import_module("obstore.exceptions").BaseError) as error:
            failure = self._failure(error, f"cannot {verb} {self}/{name}")
        else:
            return
        raise failure from None

    def _failure(self, error: Exception, what: str) -> Exception:
        settings, text = self._settings, str(error)
        for secret in filter(None, (settings.secret_key, settings.session_token)):
            text = text.replace(secret, MASK)
        code = match[1] if (match := re.search(r"<Code>(\w+)</Code>", text)) else ""
        server = settings.endpoint or f"AWS in {settings.region}"
        if code == "NoSuchBucket":
            return InvalidArgument(f"{what}: {server} has no such bucket; create it first")
        if isinstance(error, FileNotFoundError):
            return FileNotFoundError(f"{what}: it does not exist")
        if code in _WRONG_CREDENTIALS:
            return AuthenticationFailed(f"{what}: {server} refuses the AWS credentials ({code})")
        if status := re.search(r"status code: (\d{3})", text):
            answer = f"{what}: {server} answered {status[1]} {code}".rstrip()
            if status[1] in {"401", "403"}:
                return AccessDenied(f"{answer}; check the credentials and the bucket's policy")
            if status[1] < "500":
                return InvalidArgument(f"{answer}; check AWS_ENDPOINT_URL and AWS_REGION")
            return ConnectionFailed(answer, outcome="unknown")
        if re.search(r"kind: Timeout|TimedOut", text):
            return Timeout(
                f"{what}: {server} did not answer in {settings.timeout_seconds:g} s; "
                "RAFTQ_S3_TIMEOUT sets that limit"
            )
        if "redirect without LOCATION" in text:
            return InvalidArgument(f"{what}: the bucket is in another region; set AWS_REGION")
        causes = re.findall(r'message: "([^"]+)"|(Invalid(?:Certificate|Message)\(\s*\w+)', text)
        summary = text.partition("\n")[0].partition("<")[0].rpartition(" - ")[2]
        reason = re.sub(r"\(\s+", ": ", "".join(causes[-1])) if causes else summary
        return ConnectionFailed(f"{what} at {server}: {printable(reason)}", outcome="unknown")


def _bucket(settings: S3Settings) -> Any:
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
    }
    timeout = timedelta(seconds=settings.timeout_seconds)
    backoff = {"init_backoff": timeout / 300, "max_backoff": timeout / 10, "base": 3}
    options: dict[str, Any] = {
        "allow_http": settings.endpoint.startswith("http:"),
        "timeout": timeout,
    }
    if settings.ca_bundle:
        options["root_certificate"] = settings.ca_bundle
    try:
        return library.S3Store(
            settings.bucket,
            config={name: value for name, value in config.items() if value},
            client_options=options,
            retry_config={
                "max_retries": _RETRIES,
                "retry_timeout": timeout * 1.5,
                "backoff": backoff,
            },
        )
    except import_module("obstore.exceptions").BaseError as error:
        reason = str(error).partition("\n")[0]
        raise InvalidArgument(f"an AWS_* variable is invalid: {reason}") from None
