"""S3 as a store: its settings and failures against a mock, and its behaviour against SeaweedFS."""

import io
import os
import pickle
import random
import ssl
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from operator import itemgetter

import pytest
from support import seaweed
from support.seaweed import BUCKET, READER, SECRET

from raftq.base.limits import MIB
from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_http import S3Connections, S3Response
from raftq.copies.stores.s3_settings import read_settings
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    NotInstalled,
    StorageFull,
    Timeout,
)

VARIABLES = seaweed.variables("http://127.0.0.1:9000")
NO_OBJECTS = (200, b"<ListBucketResult></ListBucketResult>")
ODD_PREFIXES = ["plain", "a b+c", "é%20?#&=~*[x]", "a%2Fb", "\"<>^{}|`'"]
ROLE = b'{"AccessKeyId":"a","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}'
ASSUMED = b"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>a</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
<Expiration>2999-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""
CALLS = [("names", "f"), ("read", "f/a"), ("write", "f/a", b"1"), ("delete", "f/a")]


@pytest.fixture
def mock(monkeypatch):
    """It stands for both S3 and the metadata service."""
    pytest.importorskip("botocore", reason="needs the extra s3")
    with seaweed.proxy() as server:
        seaweed.configure(monkeypatch, server.url)
        yield server


@pytest.mark.parametrize(
    ("url", "prefix"), [("s3://b", ""), ("s3://b/", ""), ("S3://b/x/y/", "x/y/"), ("s3://b/a%20b?c#d", "a%20b?c#d/")]
)
def test_a_prefix_is_taken_literally(url, prefix):
    settings = read_settings(url, VARIABLES)
    assert (settings.bucket, settings.prefix) == ("b", prefix)
    assert SECRET not in repr(settings)


@pytest.mark.parametrize("rest", ["", "/b", "key:hunter2@b/x", "host:9000/b", "b//x", "b/x/../y", "b/x\n", "b/x\\y"])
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


@pytest.fixture
def role(mock, monkeypatch):
    monkeypatch.setenv("RAFTQ_S3_USE_ROLE", "1")
    for name in "ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "WEB_IDENTITY_TOKEN_FILE", "ROLE_ARN":
        monkeypatch.setenv(f"AWS_{name}", "")
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"{mock.url}/sts")
    settings = read_settings("s3://b/x", os.environ)
    assert settings.metadata_endpoint == mock.url, "or the request would leave"

    def answer(_, path):
        if path.startswith("/b"):
            return NO_OBJECTS
        return 200, {"role": ROLE, "sts": ASSUMED}.get(path.strip("/").rpartition("/")[2], b"role")

    mock.fault = answer
    return mock


@pytest.fixture
def web_identity(role, monkeypatch, tmp_path):
    (tmp_path / "token").write_text("identity-token")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/backups")
    return role


@pytest.fixture(params=["/latest/api/token", "/task/role", "/sts"])
def first_path(request, role, monkeypatch):
    """Selects each source of a role's credentials, and gives the path of its first request."""
    if request.param == "/task/role":
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", role.url + request.param)
    if request.param == "/sts":
        request.getfixturevalue("web_identity")
    return request.param


def test_a_role_is_used_on_request(role, monkeypatch, first_path):
    monkeypatch.setenv("AWS_PROFILE", "not-read")
    monkeypatch.setenv("AWS_CA_BUNDLE", "")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "")
    assert open_store("s3://b/x").names("f") == []
    assert role.requests[0][1].rstrip("/") == first_path
    assert role.headers[-1]["X-Amz-Security-Token"] == "t"


def test_a_metadata_service_may_be_silent_for_less_than_the_timeout(role, monkeypatch):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "2")
    answer = role.fault

    def slow(method, path):
        time.sleep(0.25 if method == "PUT" else 0)
        return answer(method, path)

    role.fault = slow
    assert open_store("s3://b/x").names("f") == []


def test_a_stalled_source_of_credentials_is_asked_twice(role, monkeypatch, first_path):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.2")
    role.fault = lambda *_: "stall"
    with pytest.raises(Timeout, match="role"):
        open_store("s3://b/x").names("f")
    assert len(role.requests) <= 2


def test_a_disabled_metadata_service_is_named(role, monkeypatch):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with pytest.raises(AuthenticationFailed, match="AWS_EC2_METADATA_DISABLED"):
        open_store("s3://b/x").names("f")
    assert role.requests == []


@pytest.mark.parametrize(
    ("status", "code", "error"),
    [
        (403, "AccessDenied", AuthenticationFailed),
        (400, "IDPCommunicationError", ConnectionFailed),
        (200, "InternalFailure", ConnectionFailed),
    ],
)
def test_a_refused_web_identity_is_not_quoted(web_identity, monkeypatch, status, code, error):
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    refusal = seaweed.error(status, code, "Bad identity-token")[1]
    web_identity.fault = lambda *_: (status, b"<ErrorResponse>%s</ErrorResponse>" % refusal)
    with pytest.raises(error, match=code) as caught:
        open_store("s3://b/x").names("f")
    assert "identity-token" not in "".join(traceback.format_exception(caught.value))


def test_a_web_identity_is_renewed_before_it_expires(web_identity):
    soon = (datetime.now(UTC) + timedelta(minutes=2)).strftime("%Y-%m-%dT%H:%M:%SZ").encode()
    expiring = ASSUMED.replace(b"2999-01-01T00:00:00Z", soon).replace(b">t<", b">expiring<")
    web_identity.fault = lambda method, _: (200, expiring) if method == "POST" else NO_OBJECTS
    store = open_store("s3://b/x")
    assert store.names("f") == []
    web_identity.fault = lambda method, _: (200, ASSUMED) if method == "POST" else NO_OBJECTS
    assert store.names("f") == []
    assert web_identity.headers[-1]["X-Amz-Security-Token"] == "t"


def test_a_role_outlasts_expired_credentials_and_a_failing_metadata_service(role):
    faults = {"/b": [seaweed.error(400, "ExpiredToken")], "/latest/api/token": [(500, b"")]}
    answer = role.fault

    def failing(method, path):
        waiting = faults.get(path.partition("?")[0])
        return waiting.pop() if waiting else answer(method, path)

    role.fault = failing
    assert open_store("s3://b/x").names("f") == []
    assert len([path for _, path in role.requests if path.endswith("/role")]) == 2


@pytest.mark.parametrize("empty", ["", " "])
def test_an_empty_variable_is_unset(mock, monkeypatch, empty):
    expected = read_settings("s3://b/x", os.environ)
    for name in [
        "AWS_SESSION_TOKEN",
        "AWS_REGION",
        "AWS_DEFAULT_REGION",
        "AWS_ENDPOINT_URL_S3",
        "AWS_CA_BUNDLE",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT",
        "AWS_SERVER_SIDE_ENCRYPTION",
        "AWS_REQUEST_PAYER",
        "AWS_PROFILE",
    ]:
        monkeypatch.setenv(name, empty)
    assert read_settings("s3://b/x", os.environ) == expected
    mock.fault = lambda *_: NO_OBJECTS
    assert open_store("s3://b/x").names("f") == []
    assert "X-Amz-Security-Token" not in mock.headers[0]


@pytest.mark.parametrize(
    ("endpoint", "honours"),
    [
        (None, True),
        ("https://s3.eu-west-1.amazonaws.com", True),
        ("https://account.r2.cloudflarestorage.com", True),
        ("http://ec2-1-2-3-4.compute.amazonaws.com:9000", False),
        ("http://127.0.0.1:9000", False),
    ],
)
def test_which_servers_are_known_to_honour_conditions(endpoint, honours):
    variables = {name: value for name, value in seaweed.variables(endpoint).items() if value}
    assert read_settings("s3://b", variables).honours_conditions == honours


def test_variables_for_encryption_and_addressing_reach_the_server(mock, monkeypatch):
    mock.fault = lambda *_: (200, b"1")
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    monkeypatch.setenv("AWS_REQUEST_PAYER", "true")
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "key-1")
    monkeypatch.setenv("AWS_SSE_BUCKET_KEY_ENABLED", "false")
    open_store("s3://b/x").write("f/a", b"1")
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "sse-c")
    monkeypatch.setenv("AWS_SSE_CUSTOMER_KEY_BASE64", "A" * 43 + "=")
    open_store("s3://b/x").read("f/a")
    written, read = mock.headers
    assert mock.requests == [("PUT", "/x/f/a"), ("GET", "/x/f/a")]
    assert written["x-amz-server-side-encryption"] == "aws:kms"
    assert written["x-amz-server-side-encryption-aws-kms-key-id"] == "key-1"
    assert written["x-amz-server-side-encryption-bucket-key-enabled"] == "false"
    assert read["x-amz-server-side-encryption-customer-key"] == "A" * 43 + "="
    assert read["x-amz-request-payer"] == "requester"


@pytest.mark.parametrize("exceptions", ["", "127.0.0.1", "example.com,127.0.0.0/8", "127.0.0.9/8"])
def test_requests_take_the_proxy_of_the_environment(mock, monkeypatch, exceptions):
    with seaweed.proxy() as proxy:
        mock.fault = proxy.fault = lambda *_: NO_OBJECTS
        monkeypatch.setenv("HTTP_PROXY", proxy.url.replace("//", "//user:word@"))
        monkeypatch.setenv("NO_PROXY", exceptions)
        assert open_store("s3://b/x").names("f") == []
    assert len(mock.requests) == bool(exceptions)
    logins = [each["Proxy-Authorization"] for each in proxy.headers]
    assert logins == ([] if exceptions else ["Basic dXNlcjp3b3Jk"])


@pytest.mark.parametrize(
    ("endpoint", "host"), [("http://S3.invalid:80", "s3.invalid"), ("https://s3.invalid.", "s3.invalid.")]
)
def test_the_host_that_is_sent_is_the_one_that_is_signed(mock, monkeypatch, endpoint, host):
    """By itself, urllib3 drops a final dot, and sends a default port to a proxy."""
    sent = []

    def exchange(_connections, _request, _url, headers):
        sent.append(headers["Host"])
        return S3Response(200, {}, NO_OBJECTS[1])

    monkeypatch.setattr(S3Connections, "_exchange", exchange)
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    assert open_store("s3://b/x").names("f") == []
    assert sent == [host]


def test_a_forked_process_has_its_own_connections(mock, monkeypatch):
    """On a shared connection, one process could read the reply to the other's request."""
    ports = []

    def keep_alive(handler):
        ports.append(handler.client_address[1])
        handler.close_connection = len(ports) > 2
        handler.wfile.write(b'HTTP/1.1 200 OK\r\nETag: "1"\r\nContent-Length: 1\r\n\r\n1')

    monkeypatch.setattr(mock.RequestHandlerClass, "do_GET", keep_alive)
    store = open_store("s3://b/x")
    store.read("f/a")
    store.read("f/a")
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 1)
        store.read("f/a")
    store.read("f/a")
    assert ports[0] == ports[1] == ports[3] != ports[2]


def test_a_directory_needs_no_http_library():
    program = "import sys, raftq.copies.stores.opening; print('urllib.request' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"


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
    monkeypatch.setitem(sys.modules, "botocore.auth", None)
    with pytest.raises(NotInstalled, match=r"\.\[s3\]"):
        open_store("s3://b/x")


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ((403, b"<Error><Code>ExpiredToken</Code>%s</Error>"), AuthenticationFailed),
        ((403, b"<Error><Code>AccessDenied</Code><Message>%s</Message></Error>"), AccessDenied),
        ((400, b"<Error><Code>AuthorizationHeaderMalformed</Code>%s</Error>"), InvalidArgument),
        ((301, b"<Error><Code>PermanentRedirect</Code>%s</Error>"), InvalidArgument),
        ((401, b"<Error><Code>Unauthorized</Code>%s</Error>"), AuthenticationFailed),
        ((502, b"%s"), ConnectionFailed),
    ],
)
def test_errors_are_typed_and_have_no_secrets(mock, monkeypatch, fault, error):
    token = "session-" + "token"
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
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


def test_a_storage_cap_is_a_full_store(mock):
    refusal = seaweed.error(403, "AccessDenied", "Cannot upload files, storage cap exceeded.")
    mock.fault = lambda *_: refusal
    with pytest.raises(StorageFull, match="free some space"):
        open_store("s3://b/x").write("f/a", b"1")


@pytest.mark.parametrize(
    ("status", "code", "error", "is_retried"),
    [
        (400, "RequestTimeout", Timeout, True),
        (400, "BadDigest", ConnectionFailed, True),
        (409, "OperationAborted", ConnectionFailed, True),
        (429, "TooManyRequests", ConnectionFailed, True),
        (500, "InternalError", ConnectionFailed, True),
        (503, "SlowDown", ConnectionFailed, True),
        (400, "ObjectLocked", AccessDenied, False),
        (400, "KMS.DisabledException", InvalidArgument, False),
        (400, "QuotaExceeded", StorageFull, False),
        (403, "AccessDenied", AccessDenied, False),
        (403, "InvalidObjectState", InvalidArgument, False),
        (403, "RequestTimeTooSkewed", AuthenticationFailed, False),
    ],
)
def test_a_refusal_keeps_its_message_and_is_retried_if_transient(mock, monkeypatch, status, code, error, is_retried):
    refusal = seaweed.error(status, code, "It&apos;s\n  refused")
    store = open_store("s3://b/x")
    for method, *arguments in CALLS:
        mock.fault = seaweed.first(refusal, then=(204, b"") if method == "delete" else NO_OBJECTS)
        with nullcontext() if is_retried else pytest.raises(error):
            getattr(store, method)(*arguments)
    looks = code == "InternalError"  # For the object, which the failed write may have stored.
    assert len(mock.requests) == len(CALLS) * (1 + is_retried) + looks

    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 1)
    mock.fault = lambda *_: refusal
    with pytest.raises(error, match=rf"answered {status} {code} \(It's refused\); \w") as caught:
        open_store("s3://b/x").write("f/a", b"1")
    assert caught.value.outcome == ("unknown" if is_retried else "not_applied")


def test_a_write_to_a_wrong_address_is_no_missing_file(mock, monkeypatch):
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    mock.fault = lambda *_: (404, b"<html><h1>No such page</h1></html>")
    with pytest.raises(ConnectionFailed, match=r"404 \(No such page\).*AWS_ENDPOINT_URL"):
        open_store("s3://b/x").write("f/a", b"1")


@pytest.mark.parametrize("call", [("read", "f/a"), ("write", "f/a", bytes(40_000))], ids=itemgetter(0))
def test_transfers_that_share_a_slow_link_outlast_the_timeout(mock, monkeypatch, call):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "1")
    body = bytes(40_000) if call[0] == "read" else None
    mock.fault = lambda _, path: NO_OBJECTS if "?" in path else (200, body or b"")
    mock.bytes_per_second = 1_000_000 // 8
    transfer = getattr(open_store("s3://b/x"), call[0])
    with ThreadPoolExecutor(6) as pool:
        assert list(pool.map(lambda _: transfer(*call[1:]), range(6))) == [body] * 6


@pytest.mark.parametrize("call", [("read", "f/a"), ("write", "f/a", bytes(2_000))], ids=itemgetter(0))
def test_a_transfer_that_trickles_ends(mock, monkeypatch, call):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.2")
    mock.fault = lambda _, path: NO_OBJECTS if "?" in path else (200, bytes(2_000))
    mock.bytes_per_second = 1_000
    with pytest.raises(Timeout, match="too slow"):
        getattr(open_store("s3://b/x"), call[0])(*call[1:])


@pytest.mark.parametrize("status", [400, 404, 405, 501])
def test_a_server_without_bulk_delete(s3, s3_proxy, status):
    refusal = seaweed.error(status, "NotImplemented")
    s3_proxy.fault = lambda method, _: refusal if method == "POST" else None
    store = open_store(s3)
    for name in "abcd":
        store.write(f"f/{name}", b"1")
    store.delete("f/a")
    store.delete_all(["f/a", "f/b", "f/c"])
    assert store.names("f") == ["d"]


def test_an_object_that_a_bulk_delete_leaves_is_an_error(mock):
    left = b"<DeleteResult><Error><Key>x/f/a</Key><Code>AccessDenied</Code><Message/></Error></DeleteResult>"
    mock.fault = lambda method, _: (200, left) if method == "POST" else (403, b"")
    with pytest.raises(AccessDenied, match="cannot delete s3://b/x/f/a"):
        open_store("s3://b/x").delete_all(["f/a"])


def test_a_private_authority_is_trusted_only_if_given(mock, monkeypatch, tmp_path):
    pytest.importorskip("cryptography", reason="needs the extra s3")
    from raftq.base.env.tls import certificates

    certificates.create(tmp_path, ["127.0.0.1"], 30)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem", tmp_path / "node.key")
    with seaweed.proxy(tls=context) as server:
        server.fault = lambda *_: NO_OBJECTS
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        with monkeypatch.context() as patch:
            patch.setenv("RAFTQ_S3_TIMEOUT", "0.3")
            with pytest.raises((ConnectionFailed, Timeout), match=r"certificate|did not answer"):
                open_store("s3://b/x").names("f")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        assert open_store("s3://b/x").names("f") == []
        assert len(server.requests) == 1


@pytest.fixture
def tls_mock(mock, tmp_path):
    """Its certificate is signed by issuer.pem, and that by root.pem."""
    x509 = pytest.importorskip("cryptography.x509", reason="needs the extra s3")
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    pem, now, day = serialization.Encoding.PEM, datetime.now(UTC), timedelta(days=1)
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    signer_name, signer_key, chain = None, None, b""
    for label in "root", "issuer", "server":
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name.from_rfc4514_string(f"CN={label}")
        extension = address if label == "server" else x509.BasicConstraints(True, None)
        builder = x509.CertificateBuilder(
            signer_name or name, name, key.public_key(), 1, now - day, now + day
        ).add_extension(extension, critical=True)
        certificate = builder.sign(signer_key or key, hashes.SHA256()).public_bytes(pem)
        (tmp_path / f"{label}.pem").write_bytes(certificate)
        signer_name, signer_key, chain = name, key, certificate + chain
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "chain.pem").write_bytes(secret + chain)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "chain.pem")
    with seaweed.proxy(tls=context) as server:
        server.fault = lambda method, _: NO_OBJECTS if method == "GET" else (200, ASSUMED)
        yield server


@pytest.mark.parametrize(("variable", "authority"), [("AWS_ENDPOINT_URL", "issuer.pem"), ("HTTP_PROXY", "root.pem")])
def test_a_bundle_may_hold_an_intermediate_and_applies_to_a_proxy(tls_mock, monkeypatch, tmp_path, variable, authority):
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    monkeypatch.setenv(variable, tls_mock.url)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / authority))
    assert open_store("s3://b/x").names("f") == []
    assert len(tls_mock.requests) == 1


def test_a_bundle_adds_to_the_authorities_of_the_system_for_sts_too(web_identity, tls_mock, monkeypatch, tmp_path):
    from raftq.base.env.tls import certificates

    certificates.create(tmp_path / "other", ["127.0.0.1"], 30)
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", tls_mock.url)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "other/ca.pem"))
    assert open_store("s3://b/x").names("f") == []
    assert len(tls_mock.requests) == 1


def test_a_redirect_cannot_drop_tls(mock, tls_mock, monkeypatch, tmp_path):
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    monkeypatch.setenv("AWS_ENDPOINT_URL", tls_mock.url)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "root.pem"))
    tls_mock.fault = lambda *_: f"HTTP/1.0 302 Found\r\nLocation: {mock.url}/a\r\n\r\n".encode()
    with pytest.raises(ConnectionFailed, match="302"):
        open_store("s3://b/x").read("f/a")
    assert mock.requests == []


@pytest.mark.parametrize("prefix", ODD_PREFIXES)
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


def test_more_files_than_one_request_lists_or_deletes(s3, s3_proxy, monkeypatch, s3_endpoint):
    proxied = open_store(s3)
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_endpoint)
    store, names = open_store(s3), [f"{number:04}" for number in range(1_010)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.write(f"f/{name}", b""), names))
    faults = iter([seaweed.error(400, "RequestTimeout")])
    s3_proxy.fault = lambda _, path: next(faults, None) if "continuation" in path else None
    assert [name for name, _ in proxied.walk("f")] == names
    assert len(s3_proxy.requests) == 3
    store.delete_all([f"f/{name}" for name in names[1:]])
    assert store.names("f") == names[:1]


def test_a_large_file_is_sent_in_parts_with_checksums(s3, s3_proxy):
    s3_proxy.needs_md5 = True
    store, data = open_store(s3), random.Random(1).randbytes(9 * MIB)
    store.write("f/a", io.BytesIO(data))
    assert store.read("f/a") == data
    assert store.read_range("f/a", 8 * MIB - 1, 8 * MIB + 1) == data[8 * MIB - 1 : 8 * MIB + 1]
    store.create("f/a", data)
    with pytest.raises(FileExistsError):
        store.create("f/a", data[:-2] + b"!!")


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


def test_objects_that_earlier_releases_wrote_keep_their_names(s3, s3_endpoint):
    """Those used obstore."""
    library = pytest.importorskip("obstore.store", reason="needs the extra dev")
    earlier = library.S3Store(
        BUCKET,
        endpoint=s3_endpoint,
        access_key_id=seaweed.KEY,
        secret_access_key=SECRET,
        client_options={"allow_http": True},
    )
    for prefix in ODD_PREFIXES:
        earlier.put(f"{s3.rpartition('/')[2]}/{prefix}/f/a", prefix.encode())
        store = open_store(f"{s3}/{prefix}")
        assert (store.names("f"), store.read("f/a")) == (["a"], prefix.encode())
