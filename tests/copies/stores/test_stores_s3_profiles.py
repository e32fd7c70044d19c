"""A profile's settings apply as in botocore, also beside keys in the environment. Nothing is sent."""

import os
import random
import socket

import pytest
from support import seaweed

from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_settings import read_settings
from raftq.errors import InvalidArgument

pytest.importorskip("botocore", reason="needs the extra s3")

import botocore.loaders
import botocore.session
from botocore.config import Config

SERVER = "http://127.0.0.1:9000"
BOOLEANS = ["true", "false", "True"]
VARIABLES = {
    "AWS_DEFAULT_REGION": ["us-west-2", "us-gov-west-1"],
    "AWS_ENDPOINT_URL": [f"{SERVER}/variable"],
    "AWS_ENDPOINT_URL_S3": [f"{SERVER}/s3-variable"],
    "AWS_USE_FIPS_ENDPOINT": BOOLEANS,
    "AWS_USE_DUALSTACK_ENDPOINT": BOOLEANS,
}
SETTINGS = {
    "region": ["us-east-2", "ca-central-1"],
    "endpoint_url": [f"{SERVER}/profile"],
    "services": ["storage", "queues"],
    "use_fips_endpoint": BOOLEANS,
    "use_dualstack_endpoint": BOOLEANS,
}
OTHER_SECTIONS = f"""
[default]
region=eu-north-1
endpoint_url={SERVER}/default
[services storage]
s3=
  endpoint_url={SERVER}/storage
[services queues]
sqs=
  endpoint_url={SERVER}/queues
"""


@pytest.fixture
def config(monkeypatch, tmp_path):
    """The configuration file. The environment has keys and no endpoint."""
    seaweed.configure(monkeypatch, SERVER)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: pytest.fail("a request was attempted"))
    return tmp_path / "config"


def some(randomness, choices):
    names = [name for name in choices if randomness.random() < 0.25]
    return {name: randomness.choice(choices[name]) for name in names}


def as_lines(settings):
    return "".join(f"{name}={value}\n" for name, value in settings.items())


def configure_at_random(randomness, config, patch):
    variables = some(randomness, VARIABLES)
    variables[randomness.choice(["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])] = "own"
    settings = some(randomness, SETTINGS)
    if randomness.random() < 0.3:
        patch.delenv("AWS_ACCESS_KEY_ID")
        patch.delenv("AWS_SECRET_ACCESS_KEY")
    elif not any(name.startswith("AWS_ENDPOINT") for name in variables):
        variables |= some(randomness, {"AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": BOOLEANS})
        settings |= some(randomness, {"ignore_configured_endpoint_urls": BOOLEANS})
    for name, value in variables.items():
        patch.setenv(name, value)
    config.write_text(f"[profile own]\n{as_lines(settings)}{OTHER_SECTIONS}")
    keys = {"aws_access_key_id": "of-profile", "aws_secret_access_key": "secret"}
    keys |= some(randomness, {"region": ["us-west-1"]})
    config.with_name("credentials").write_text(f"[own]\n{as_lines(keys)}")


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(10))
def test_the_server_the_region_and_the_key_are_those_of_botocore(config, monkeypatch, seed):
    randomness = random.Random(seed)
    loader = botocore.loaders.Loader()
    for _ in range(60):
        with monkeypatch.context() as patch:
            configure_at_random(randomness, config, patch)
            session = botocore.session.Session()
            session.register_component("data_loader", loader)
            region = session.get_config_variable("region") or "us-east-1"
            regional = Config(s3={"us_east_1_regional_endpoint": "regional"})
            theirs = session.create_client("s3", region, config=regional).meta
            ours = read_settings("s3://bucket", os.environ)
            server = ours.bucket_url.removesuffix("/bucket").replace("//bucket.", "//")
            assert (server, ours.region) == (theirs.endpoint_url, theirs.region_name)
            keys = ours.profile.credentials(ours.region, 1) if ours.profile else ours
            assert keys.access_key == session.get_credentials().access_key


@pytest.mark.parametrize("text", ["mfa_serial=1", "ca_bundle=missing.pem", f"ca_bundle={__file__}", "region=a # b"])
def test_keys_need_only_the_usable_settings_of_a_profile(config, text):
    config.write_text(f"[profile own]\nendpoint_url={SERVER}\n{text}")
    settings = read_settings("s3://bucket", os.environ | {"AWS_PROFILE": "own"})
    assert (settings.endpoint, settings.profile) == (SERVER, None)


def test_the_role_of_the_machine_is_refused_beside_a_profile_with_a_server(config, monkeypatch):
    config.write_text(f"[profile own]\nendpoint_url={SERVER}\nregion=auto")
    monkeypatch.setenv("AWS_PROFILE", "own")
    monkeypatch.setenv("RAFTQ_S3_USE_ROLE", "1")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(InvalidArgument, match="'own' has an endpoint_url; set AWS_ENDPOINT_URL"):
        open_store("s3://bucket")


def test_a_malformed_endpoint_is_refused_unless_a_variable_names_the_server(config):
    config.write_text("[profile own]\nendpoint_url=storage:9000")
    variables = os.environ | {"AWS_PROFILE": "own"}
    with pytest.raises(InvalidArgument, match="must be https://"):
        read_settings("s3://bucket", variables)
    assert read_settings("s3://bucket", variables | {"AWS_ENDPOINT_URL": SERVER}).endpoint == SERVER


@pytest.mark.parametrize(
    ("name", "text", "refusal"),
    [
        ("missing", "", "'missing' does not exist"),
        ("", OTHER_SECTIONS, "set AWS_PROFILE=default"),
        ("default", OTHER_SECTIONS, ""),
        ("", "[default]\nregion=eu-west-1", ""),
        ("", "nonsense", ""),
        ("own", "nonsense", "cannot read AWS_PROFILE 'own'"),
        ("own", "[profile own]\nservices=missing", "malformed section"),
    ],
    ids=["missing", "unnamed", "named", "on-aws", "malformed", "named-malformed", "no-section"],
)
def test_aws_is_not_chosen_where_botocore_would_not_choose_it(config, monkeypatch, name, text, refusal):
    config.write_text(text)
    monkeypatch.setenv("AWS_PROFILE", name)
    if refusal:
        with pytest.raises(InvalidArgument, match=refusal):
            open_store("s3://bucket")
        monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
    open_store("s3://bucket")
