"""The S3 API calls that raftq makes.

Each is one attempt, and raises RequestError; `s3_store.py` retries them.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from html import escape
from typing import NamedTuple, TypeVar

from raftq.copies.stores import s3_replies as replies
from raftq.copies.stores.s3_errors import RequestError, unclear
from raftq.copies.stores.s3_http import S3Connections, S3Request, S3Response
from raftq.copies.stores.s3_replies import ListingPage, UnclearReplyError
from raftq.copies.stores.s3_settings import S3Settings

Result = TypeVar("Result")
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"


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
        return self._send(S3Request("GET", query=query), lambda reply: replies.page_of(reply, prefix))

    def get(self, key: str) -> bytes:
        request = S3Request("GET", key, headers=self._settings.customer_key_headers)
        return self._send(request, lambda reply: self._whole(key, reply))

    def get_range(self, key: str, start: int, stop: int) -> ObjectRange:
        """Read a range of an object's bytes. The result is shorter if the object ends before `stop`."""

        def span_of(reply: S3Response) -> ObjectRange:
            if reply.status == 206:
                return ObjectRange(reply.body, replies.size_of_ranged(reply, start, stop))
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
        if replies.is_doubtful(reply) and self.listed_size(key) != len(reply.body):
            raise UnclearReplyError("something other than the listed object")
        return reply.body

    def put(self, key: str, data: bytes, condition: Mapping[str, str]) -> None:
        headers = {**self._settings.encryption_headers, **condition}
        self._send(S3Request("PUT", key, headers=headers, body=data), replies.etag_of)

    def begin_upload(self, key: str) -> str:
        """Begin a multipart upload, and return its id."""
        request = S3Request("POST", key, {"uploads": ""}, self._settings.encryption_headers)
        return self._send(request, replies.upload_id_of)

    def put_part(self, key: str, upload_id: str, number: int, data: bytes) -> str:
        """Upload one part, numbered from 1, and return its ETag."""
        query = {"partNumber": str(number), "uploadId": upload_id}
        request = S3Request("PUT", key, query, self._settings.customer_key_headers, data)
        return self._send(request, replies.etag_of)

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
        self._send(request, replies.check_completed)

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
        return self._send(S3Request("POST", query={"delete": ""}, body=body), replies.deleted_keys)

    def _send(self, request: S3Request, read: Callable[[S3Response], Result]) -> Result:
        try:
            return read(self.connections.send(request))
        except UnclearReplyError as error:
            raise unclear(str(error), self._settings) from None
