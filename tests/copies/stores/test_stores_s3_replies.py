"""Only a clear answer of S3 is believed."""

import hashlib
from contextlib import nullcontext

import pytest
from support import seaweed
from support.seaweed import error

from raftq.copies.backup.store import delete_or_replace
from raftq.copies.stores.opening import open_store
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument

CALLS = {
    "names": ("f",),
    "versions": ("f",),
    "read": ("f/a",),
    "size": ("f/a",),
    "read_range": ("f/a", 0, 1),
    "write": ("f/a", b"1"),
    "create": ("f/a", b"1"),
    "delete": ("f/a",),
    "delete_all": (["f/a"],),
}


def listing(*keys, truncated="false", token=None, size=5):
    rows = "".join(f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>" for key in keys)
    rows += f"<IsTruncated>{truncated}</IsTruncated>" if truncated else ""
    rows += "" if token is None else f"<NextContinuationToken>{token}</NextContinuationToken>"
    return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode()


def raw(status, body, **headers):
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} X\r\nConnection: close\r\n{lines}\r\n".encode() + body


@pytest.fixture
def mock(monkeypatch):
    pytest.importorskip("botocore", reason="needs the extra s3")
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 1)
    monkeypatch.setattr("raftq.copies.stores.s3_store.time", type("Clock", (), {"sleep": lambda _: None}))
    with seaweed.proxy() as server:
        seaweed.configure(monkeypatch, server.url)
        yield server


@pytest.fixture
def store(mock):
    return open_store("s3://b/x")


@pytest.mark.parametrize(
    "reply",
    [
        error(200, "InternalError"),
        error(200, "NoSuchKey"),
        error(500, "NoSuchKey"),
        error(307, "TemporaryRedirect"),
        (200, b"<!DOCTYPE html><html><body>Please sign in</body></html>"),
        raw(200, b"OK", Content_Length=2),
        raw(200, b"<ListBucketResult>", Content_Length=99, ETag="1"),
        raw(200, b"5\r\nab", Transfer_Encoding="chunked", ETag="1"),
        b"no HTTP at all\r\n",
        (404, b"404 page not found"),
        (404, b""),
        error(404, "NotFound"),
        (400, b"<html>Bad request</html>"),
        (401, b""),
        (302, b""),
        (304, b""),
        (502, b"Bad gateway"),
    ],
    ids=lambda reply: str(reply)[:50],
)
def test_an_unclear_reply_is_a_failure_that_can_pass(mock, store, reply):
    mock.fault = lambda *_: reply
    for method, arguments in CALLS.items():
        with pytest.raises(ConnectionFailed, match="s3://b/x/f") as caught:
            getattr(store, method)(*arguments)
        assert (caught.value.outcome, caught.value.reason) == ("unknown", "store_unreachable")


def test_the_403_of_a_proxy_is_believed_only_for_a_delete(mock, store):
    mock.fault = lambda *_: (403, b"<html>Forbidden</html>")
    for method, arguments in CALLS.items():
        with pytest.raises(AccessDenied if "delete" in method else ConnectionFailed):
            getattr(store, method)(*arguments)


def test_a_lock_is_emptied_on_a_server_that_has_no_deletes(mock, store):
    mock.fault = lambda method, _: (200, b"") if method == "PUT" else (501, b"Unsupported method")
    assert not delete_or_replace(store, "locks/a", b"")
    assert [method for method, _ in mock.requests] == ["DELETE", "PUT"]


@pytest.mark.parametrize("reply", [(200, b"<DeleteResult/>"), (404, b"")])
def test_a_delete_with_an_unclear_reply_counts_if_the_object_is_gone(mock, store, reply):
    mock.fault = lambda method, _: reply if method == "DELETE" else error(404, "NoSuchKey")
    store.delete("f/a")
    mock.fault = lambda method, _: reply if method == "DELETE" else (200, b"whole")
    with pytest.raises(ConnectionFailed):
        store.delete("f/a")


def test_a_server_may_list_everything_on_one_page(mock, store):
    everything = listing(*(f"x/f/{number}" for number in range(1_001)), truncated="")
    mock.fault = lambda *_: everything
    assert len(store.names("f")) == 1_001


@pytest.mark.parametrize("status", [302, 307])
def test_a_download_follows_a_redirect_without_its_credentials(mock, monkeypatch, status):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    store = open_store("s3://b/x")
    with seaweed.proxy() as other:
        mock.fault = lambda *_: raw(status, b"", Location=f"{other.url}/blob?signed=a%2Fb")
        other.fault = lambda *_: (200, b"whole")
        assert (store.read("f/a"), store.read_range("f/a", 1, 4)) == (b"whole", b"hol")
        with pytest.raises(ConnectionFailed):
            store.write("f/a", b"1")
    assert set(other.requests) == {("GET", "/blob?signed=a%2Fb")}
    assert other.headers[1]["Range"] == "bytes=1-3"
    assert not {"Authorization", "X-Amz-Security-Token"} & set(other.headers[0])


@pytest.mark.parametrize("location", ["/b/x/f/a", "/login", "ftp://127.0.0.1:{}/a", "http://["])
def test_a_redirect_that_leads_to_no_object_is_unclear(mock, store, location):
    page = (200, b"<html>Sign in</html>")
    redirect = raw(302, b"", Location=location.format(mock.server_port))
    mock.fault = lambda _, path: page if path == "/login" else redirect
    with pytest.raises(ConnectionFailed):
        store.read("f/a")


def test_a_missing_bucket_is_no_missing_object(mock, store):
    mock.fault = lambda *_: error(404, "NoSuchBucket")
    for method, arguments in CALLS.items():
        with pytest.raises(InvalidArgument, match="no such bucket"):
            getattr(store, method)(*arguments)


def test_no_such_key_means_missing_only_for_an_object(mock, store):
    mock.fault = lambda *_: error(404, "NoSuchKey")
    for method in "read", "size", "read_range":
        with pytest.raises(FileNotFoundError):
            getattr(store, method)(*CALLS[method])
    store.delete("f/a")
    with pytest.raises(ConnectionFailed):
        store.names("f")


@pytest.mark.parametrize(
    "page",
    [
        error(200, "InternalError"),
        (200, b""),
        (200, listing("x/f/b")[1][:-5]),
        (200, b"<ListAllMyBucketsResult/>"),
        (200, b"<ListBucketResult>%s</ListBucketResult>" % error(200, "InternalError")[1]),
        listing("x/f/b", truncated="true"),
        listing("x/f/b", truncated="true", token=""),
        listing("x/f/b", truncated="true", token="next"),
        listing(*(f"x/f/{number}" for number in range(1_000)), truncated=""),
        listing("x/f/b", size=""),
        listing("elsewhere/b"),
    ],
    ids=range(11),
)
def test_an_unclear_page_does_not_end_a_listing(mock, store, page):
    start = listing("x/f/a", truncated="true", token="next")
    mock.fault = lambda _, path: page if "continuation" in path else start
    with pytest.raises(ConnectionFailed):
        store.names("f")
    replies = iter([start, page, listing("x/f/c")])
    mock.fault = lambda *_: next(replies)
    assert store.names("f") == ["a", "c"]


@pytest.mark.parametrize("token", [None, "", "unused"])
def test_a_listing_goes_past_empty_pages_and_odd_keys_to_its_last_page(mock, store, token):
    last = listing("x/f/", "x/f/dumps//db.sql", "x/f/sub/", "x/f/a", token=token)
    replies = iter([listing(truncated="true", token="a+b/="), last])
    mock.fault = lambda *_: next(replies)
    assert store.names("f") == ["a"]
    assert mock.requests[1][1].endswith("continuation-token=a%2Bb%2F%3D")


@pytest.mark.parametrize(
    "reply",
    [
        (200, b""),
        (200, b"<html>Down for maintenance</html>"),
        (206, b"wh"),
        raw(200, b"wh", ETag="1"),
        raw(200, b"wh", Content_Length=2, ETag=hashlib.md5(b"whole").hexdigest()),
    ],
    ids=range(5),
)
def test_a_download_that_is_not_the_listed_object_is_repeated(mock, store, reply):
    replies = iter([reply, (200, b"whole")])
    mock.fault = lambda _, path: listing("x/f/a") if "?" in path else next(replies)
    assert store.read("f/a") == b"whole"


def test_an_object_may_look_like_an_error(mock, store):
    data = error(200, "InternalError")[1]
    mock.fault = lambda _, path: listing("x/f/a", size=len(data)) if "?" in path else (200, data)
    assert store.read("f/a") == data


@pytest.mark.parametrize(
    ("body", "stated", "failure"),
    [
        (b"hol", "bytes 1-3/5", None),
        (b"ho", "bytes 1-2/5", ConnectionFailed),
        (b"who", "bytes 0-2/5", ConnectionFailed),
        (b"hol", "", ConnectionFailed),
        (b"h", "bytes 1-1/2", OSError),
    ],
)
def test_a_range_is_the_one_that_was_asked_for(mock, store, body, stated, failure):
    mock.fault = lambda *_: raw(206, body, Content_Length=len(body), Content_Range=stated)
    with pytest.raises(failure) if failure else nullcontext():
        assert store.read_range("f/a", 1, 4) == b"hol"


def test_a_server_may_ignore_a_range(mock, store):
    mock.fault = lambda *_: (200, b"whole")
    assert (store.read_range("f/a", 1, 4), store.size("f/a")) == (b"hol", 5)


@pytest.mark.parametrize("rest", ["", "<Error><Key>x/f/b</Key><Code>InternalError</Code></Error>"])
def test_what_a_bulk_delete_does_not_confirm_is_deleted_singly(mock, store, rest):
    result = f"<DeleteResult><Deleted><Key>x/f/a</Key></Deleted>{rest}</DeleteResult>".encode()
    mock.fault = lambda method, _: (200, result) if method == "POST" else (204, b"")
    store.delete_all(["f/a", "f/b"])
    assert mock.requests[1:] == [("DELETE", "/b/x/f/b")]


def test_a_locked_object_is_denied(mock, store):
    mock.fault = lambda *_: error(400, "InvalidRequest", "Object is WORM protected")
    for method in "write", "delete", "delete_all":
        with pytest.raises(AccessDenied, match="retention"):
            getattr(store, method)(*CALLS[method])


@pytest.mark.parametrize("name", ["", "f/", "f/../a"])
def test_a_name_cannot_lead_elsewhere(mock, store, name):
    with pytest.raises(InvalidArgument, match="not the name of an object"):
        store.read(name)
    assert mock.requests == []


@pytest.mark.parametrize("method", ["write", "delete", "delete_all"])
def test_a_refusal_after_a_lost_reply_has_an_unknown_outcome(mock, store, method):
    replies = iter([(502, b"Bad gateway")])
    mock.fault = lambda *_: next(replies, error(403, "AccessDenied"))
    for outcome in "unknown", "not_applied":
        with pytest.raises(AccessDenied) as caught:
            getattr(store, method)(*CALLS[method])
        assert caught.value.outcome == outcome


def test_every_request_of_a_multipart_upload_brings_the_customers_key(mock, monkeypatch):
    key = "A" * 43 + "="
    begun = b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
    replies = iter([begun, b"", b"<CompleteMultipartUploadResult/>"])
    mock.fault = lambda *_: (200, next(replies))
    monkeypatch.setattr("raftq.copies.stores.s3_store._SINGLE_PUT_BYTES_MAX", 1)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "sse-c")
    monkeypatch.setenv("AWS_SSE_CUSTOMER_KEY_BASE64", key)
    open_store("s3://b/x").write("f/a", b"large")
    assert [method for method, _ in mock.requests] == ["POST", "PUT", "POST"]
    assert [each["x-amz-server-side-encryption-customer-key"] for each in mock.headers] == [key] * 3
