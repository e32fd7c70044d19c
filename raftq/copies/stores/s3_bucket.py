"""The S3 API calls that raftq makes.

Each is one attempt, and raises RequestError; `s3_store.py` retries them.

The status 200 proves nothing, because a proxy may send it or the body may be cut short. So each response must
be the kind of document that its request calls for.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from html import escape
from typing import Final, NamedTuple, TypeVar
from urllib.parse import unquote_plus
from xml.etree import ElementTree as ET

from raftq.copies.stores.s3_errors import RequestError, unclear
from raftq.copies.stores.s3_http import S3Connections, S3Request, S3Response
from raftq.copies.stores.s3_settings import S3Settings

PAGE_KEYS: Final = 1_000
"""The most that one request lists or deletes."""

Result = TypeVar("Result")
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"


class UnclearReplyError(Exception):
    """A successful response is not what was requested. The text completes "the server answered with"."""


class ListedObject(NamedTuple):
    """An object in a listing. `version` changes whenever it is written."""

    key: str
    size: int
    version: str


class ListingPage(NamedTuple):
    """A page of a listing. `next_token` is empty on the last one."""

    objects: list[ListedObject]
    next_token: str


def page_of(reply: S3Response, prefix: str) -> ListingPage:
    """Parse one page of a listing of `prefix`. Raises: UnclearReplyError."""
    root = _document(reply, "ListBucketResult")
    if root.find("{*}Error") is not None:
        raise UnclearReplyError("an error inside a listing")
    is_encoded = root.findtext("{*}EncodingType") == "url"
    objects = [_listed(each, is_encoded=is_encoded) for each in root.iterfind("{*}Contents")]
    if not all(each.key.startswith(prefix) for each in objects):
        raise UnclearReplyError("a listing of other objects")
    token = root.findtext("{*}NextContinuationToken", "")
    truncated = root.findtext("{*}IsTruncated", "").strip().lower()
    if truncated == "false":  # Some servers send a token with the last page too.
        return ListingPage(objects, "")
    # Without IsTruncated, a full page may have been cut. A longer one is from a server without pages.
    if not token and (truncated or len(objects) == PAGE_KEYS):
        raise UnclearReplyError("a partial listing that cannot be continued")
    return ListingPage(objects, token)


def _listed(element: ET.Element, *, is_encoded: bool) -> ListedObject:
    key, size = element.findtext("{*}Key"), element.findtext("{*}Size", "").strip()
    if not key or not size.isdecimal():
        raise UnclearReplyError("a listing that lacks a name or a size")
    version = f"{size} {element.findtext('{*}ETag')} {element.findtext('{*}LastModified')}"
    return ListedObject(unquote_plus(key) if is_encoded else key, int(size), version)


def is_doubtful(reply: S3Response) -> bool:
    """Whether a download might be a proxy's own page, or only a part of the object."""
    headers = reply.headers
    has_clear_end = "content-length" in headers or "transfer-encoding" in headers
    if not (has_clear_end and reply.body and "etag" in headers) or reply.resembles_error:
        return True
    encryption = headers.get("x-amz-server-side-encryption", "")
    has_own_key = "kms" in encryption or "x-amz-server-side-encryption-customer-key-md5" in headers
    etag = headers["etag"].strip('"')
    if has_own_key or not re.fullmatch(r"[0-9a-f]{32}", etag):
        return False  # The ETag is not the MD5 of the contents.
    return hashlib.md5(reply.body, usedforsecurity=False).hexdigest() != etag


def size_of_ranged(reply: S3Response, start: int, stop: int) -> int:
    """Check that the response has the requested range, and return the whole object's size.

    Raises: UnclearReplyError.
    """
    stated = re.fullmatch(r"bytes (\d+)--?\d+/(\d+)", reply.headers.get("content-range", ""))
    if stated is None:
        raise UnclearReplyError("a part of an object, without saying which")
    first, size = int(stated[1]), int(stated[2])
    if first != start or len(reply.body) != min(stop, size) - start:
        raise UnclearReplyError("another part of the object than was asked for")
    return size


def etag_of(reply: S3Response) -> str:
    """Return the ETag of an uploaded object or part. Raises: UnclearReplyError."""
    if not reply.headers.get("etag"):
        raise UnclearReplyError("no receipt for the upload")
    return reply.headers["etag"]


def upload_id_of(reply: S3Response) -> str:
    """Return the id of a new multipart upload. Raises: UnclearReplyError."""
    upload_id = _document(reply, "InitiateMultipartUploadResult").findtext("{*}UploadId")
    if not upload_id:
        raise UnclearReplyError("no id for the upload")
    return upload_id


def check_completed(reply: S3Response) -> None:
    """Raise UnclearReplyError unless the response confirms a completed multipart upload."""
    _document(reply, "CompleteMultipartUploadResult")


def deleted_keys(reply: S3Response) -> set[str]:
    """Return the keys that a bulk delete confirms. Raises: UnclearReplyError."""
    root = _document(reply, "DeleteResult")
    return {each.findtext("{*}Key", "") for each in root.iterfind("{*}Deleted")}


def _document(reply: S3Response, name: str) -> ET.Element:
    try:
        # While it works on a request, S3 sends white space to keep the connection open.
        root = ET.fromstring(reply.body.lstrip())  # noqa: S314 - expat limits entity expansion.
    except ET.ParseError, LookupError, ValueError:
        raise UnclearReplyError(f"an empty, cut or malformed {name}") from None
    if root.tag.rpartition("}")[2] != name or root.find("{*}Code") is not None:
        raise UnclearReplyError(f"another document than a {name}")
    return root


class ObjectRange(NamedTuple):
    """Some bytes of an object, and the size of all of it."""

    data: bytes
    object_size: int


class Bucket:
    """A client of one S3 bucket, safe for threads. Keys include the prefix of the store."""

    def __init__(self, settings: S3Settings) -> None:
        """Prepare the connections, without sending a request. Raises: NotInstalled, InvalidArgument."""
        self._settings = settings
        self.connections = S3Connections(settings)

    def list_page(self, prefix: str, token: str, used_tokens: Collection[str]) -> ListingPage:
        """Fetch one page of a listing. `token` is empty for the first page."""
        page = self._list(prefix, {"continuation-token": token} if token else {})
        if page.next_token in used_tokens:
            raise unclear("a listing that goes in a circle", self._settings)
        return page

    def listed_size(self, key: str) -> int | None:
        """Return an object's size according to a listing; None if there is no such object.

        One result is enough, because a key sorts first among those that begin with it.
        """
        page = self._list(key, {"max-keys": "1"})
        return next((each.size for each in page.objects if each.key == key), None)

    def _list(self, prefix: str, options: Mapping[str, str]) -> ListingPage:
        # Without the encoding, one foreign key with a control character makes the XML invalid.
        query = {"list-type": "2", "prefix": prefix, "encoding-type": "url", **options}
        return self._send(S3Request("GET", query=query), lambda reply: page_of(reply, prefix))

    def get(self, key: str) -> bytes:
        request = S3Request("GET", key, headers=self._settings.customer_key_headers)
        return self._send(request, lambda reply: self._whole(key, reply))

    def get_range(self, key: str, start: int, stop: int) -> ObjectRange:
        """Read a range of an object's bytes. The result is shorter if the object ends before `stop`."""

        def span_of(reply: S3Response) -> ObjectRange:
            if reply.status == 206:
                return ObjectRange(reply.body, size_of_ranged(reply, start, stop))
            whole = self._whole(key, reply)  # A server may ignore the range.
            return ObjectRange(whole[start:stop], len(whole))

        headers = {"Range": f"bytes={start}-{stop - 1}", **self._settings.customer_key_headers}
        try:
            return self._send(S3Request("GET", key, headers=headers), span_of)
        except RequestError as error:
            if start == 0 and error.code == "InvalidRange":  # An empty object has no first byte.
                return ObjectRange(b"", 0)
            raise

    def _whole(self, key: str, reply: S3Response) -> bytes:
        """Return a GET's body. A listing must confirm a doubtful one, as wrong bytes would look like damage."""
        if reply.status != 200:
            raise UnclearReplyError(f"the status {reply.status} in place of the object")
        if is_doubtful(reply) and self.listed_size(key) != len(reply.body):
            raise UnclearReplyError("something other than the listed object")
        return reply.body

    def put(self, key: str, data: bytes, condition: Mapping[str, str]) -> None:
        headers = {**self._settings.encryption_headers, **condition}
        self._send(S3Request("PUT", key, headers=headers, body=data), etag_of)

    def begin_upload(self, key: str) -> str:
        """Begin a multipart upload, and return its id."""
        request = S3Request("POST", key, {"uploads": ""}, self._settings.encryption_headers)
        return self._send(request, upload_id_of)

    def put_part(self, key: str, upload_id: str, number: int, data: bytes) -> str:
        """Upload one part, numbered from 1, and return its ETag."""
        query = {"partNumber": str(number), "uploadId": upload_id}
        request = S3Request("PUT", key, query, self._settings.customer_key_headers, data)
        return self._send(request, etag_of)

    def complete_upload(
        self, key: str, upload_id: str, etags: Sequence[str], size: int, condition: Mapping[str, str]
    ) -> None:
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{escape(etag, quote=False)}</ETag></Part>"
            for number, etag in enumerate(etags, 1)
        )
        body = f'<CompleteMultipartUpload xmlns="{_NAMESPACE}">{parts}</CompleteMultipartUpload>'
        query = {"uploadId": upload_id}
        headers = {**self._settings.customer_key_headers, **condition}
        request = S3Request("POST", key, query, headers, body.encode(), work_bytes=size)
        self._send(request, check_completed)

    def abort_upload(self, key: str, upload_id: str) -> None:
        self.connections.send(S3Request("DELETE", key, {"uploadId": upload_id}))

    def delete(self, key: str) -> None:
        """Delete an object, if it exists. In a versioned bucket, this adds a delete marker."""
        try:
            reply = self.connections.send(S3Request("DELETE", key))
        except RequestError as error:
            if error.is_missing:  # S3 ignores a missing key, but not every server does.
                return
            raise
        if reply.body.strip():
            raise unclear("a text in place of a receipt", self._settings)

    def delete_many(self, keys: Sequence[str]) -> set[str]:
        """Delete several objects in one request. Return the keys that the server says it has deleted."""
        objects = "".join(f"<Object><Key>{escape(key, quote=False)}</Key></Object>" for key in keys)
        body = f'<Delete xmlns="{_NAMESPACE}">{objects}</Delete>'.encode()
        return self._send(S3Request("POST", query={"delete": ""}, body=body), deleted_keys)

    def _send(self, request: S3Request, read: Callable[[S3Response], Result]) -> Result:
        try:
            return read(self.connections.send(request))
        except UnclearReplyError as error:
            raise unclear(str(error), self._settings) from None
