"""Parses and validates S3's responses for `s3_bucket.py`.

The status 200 proves nothing, because a proxy may send it or the body may be cut short. So each response must
be the kind of document that its request calls for.
"""

import hashlib
import re
from typing import Final, NamedTuple
from urllib.parse import unquote_plus
from xml.etree import ElementTree as ET

from raftq.copies.stores.s3_http import S3Response

PAGE_KEYS: Final = 1_000
"""The most that one request lists or deletes."""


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
