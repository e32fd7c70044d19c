"""S3 agrees with AWS's own tools on endpoints, regions and profiles. Only mocks get requests."""

import itertools
import json
import os
import pickle
from datetime import UTC, datetime, timedelta

import pytest
from support import seaweed

from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_settings import read_settings
from raftq.errors import AuthenticationFailed, ConnectionFailed, InvalidArgument, Timeout

pytest.importorskip("botocore", reason="needs the extra s3")

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, EndpointVariantError

NO_OBJECTS = (200, b"<ListBucketResult></ListBucketResult>")
EXPIRED = seaweed.error(400, "ExpiredToken")
KEYS = "aws_access_key_id=first\naws_secret_access_key=hunter2\n"
ROLE = "role_arn=arn:aws:iam::123456789012:role/backups\n"
CHAINED = f"{ROLE}source_profile=base\n[profile base]\n"
ASSUMED = b"""<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>assumed</AccessKeyId>
<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
<Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"""


@pytest.fixture
def mock(monkeypatch, tmp_path):
    """It stands for S3 and STS. A second mock is the metadata service, which nobody may ask."""
    with seaweed.proxy() as server, seaweed.proxy() as metadata:
        seaweed.configure(monkeypatch, server.url)
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.url)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "5")
        server.fault = lambda method, _: (200, ASSUMED) if method == "POST" else NO_OBJECTS
        metadata.fault = lambda *_: (404, b"")
        yield server
        assert metadata.requests == []


@pytest.fixture
def profile(mock, monkeypatch, tmp_path):
    """A function that writes the selected profile."""
    for name in "ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "MAX_ATTEMPTS", "CA_BUNDLE", "CONFIG_FILE":
        monkeypatch.setenv(f"AWS_{name}", "")
    monkeypatch.setenv("AWS_PROFILE", "backups")
    (tmp_path / ".aws").mkdir()

    def write(text, name="backups"):
        (tmp_path / ".aws/config").write_text(f"[profile {name}]\n{text}")

    return write


def signer(store, mock):
    """The access key of the store's next request."""
    assert store.names("f") == []
    return mock.headers[-1]["Authorization"].partition("=")[2].partition("/")[0]


def on_aws(region, **variables):
    keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "s"}
    return read_settings("s3://bucket", keys | variables | {"AWS_REGION": region})


@pytest.mark.parametrize(
    ("region", "url", "sts"),
    [
        ("us-east-1", "s3.us-east-1.amazonaws.com/bucket", "sts.us-east-1.amazonaws.com"),
        ("cn-north-1", "s3.cn-north-1.amazonaws.com.cn/bucket", "sts.cn-north-1.amazonaws.com.cn"),
        ("eusc-de-east-1", "s3.eusc-de-east-1.amazonaws.eu/bucket", "sts.eusc-de-east-1.amazonaws.eu"),
        ("fips-us-east-2", "bucket.s3-fips.us-east-2.amazonaws.com", "sts-fips.us-east-2.amazonaws.com"),
    ],
)
def test_each_partition_has_its_own_hosts(region, url, sts):
    settings = on_aws(region)
    assert (settings.bucket_url, settings.aws.sts_url()) == (f"https://{url}", f"https://{sts}/")
    assert settings.region == region.removeprefix("fips-")


@pytest.mark.soak
def test_every_endpoint_is_that_of_a_client_of_botocore(mock, monkeypatch):
    monkeypatch.delenv("AWS_ENDPOINT_URL")  # To presign a URL sends nothing.
    session = botocore.session.Session()
    partitions = session.get_data("partitions")["partitions"]
    regions = [name for each in partitions for name in each["regions"] if "global" not in name]
    assert len(regions) > 30
    for region, fips, dual, virtual in itertools.product(regions, *[(False, True)] * 3):
        settings = on_aws(
            region,
            AWS_USE_FIPS_ENDPOINT=str(fips),
            AWS_USE_DUALSTACK_ENDPOINT=str(dual),
            AWS_VIRTUAL_HOSTED_STYLE_REQUEST=str(virtual),
        )
        style = "virtual" if virtual or fips else "path"
        options = {"addressing_style": style, "us_east_1_regional_endpoint": "regional"}
        config = Config(use_fips_endpoint=fips, use_dualstack_endpoint=dual, s3=options)
        try:
            client = session.create_client("s3", region, config=config)
            url = client.generate_presigned_url("get_object", {"Bucket": "bucket", "Key": "k"})
        except EndpointVariantError:
            # A client also consults an older table, which lacks some hosts that the rules have.
            assert dual
            assert "-iso" in region or region.startswith("eusc-")
            assert f".dualstack.{region}." in settings.bucket_url
        except BotoCoreError:
            with pytest.raises(InvalidArgument, match="no such endpoint"):
                _ = settings.bucket_url
        else:
            assert url.startswith(f"{settings.bucket_url}/k?")


def test_an_endpoint_and_keys_override_everything_else(mock, monkeypatch):
    monkeypatch.setenv("AWS_USE_FIPS_ENDPOINT", "true")
    monkeypatch.setenv("AWS_REGION", "fips-my_site")
    monkeypatch.setenv("AWS_PROFILE", "missing")
    assert read_settings("s3://b", os.environ).bucket_url == f"{mock.url}/b"
    assert signer(open_store("s3://b"), mock) == seaweed.KEY
    assert "/fips-my_site/" in mock.headers[-1]["Authorization"]


@pytest.mark.parametrize(
    ("code", "header", "detail"),
    [
        ("PermanentRedirect", "x-amz-bucket-region: eu-west-2\r\n", ""),
        ("PermanentRedirect", "", "<Endpoint>b.s3-eu-west-2.amazonaws.com</Endpoint>"),
        ("AuthorizationHeaderMalformed", "", "<Region>eu-west-2</Region>"),
        ("IllegalLocationConstraintException", "", "The eu-west-2 location constraint is"),
    ],
)
def test_the_right_region_is_named(mock, code, header, detail):
    body = f"<Error><Code>{code}</Code>{detail}</Error>"
    reply = f"HTTP/1.1 301 Moved\r\n{header}Content-Length: {len(body)}\r\n\r\n{body}"
    mock.fault = lambda *_: reply.encode()
    with pytest.raises(InvalidArgument, match="AWS_REGION=eu-west-2"):
        open_store("s3://b").read("f/a")


def test_keys_reach_a_bucket_in_the_default_region_despite_a_profile(mock, profile, monkeypatch):
    profile("region=eu-west-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "s")
    wrong = b"<Error><Code>AuthorizationHeaderMalformed</Code><Region>us-east-1</Region></Error>"

    def regions():
        return [each["Authorization"].split("/")[2] for each in mock.headers]

    mock.fault = lambda *_: NO_OBJECTS if regions()[-1] == "us-east-1" else (400, wrong)
    store = open_store("s3://b")
    assert store.names("f") == store.names("g") == []
    assert regions() == ["eu-west-1", "us-east-1", "us-east-1"]
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    with pytest.raises(InvalidArgument, match="AWS_REGION=us-east-1"):
        open_store("s3://b").names("f")


def test_a_key_without_a_kind_of_encryption_is_not_ignored(mock, monkeypatch):
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "alias/backups")
    open_store("s3://b").write("f/a", b"1")
    [written] = mock.headers
    assert written["x-amz-server-side-encryption"] == "aws:kms"
    assert written["x-amz-server-side-encryption-aws-kms-key-id"] == "alias/backups"
    monkeypatch.setenv("AWS_SSE_CUSTOMER_KEY_BASE64", "A" * 43 + "=")
    with pytest.raises(InvalidArgument, match="AWS_SERVER_SIDE_ENCRYPTION=sse-c"):
        open_store("s3://b")


@pytest.mark.parametrize("section", ["", "services=own\n[services own]\ns3=\n  "])
def test_variables_override_the_settings_of_a_profile(mock, profile, monkeypatch, section):
    profile(f"{KEYS}region=eu-west-2\n{section}endpoint_url={mock.url}/own")
    settings = read_settings("s3://b", os.environ | {"AWS_REGION": "us-west-1"})
    assert (settings.region, settings.endpoint) == ("us-west-1", mock.url)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    settings = read_settings("s3://b", os.environ)
    assert (settings.region, settings.endpoint) == ("eu-west-2", f"{mock.url}/own")


@pytest.mark.parametrize(
    ("text", "error", "words"),
    [
        ("region=eu-west-2", AuthenticationFailed, "no credentials"),
        ("aws_access_key_id=a", AuthenticationFailed, "aws_secret_access_key"),
        (f"{ROLE}credential_source=Ec2InstanceMetadata", AuthenticationFailed, "does not ask"),
        (f"{CHAINED}{ROLE}credential_source=Ec2InstanceMetadata", AuthenticationFailed, "not ask"),
        (CHAINED, AuthenticationFailed, "base"),
        (f"mfa_serial=123456789\n{CHAINED}{KEYS}", AuthenticationFailed, "MFA"),
        ("credential_process=echo hunter2", AuthenticationFailed, "JSON"),
        ("sso_start_url=x\nsso_region=us-east-1\nsso_role_name=r\nsso_account_id=1", AuthenticationFailed, "SSO"),
        ("hunter2", InvalidArgument, "parse"),
        (f"{KEYS}services=missing", InvalidArgument, "services"),
        (f"{KEYS}endpoint_url=", InvalidArgument, "empty"),
    ],
)
def test_an_unusable_profile_asks_nobody(mock, profile, text, error, words):
    profile(text)
    with pytest.raises(error, match=f"AWS_PROFILE 'backups'.*{words}") as caught:
        open_store("s3://b").names("f")
    assert "hunter2" not in str(caught.value)
    assert mock.requests == []


def test_a_profile_assumes_its_role(mock, profile):
    profile(f"defaults_mode=auto\n{CHAINED}{KEYS}")
    assert signer(open_store("s3://b"), mock) == "assumed"


@pytest.mark.parametrize(("code", "error"), [("AccessDenied", AuthenticationFailed), ("Throttling", ConnectionFailed)])
def test_only_a_refusal_of_sts_is_final(mock, profile, code, error):
    profile(CHAINED + KEYS)
    body = f"<ErrorResponse><Error><Code>{code}</Code></Error></ErrorResponse>"
    mock.fault = lambda *_: (400, body.encode())
    with pytest.raises(error, match=code):
        open_store("s3://b").names("f")


@pytest.mark.parametrize("role", ["", CHAINED])
def test_a_credential_process_that_hangs_is_ended(mock, profile, monkeypatch, role):
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.2")
    profile(f"{role}credential_process=sh -c 'exec sleep 30' hunter2")
    with pytest.raises(Timeout, match="credential_process did not end") as caught:
        open_store("s3://b").names("f")
    assert "hunter2" not in str(caught.value)
    assert mock.requests == []


def test_credentials_are_renewed_before_they_expire(mock, profile, tmp_path):
    profile(f"credential_process=cat {tmp_path}/keys")
    store = open_store("s3://b")
    soon = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
    for key in "first", "second":
        keys = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "s", "Expiration": soon}
        (tmp_path / "keys").write_text(json.dumps(keys))
        assert signer(store, mock) == key


def test_an_executor_needs_the_profile_only_to_renew_credentials(mock, profile):
    profile(KEYS)
    pickled = pickle.dumps(open_store("s3://b"))
    profile("", name="other")
    store = pickle.loads(pickled)
    assert signer(store, mock) == "first"
    mock.fault = lambda *_: EXPIRED if "first" in mock.headers[-1]["Authorization"] else NO_OBJECTS
    with pytest.raises(AuthenticationFailed, match="on this machine"):
        store.names("f")
    profile(KEYS)
    with pytest.raises(AuthenticationFailed, match="expired"):
        store.names("f")
    profile(KEYS.replace("first", "second"))
    assert signer(store, mock) == "second"
