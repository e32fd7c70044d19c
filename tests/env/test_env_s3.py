"""S3 as a store: its settings and failures against a mock, and its behaviour against SeaweedFS."""

import io
import pickle
import random
import ssl
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
import seaweed
from seaweed import BUCKET, READER, SECRET

from raftq.env.s3_settings import read_settings
from raftq.env.stores import open_store
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    NotInstalled,
    Timeout,
)
from raftq.limits import MIB

VARIABLES = seaweed.variables("http://127.0.0.1:9000")
NO_OBJECTS = (200, b"<ListBucketResult></ListBucketResult>")
CALLS = [("names", "f"), ("read", "f/a"), ("write", "f/a", b"1"), ("delete", "f/a")]


@pytest.fixture
def mock(monkeypatch):
    """It stands for both S3 and the metadata service."""
    pytest.importorskip("obstore", reason="needs the extra s3")
    with seaweed.proxy() as server:
        seaweed.configure(monkeypatch, server.url)
        yield server


@pytest.mark.parametrize(
    ("url", "prefix"),
    [("s3://b", ""), ("s3://b/", ""), ("S3://b/x/y/", "x/y/"), ("s3://b/a%20b?c#d", "a%20b?c#d/")],
)
def test_a_prefix_is_taken_literally(url, prefix):
    settings = read_settings(url, VARIABLES)
    assert (settings.bucket, settings.prefix) == ("b", prefix)
    assert SECRET not in repr(settings)


@pytest.mark.parametrize(
    "rest", ["", "/b", "key:hunter2@b/x", "host:9000/b", "b//x", "b/x/../y", "b/x\n", "b/x\\y"]
)
def test_bad_urls(rest):
    with pytest.raises(InvalidArgument) as caught:
        read_settings(f"s3://{rest}", VARIABLES)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL", ""),
        ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:port"),
        ("AWS_ENDPOINT_URL_S3", "http://key:hunter2@127.0.0.1"),
        ("AWS_REGION", "eu west"),
        ("AWS_SECRET_ACCESS_KEY", "hunter2\nmore"),
        ("AWS_CA_BUNDLE", "no-such-file"),
        ("RAFTQ_S3_TIMEOUT", "0"),
        ("RAFTQ_S3_TIMEOUT", "nan"),
        ("RAFTQ_S3_TIMEOUT", "soon"),
    ],
)
def test_bad_variables(name, value):
    with pytest.raises(InvalidArgument, match=name) as caught:
        read_settings("s3://b", VARIABLES | {name: value})
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("kept", [None, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
def test_without_credentials_nothing_is_asked(mock, monkeypatch, kept):
    for name in {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} - {kept}:
        monkeypatch.setenv(name, "")
    with pytest.raises(AuthenticationFailed, match="AWS_ACCESS_KEY_ID"):
        open_store("s3://b/x")
    assert mock.requests == []


def test_a_role_is_used_on_request(mock, monkeypatch):
    monkeypatch.setenv("RAFTQ_S3_USE_ROLE", "1")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "")
    with pytest.raises(AuthenticationFailed, match="unset"):
        open_store("s3://b/x")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    role = (
        b'{"AccessKeyId":"a","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}'
    )
    mock.fault = lambda _, path: (
        NO_OBJECTS if path.startswith("/b") else (200, role if path.endswith("/role") else b"role")
    )
    store = open_store("s3://b/x")
    assert store._bucket.config["metadata_endpoint"] == mock.url, "or the request would leave"
    assert store.names("f") == []
    assert mock.requests[0] == ("PUT", "/latest/api/token")


def test_a_pickled_store_needs_no_variables(mock, monkeypatch):
    data, mock.fault = pickle.dumps(open_store("s3://b/x")), lambda *_: NO_OBJECTS
    with seaweed.proxy() as other:
        seaweed.configure(monkeypatch, other.url)
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.url)
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        assert pickle.loads(data).names("f") == []
    assert (len(mock.requests), other.requests) == (1, [])


def test_a_missing_library_is_named(mock, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(NotInstalled, match=r"\.\[s3\]"):
        open_store("s3://b/x")


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ((403, b"<Error><Code>ExpiredToken</Code>%s</Error>"), AuthenticationFailed),
        ((403, b"%s"), AccessDenied),
        ((400, b"<Error><Code>AuthorizationHeaderMalformed</Code>%s</Error>"), InvalidArgument),
        ((301, b"%s"), InvalidArgument),
    ],
)
def test_errors_are_typed_and_have_no_secrets(mock, monkeypatch, fault, error):
    token = "session-" + "token"
    monkeypatch.setenv("AWS_SESSION_TOKEN", token)
    mock.fault = lambda *_: (fault[0], fault[1] % f"{SECRET} {token}".encode())
    for method, *arguments in CALLS:
        with pytest.raises(error, match="s3://b/x") as caught:
            getattr(open_store("s3://b/x"), method)(*arguments)
        text = "".join(traceback.format_exception(caught.value))
        assert SECRET not in text
        assert token not in text


@pytest.mark.parametrize("fault", ["stall", "close", (503, b"")])
def test_a_request_ends_if_the_server_fails(mock, monkeypatch, fault):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.03")
    mock.fault = lambda *_: fault
    for method, *arguments in CALLS:
        with pytest.raises(Timeout if fault == "stall" else (ConnectionFailed, Timeout)):
            getattr(open_store("s3://b/x"), method)(*arguments)


def test_a_request_is_retried(mock):
    faults = iter([(503, b""), NO_OBJECTS])
    mock.fault = lambda *_: next(faults)
    assert open_store("s3://b/x").names("f") == []


def test_a_private_authority_is_trusted_only_if_given(mock, monkeypatch, tmp_path):
    pytest.importorskip("cryptography", reason="needs the extra s3")
    from raftq.env.tls import certificates

    certificates.create(tmp_path, ["127.0.0.1"], 30)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem", tmp_path / "node.key")
    with seaweed.proxy(tls=context) as server:
        server.fault = lambda *_: NO_OBJECTS
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        with monkeypatch.context() as patch:
            patch.setenv("RAFTQ_S3_TIMEOUT", "0.3")
            with pytest.raises(
                (ConnectionFailed, Timeout), match=r"InvalidCertificate|did not answer"
            ):
                open_store("s3://b/x").names("f")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        assert open_store("s3://b/x").names("f") == []
        assert len(server.requests) == 1


@pytest.mark.parametrize("prefix", ["plain", "a b+c", "é%20?#&=~*[x]", "a%2Fb", "\"<>^{}|`'"])
def test_files_in_seaweedfs(s3, prefix):
    store = open_store(f"{s3}/{prefix}")
    for name, data in ("f/a", b"1"), ("f/a", b"22"), ("f/empty", b""):
        store.write(name, data)
    assert (store.sizes("f"), store.read("f/a")) == ({"a": 2, "empty": 0}, b"22")
    assert dict(open_store(s3).walk()) == {f"{prefix}/f/a": 2, f"{prefix}/f/empty": 0}
    store.delete("f/a")
    store.delete("f/a")
    assert store.names("f") == ["empty"]
    with pytest.raises(FileNotFoundError):
        store.read("f/a")


def test_prefixes_of_one_another_are_apart(s3):
    stores = [open_store(f"{s3}/{prefix}") for prefix in ("a", "ab", "a/f", "a/ff")]
    for number, store in enumerate(stores):
        store.write(f"f/{number}", b"1")
    assert [store.names("f") for store in stores] == [["0"], ["1"], ["2"], ["3"]]


def test_more_files_than_one_request_lists_or_deletes(s3):
    store, names = open_store(s3), [f"{number:04}" for number in range(1_010)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.write(f"f/{name}", b""), names))
    assert store.names("f") == names
    store.delete_all([f"f/{name}" for name in names[1:]])
    assert store.names("f") == names[:1]


def test_a_large_file_is_sent_in_parts(s3):
    store, data = open_store(s3), random.Random(1).randbytes(9 * MIB)
    store.write("f/a", io.BytesIO(data))
    assert store.read("f/a") == data
    assert store.read_range("f/a", 8 * MIB - 1, 8 * MIB + 1) == data[8 * MIB - 1 : 8 * MIB + 1]


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("AWS_ACCESS_KEY_ID", "unknown", AuthenticationFailed),
        ("AWS_SECRET_ACCESS_KEY", "wrong", AuthenticationFailed),
        ("AWS_ACCESS_KEY_ID", READER, AccessDenied),
    ],
)
def test_wrong_credentials(s3, monkeypatch, name, value, error):
    monkeypatch.setenv(name, value)
    with pytest.raises(error):
        open_store(s3).write("f/a", b"1")


def test_a_missing_bucket_is_not_an_empty_one(s3):
    store = open_store(s3.replace(BUCKET, "missing"))
    for call in store.names, store.read:
        with pytest.raises(InvalidArgument, match="no such bucket"):
            call("f")
