"""Conditional writes, lost replies, Object Lock and permissions, against SeaweedFS."""

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest
from support import seaweed
from support.seaweed import error, first

from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_bucket import Bucket
from raftq.copies.stores.s3_settings import read_settings
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import AccessDenied, ConnectionFailed

SMALL, LARGE = b"small", bytes(range(250)) * 10
both_sizes = pytest.mark.parametrize("data", [SMALL, LARGE], ids=["single", "multipart"])


@pytest.fixture(autouse=True)
def cheap_uploads(monkeypatch):
    """`LARGE` is a multipart upload of one part, and retries do not pause."""
    monkeypatch.setattr("raftq.copies.stores.s3_store._SINGLE_PUT_BYTES_MAX", 1_000)
    monkeypatch.setattr("raftq.copies.stores.s3_store.time", type("Clock", (), {"sleep": lambda _: None}))


def trusting(url):
    """A store that relies on the condition alone, as it does with AWS."""
    return S3Store(replace(read_settings(url, os.environ), honours_conditions=True))


def publishes(method, path):
    return (method == "PUT" and "?" not in path) or (method == "POST" and "uploadId" in path)


def count(proxy, selects):
    return sum(selects(*each) for each in proxy.requests)


def test_a_server_that_is_known_to_honour_conditions_gets_one_request(s3, s3_proxy):
    store = trusting(s3)
    store.create("f/a", SMALL)
    assert [each["If-None-Match"] for each in s3_proxy.headers] == ["*"]
    store.create("f/a", SMALL)
    with pytest.raises(FileExistsError):
        store.create("f/a", b"other")
    assert store.read("f/a") == SMALL


@both_sizes
@pytest.mark.parametrize("opened", [open_store, trusting])
def test_a_writer_that_comes_second_by_a_moment_loses(s3, s3_proxy, opened, data):
    rivals = [open_store(s3)]

    def race(method, path):
        if publishes(method, path) and rivals:
            rivals.pop().write("f/a", b"rival")

    s3_proxy.fault = race
    with pytest.raises(FileExistsError):
        opened(s3).create("f/a", data)
    assert open_store(s3).read("f/a") == b"rival"


@both_sizes
@pytest.mark.parametrize("answer", ["ignore", error(501, "NotImplemented"), error(400, "NotImplemented"), (501, b"")])
def test_create_never_replaces_on_a_server_without_conditions(s3, s3_proxy, answer, data):
    s3_proxy.on_condition = answer
    store = open_store(s3)
    for name in "f/a", "f/a", "f/b":
        store.create(name, data)
    assert count(s3_proxy, publishes) == (2 if answer == "ignore" else 3)
    with pytest.raises(FileExistsError):
        open_store(s3).create("f/a", data[:-1] + b"!")
    assert store.read("f/a") == data


@both_sizes
@pytest.mark.parametrize("method", ["write", "create"])
def test_an_upload_whose_reply_is_lost_is_not_sent_again(s3, s3_proxy, method, data):
    s3_proxy.fault = first("lose", publishes)
    getattr(trusting(s3), method)("f/a", data)
    assert count(s3_proxy, publishes) == 1
    assert open_store(s3).read("f/a") == data


@both_sizes
@pytest.mark.parametrize("method", ["write", "create"])
def test_a_repeated_request_finds_the_object_of_its_first_attempt(s3, s3_proxy, method, data):
    """The reply is lost, and so is the first look."""
    faults = ["lose", "close"]
    if data is LARGE:
        faults.append(error(404, "NoSuchUpload"))

    def fault(verb, path):
        has_begun = publishes(verb, path) or count(s3_proxy, publishes)
        return faults.pop(0) if faults and has_begun else None

    s3_proxy.fault = fault
    getattr(trusting(s3), method)("f/a", data)
    assert count(s3_proxy, publishes) == 2
    assert open_store(s3).read("f/a") == data


@both_sizes
@pytest.mark.parametrize(
    "fault",
    [
        "close",
        error(200, "InternalError"),
        (200, b"<html>Welcome</html>"),
        error(409, "ConditionalRequestConflict"),
        error(412, "PreconditionFailed"),
        error(404, "NoSuchUpload"),
        error(400, "InvalidPart"),
    ],
    ids=range(7),
)
def test_an_upload_that_did_not_arrive_is_sent_again(s3, s3_proxy, fault, data):
    store = trusting(s3)
    s3_proxy.fault = first(fault, publishes)
    store.create("f/a", data)
    assert store.read("f/a") == data
    # An older object of the same size is not taken for the new one.
    s3_proxy.fault = first(fault, publishes)
    store.write("f/a", data[:-1] + b"!")
    assert store.read("f/a") == data[:-1] + b"!"


def test_an_upload_that_the_server_keeps_forgetting_ends_and_is_aborted(s3, s3_proxy):
    s3_proxy.fault = lambda *request: error(404, "NoSuchUpload") if publishes(*request) else None
    with pytest.raises(ConnectionFailed, match="NoSuchUpload"):
        open_store(s3).write("f/a", LARGE)
    begun = count(s3_proxy, lambda _, path: "?uploads" in path)
    assert count(s3_proxy, lambda method, _: method == "DELETE") == begun == 3


def test_a_bucket_with_a_default_retention(s3, s3_endpoint, s3_proxy):
    admin = pytest.importorskip("boto3").client(
        "s3",
        endpoint_url=s3_endpoint,
        region_name="us-east-1",
        aws_access_key_id=seaweed.ADMIN,
        aws_secret_access_key=seaweed.SECRET,
    )
    admin.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    admin.put_object_lock_configuration(
        Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
    )
    s3_proxy.needs_md5 = True
    store = trusting("s3://locked/x")
    for name, data in ("f/a", SMALL), ("f/b", LARGE):
        store.create(name, data)
        store.create(name, data)
        assert (store.read(name), store.size(name)) == (data, len(data))
    assert admin.head_object(Bucket="locked", Key="x/f/a")["ObjectLockMode"] == "COMPLIANCE"

    store.delete("f/a")
    store.delete_all(["f/b"])
    assert store.names("f") == []
    for name, data in ("f/a", LARGE), ("f/b", SMALL):
        for read in store.read, store.size:
            with pytest.raises(FileNotFoundError):
                read(name)
        store.create(name, data)
    assert store.sizes("f") == {"a": len(LARGE), "b": len(SMALL)}
    kept = admin.list_object_versions(Bucket="locked")
    admin.close()
    assert (len(kept["Versions"]), len(kept["DeleteMarkers"])) == (4, 2)


def test_credentials_that_may_only_read_are_denied(s3, monkeypatch):
    open_store(s3).write("f/a", SMALL)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweed.READER)
    store = open_store(s3)
    for data in SMALL, LARGE:
        with pytest.raises(AccessDenied, match="cannot write"):
            store.create("f/b", data)
    with pytest.raises(AccessDenied, match="cannot delete"):
        store.delete_all(["f/a"])


def test_the_size_of_an_object_needs_no_listing(s3, s3_proxy):
    store = open_store(s3)
    store.write("a", LARGE)
    store.write("empty", b"")
    s3_proxy.requests.clear()
    assert store.size("a") == len(LARGE)
    assert len(s3_proxy.requests) == 1
    assert (store.size("empty"), store.read("empty")) == (0, b"")


PERMISSIONS = {
    ("GET", "encoding-type list-type prefix"): "s3:ListBucket",
    ("GET", "encoding-type list-type max-keys prefix"): "s3:ListBucket",
    ("GET", ""): "s3:GetObject",
    ("PUT", ""): "s3:PutObject",
    ("POST", "uploads"): "s3:PutObject",
    ("PUT", "partNumber uploadId"): "s3:PutObject",
    ("POST", "uploadId"): "s3:PutObject",
    ("DELETE", "uploadId"): "s3:AbortMultipartUpload",
    ("DELETE", ""): "s3:DeleteObject",
    ("POST", "delete"): "s3:DeleteObject",
}
"""By a request's method and the names in its query."""


def test_the_manual_names_exactly_the_permissions_that_are_used(s3, s3_proxy, monkeypatch):
    unused = {name for name in vars(Bucket) if not name.startswith("_")}

    def watched(name, method):
        def call(*arguments):
            unused.discard(name)
            return method(*arguments)

        return call

    for name in unused:
        monkeypatch.setattr(Bucket, name, watched(name, getattr(Bucket, name)))
    store = open_store(s3)
    s3_proxy.fault = first(error(400, "InvalidPart"), publishes)
    store.create("f/a", LARGE)
    store.write("f/b", b"")
    store.read("f/b")
    store.delete("f/b")
    store.delete_all([f"f/{name}" for name in store.names("f")])
    assert unused == set(), "this test must make every kind of request"

    used = {
        PERMISSIONS[method, " ".join(sorted(re.findall(r"[?&]([\w-]+)", path)))] for method, path in s3_proxy.requests
    }
    manual = (Path(__file__).parents[3] / "docs/operating/backup.md").read_text()
    section = manual.partition("### Permissions")[2].partition("\n#")[0]
    assert set(re.findall(r"`(s3:[A-Z]\w+)`", section)) == used
