"""Keeps backups, log archives and exports under a prefix in an S3 bucket. It implements
`raftq.copies.backup.store.Store`.

On top of the single requests of `s3_bucket.py`, it adds retries, multipart uploads and create-if-absent.
"""

import errno
import io
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from typing import IO, Any, Final, TypeVar

from raftq.base.backoff import Backoff
from raftq.base.call_errors import after_effect, check_all_applied
from raftq.base.limits import MIB
from raftq.copies.stores.s3_bucket import PAGE_KEYS, Bucket, ListedObject
from raftq.copies.stores.s3_errors import UPLOAD_LOST, RequestError
from raftq.copies.stores.s3_settings import S3Settings
from raftq.errors import InvalidArgument

_BACKOFF_TIMEOUTS: Final = Backoff(first=1 / 300, limit=1 / 10, factor=3)
"""As fractions of the timeout."""
_RETRIES: Final = 8
_UPLOAD_RESTARTS: Final = 2
_PART_BYTES: Final = 8 * MIB
_SINGLE_PUT_BYTES_MAX: Final = _PART_BYTES
_PARTS_AT_ONCE: Final = 2
_DELETES_AT_ONCE: Final = 16
_IF_ABSENT: Final = {"If-None-Match": "*"}
_ENDS_UPLOAD: Final = UPLOAD_LOST | {"ConditionalRequestConflict"}
"""After these, S3 requires a multipart upload to start again from its first part."""

Result = TypeVar("Result")
_Publish = Callable[[Mapping[str, str]], None]
"""Sends the request that makes an object appear, with the headers of a condition."""


class _Upload:
    """An object that is to be written. Safe for threads."""

    def __init__(self, key: str, data: bytes | IO[bytes], *, may_replace: bool) -> None:
        self.key = key
        self.may_replace = may_replace
        self._file = io.BytesIO(data) if isinstance(data, bytes) else data
        self._mutex = threading.Lock()
        self.size = self._file.seek(0, io.SEEK_END)
        self.part_starts = range(0, max(self.size, 1), _PART_BYTES)

    def part(self, start: int) -> bytes:
        with self._mutex:
            self._file.seek(start)
            return self._file.read(_PART_BYTES)


class S3Store:
    """A store in S3, safe for threads. It pickles with its credentials, so Spark's executors need none.

    The timeout limits how long the server may be silent, not how long a transfer may take. Methods
    raise FileNotFoundError, AuthenticationFailed, AccessDenied, InvalidArgument or StorageFull only
    if the store says so. Every other failure is a Timeout or a ConnectionFailed.
    """

    is_private = False

    def __init__(self, settings: S3Settings) -> None:
        """Prepare the connections, without sending a request. Raises: NotInstalled, InvalidArgument."""
        self._settings = settings
        self._prefix = settings.prefix
        self._bucket = Bucket(settings)
        self._sends_conditions = True

    def __reduce__(self) -> tuple[type["S3Store"], tuple[S3Settings]]:
        fetch = self._bucket.connections.credentials.portable_settings
        settings = self._request("open", "", partial(self._retried, fetch))
        return S3Store, (settings,)

    def __str__(self) -> str:
        return f"s3://{self._settings.bucket}/{self._prefix}".removesuffix("/")

    def walk(self, folder: str = "") -> Iterator[tuple[str, int]]:
        """The name within the folder and the size of each object below it, at any depth."""
        return ((name, each.size) for name, each in self._objects(folder))

    def versions(self, folder: str) -> dict[str, str]:
        return {name: each.version for name, each in self._objects(folder)}

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: size for name, size in self.walk(folder) if "/" not in name}

    def names(self, folder: str) -> list[str]:
        return sorted(self.sizes(folder))

    def _objects(self, folder: str) -> Iterator[tuple[str, ListedObject]]:
        prefix = self._prefix + (f"{folder}/" if folder else "")
        token, used_tokens = "", set[str]()
        while True:
            list_page = partial(self._bucket.list_page, prefix, token, used_tokens)
            page = self._request("list", folder, partial(self._retried, list_page))
            for each in page.objects:
                if not each.key.endswith("/"):  # Consoles create such markers for folders.
                    yield each.key.removeprefix(prefix), each
            token = page.next_token
            if not token:
                return
            used_tokens.add(token)

    def read(self, name: str) -> bytes:
        return self._read(name, partial(self._bucket.get, self._key(name)))

    def read_range(self, name: str, start: int, stop: int) -> bytes:
        """Read the bytes from `start` to `stop`. Raises: OSError if the object ends before `stop`."""
        span = self._read(name, partial(self._bucket.get_range, self._key(name), start, stop))
        if span.object_size < stop:
            raise OSError(f"{self}/{name} was replaced with a shorter object while it was read")
        return span.data

    def size(self, name: str) -> int:
        """Return an object's size. It reads one byte, because the 404 of a HEAD does not say what is missing."""
        return self._read(name, partial(self._bucket.get_range, self._key(name), 0, 1)).object_size

    def _read(self, name: str, get: Callable[[], Result]) -> Result:
        def get_existing() -> Result:
            try:
                return get()
            except RequestError as error:
                if error.is_missing:
                    raise FileNotFoundError(f"cannot read {self}/{name}: it does not exist") from None
                raise

        return self._request("read", name, partial(self._retried, get_existing))

    def write(self, name: str, data: bytes | IO[bytes]) -> None:
        """Create or replace an object. A large one is sent in parts, and appears only once it is complete."""
        upload = _Upload(self._key(name), data, may_replace=True)
        self._request("write", name, partial(self._upload, upload))

    def create(self, name: str, data: bytes) -> None:
        """Write an object that does not exist yet.

        Two concurrent writers exclude each other only if the server has conditional writes.
        """
        upload = _Upload(self._key(name), data, may_replace=False)
        self._request("write", name, partial(self._upload, upload))

    def _upload(self, upload: _Upload) -> None:
        if upload.size <= _SINGLE_PUT_BYTES_MAX:
            put = partial(self._bucket.put, upload.key, upload.part(0))
            self._retried(partial(self._publish, upload, put), uploading=upload.key)
            return
        if not upload.may_replace and self._retried(partial(self._is_stored, upload)):
            return
        for restarts in range(_UPLOAD_RESTARTS + 1):
            try:
                self._upload_in_parts(upload)
            except RequestError as error:
                error.follows_unknown |= restarts > 0
                if error.code not in _ENDS_UPLOAD or restarts == _UPLOAD_RESTARTS:
                    raise
            else:
                return

    def _upload_in_parts(self, upload: _Upload) -> None:
        bucket, key = self._bucket, upload.key
        upload_id = self._retried(partial(bucket.begin_upload, key))
        is_completed = False

        def put_part(start: int) -> str:
            number = start // _PART_BYTES + 1
            put = partial(bucket.put_part, key, upload_id, number, upload.part(start))
            return self._retried(put, uploading=key, unless=_ENDS_UPLOAD)

        def complete(etags: list[str], condition: Mapping[str, str]) -> None:
            nonlocal is_completed
            bucket.complete_upload(key, upload_id, etags, upload.size, condition)
            is_completed = True

        try:
            with ThreadPoolExecutor(_PARTS_AT_ONCE, "raftq-upload") as pool:
                etags = list(pool.map(put_part, upload.part_starts))
            publish = partial(self._publish, upload, partial(complete, etags))
            self._retried(publish, unless=_ENDS_UPLOAD)
        finally:
            if not is_completed:
                with suppress(RequestError):  # A lifecycle rule removes what this leaves.
                    bucket.abort_upload(key, upload_id)

    def _publish(self, upload: _Upload, send: _Publish) -> None:
        """One attempt to make the object appear. Raises: FileExistsError, RequestError."""
        is_conditional = not upload.may_replace and self._sends_conditions
        is_guarded = is_conditional and self._settings.honours_conditions
        # A server that ignores the condition would silently replace the object, so look first.
        if not upload.may_replace and not is_guarded and self._is_stored(upload):
            return
        try:
            send(_IF_ABSENT if is_conditional else {})
        except RequestError as error:
            if is_conditional and error.rejects_condition:
                self._sends_conditions = False
                self._publish(upload, send)
            elif not self._has_arrived(upload, error):
                raise

    def _has_arrived(self, upload: _Upload, error: RequestError) -> bool:
        """Whether the object is there despite the error. Raises: FileExistsError, RequestError."""
        if error.status == 412:  # The object may be from an earlier attempt, whose reply was lost.
            return self._is_stored(upload)
        if not error.may_have_applied:
            return False
        try:
            return self._is_stored(upload)
        except RequestError:
            return False

    def _is_stored(self, upload: _Upload) -> bool:
        """Whether the store has the object, with exactly the bytes of the upload.

        Raises: FileExistsError if it has others and may not be replaced; RequestError.
        """
        for start in upload.part_starts:
            try:
                span = self._bucket.get_range(upload.key, start, start + _PART_BYTES)
            except RequestError as error:
                if error.is_missing:
                    return False
                raise
            if span.object_size != upload.size or span.data != upload.part(start):
                if upload.may_replace:
                    return False
                url = f"s3://{self._settings.bucket}/{upload.key}"
                raise FileExistsError(errno.EEXIST, "File exists with other contents", url)
        return True

    def delete(self, name: str) -> None:
        delete = partial(self._delete, self._key(name))
        self._request("delete", name, partial(self._retried, delete))

    def _delete(self, key: str) -> None:
        try:
            self._bucket.delete(key)
        except RequestError as error:
            if not (error.is_unclear_reply and self._is_gone(key)):
                raise

    def _is_gone(self, key: str) -> bool:
        """Whether the store clearly says that the object does not exist."""
        try:
            self._bucket.get_range(key, 0, 1)
        except RequestError as error:
            return error.is_missing
        return False

    def delete_all(self, names: Sequence[str]) -> None:
        """Delete objects in bulk, and then singly those that remain.

        Not every server has bulk deletes. Single ones also find out why an object was refused.
        """
        keys = [self._key(name) for name in names]
        deleted: set[str] = set()
        is_in_doubt = False
        try:
            for start in range(0, len(keys), PAGE_KEYS):
                deleted |= self._bucket.delete_many(keys[start : start + PAGE_KEYS])
        except RequestError as error:
            is_in_doubt = error.may_have_applied
        with after_effect(has_effect=is_in_doubt or bool(deleted)):
            self._delete_singly([name for name in names if self._key(name) not in deleted])

    def _delete_singly(self, names: Sequence[str]) -> None:
        """Delete objects until the first error. During an outage, each would wait for its own timeout."""
        pool = ThreadPoolExecutor(_DELETES_AT_ONCE, "raftq-delete")
        try:
            deletes = [pool.submit(self.delete, name) for name in names]
            wait(deletes, return_when=FIRST_EXCEPTION)
        finally:
            pool.shutdown(cancel_futures=True)
        check_all_applied([each.exception() for each in deletes if not each.cancelled()])

    def _key(self, name: str) -> str:
        """Return an object's key.

        Names that would lead a URL to another object, or to the bucket, are refused.
        """
        if any(part in {"", ".", ".."} for part in name.split("/")):
            raise InvalidArgument(f"{self}/{name} is not the name of an object")
        return self._prefix + name

    def _request(self, verb: str, name: str, send: Callable[[], Result]) -> Result:
        try:
            return send()
        except RequestError as error:
            raise error.explained(verb, f"{self}/{name}") from None

    def _retried(
        self, attempt: Callable[[], Result], *, uploading: str = "", unless: frozenset[str] = frozenset()
    ) -> Result:
        """Repeat an attempt after a transient failure, and once after a stall.

        Args:
            attempt: Raises RequestError.
            uploading: The key, if the attempt sends an object or a part.
            unless: The codes after which another attempt is useless.
        """
        retries, has_stalled = 0, False
        may_have_applied = False
        while True:
            try:
                return attempt()
            except RequestError as error:
                error.follows_unknown = may_have_applied
                may_have_applied |= error.may_have_applied
                if not error.is_transient or error.code in unless or retries == _RETRIES:
                    raise
                if error.is_stall:
                    if has_stalled or (uploading and not self._is_merely_slow(uploading)):
                        raise
                    has_stalled = True
                    continue
            longest = self._settings.timeout_seconds * _BACKOFF_TIMEOUTS.pause(retries)
            time.sleep(secrets.SystemRandom().uniform(longest / 2, longest))
            retries += 1

    def _is_merely_slow(self, key: str) -> bool:
        """Whether the server still responds after an upload has timed out. If so, uploads get more time."""
        try:
            self._bucket.listed_size(key)
        except RequestError as error:
            if not error.status:
                return False
        self._bucket.connections.has_slow_uploads = True
        return True


class ObjectReader(io.RawIOBase):
    """An object of a known size as a file. Each read is a request for a range."""

    def __init__(self, store: S3Store, name: str, size: int) -> None:
        self._store, self._name, self._size = store, name, size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        start, stop = self._position, min(self._position + len(buffer), self._size)
        data = self._store.read_range(self._name, start, stop) if start < stop else b""
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
