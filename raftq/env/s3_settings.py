"""Where an `s3://` URL leads and with which credentials, from the standard AWS variables."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

from raftq.env.secret_files import decode_pem, read_file
from raftq.errors import AuthenticationFailed, InvalidArgument

_USE_ROLE: Final = "RAFTQ_S3_USE_ROLE"
_TIMEOUT: Final = "RAFTQ_S3_TIMEOUT"
_TIMEOUT_SECONDS: Final = 20
_TIMEOUT_SECONDS_MAX: Final = 180
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}")


@dataclass(frozen=True)
class S3Settings:
    """`prefix` is empty or ends with a slash. Without an `access_key`, the machine's role is used."""

    bucket: str
    prefix: str
    endpoint: str
    metadata_endpoint: str
    region: str
    timeout_seconds: float
    ca_bundle: bytes = field(repr=False)
    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)
    session_token: str = field(repr=False)
    sends_checksums: bool = False
    """Set once the server has asked for them, as a bucket with Object Lock does."""


def read_settings(url: str, variables: Mapping[str, str]) -> S3Settings:
    """Raises: InvalidArgument, AuthenticationFailed. No message repeats what may be a secret."""
    bucket, prefix = _location(url)
    return S3Settings(
        bucket,
        prefix,
        _endpoint(variables, "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        _endpoint(variables, "AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT"),
        _region(variables),
        _timeout(variables),
        _ca_bundle(variables),
        *_credentials(variables),
    )


def _location(url: str) -> tuple[str, str]:
    """As in the AWS CLI, the prefix is taken literally, with no percent-decoding."""
    bucket, _, prefix = url.partition("://")[2].partition("/")
    if not _BUCKET.fullmatch(bucket):
        raise InvalidArgument(
            "give S3 as s3://BUCKET/PREFIX; the server goes in AWS_ENDPOINT_URL, and the "
            "credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    parts = prefix.removesuffix("/").split("/") if prefix else []
    if any(part in {"", ".", ".."} or "\\" in part or not part.isprintable() for part in parts):
        raise InvalidArgument(
            "an S3 prefix cannot have control characters, backslashes, '//', '.' or '..'"
        )
    return bucket, "".join(f"{part}/" for part in parts)


def _endpoint(variables: Mapping[str, str], *names: str) -> str:
    """Empty for AWS itself. An empty variable is refused, or data would go there by mistake."""
    for name in names:
        if name in variables:
            if not _is_endpoint(text := variables[name].strip().rstrip("/")):
                raise InvalidArgument(
                    f"{name} must be https://HOST[:PORT] or http://HOST[:PORT]; unset it for AWS"
                )
            return text
    return ""


def _is_endpoint(text: str) -> bool:
    try:
        is_plain = re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w.~/-]+)?", text, re.ASCII)
        return bool(is_plain and urlsplit(text).hostname and urlsplit(text).port != 0)
    except ValueError:
        return False


def _region(variables: Mapping[str, str]) -> str:
    region = variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION") or "us-east-1"
    if not re.fullmatch(r"[\w-]+", region := region.strip(), re.ASCII):
        raise InvalidArgument("AWS_REGION must be a region's name, such as eu-west-1")
    return region


def _timeout(variables: Mapping[str, str]) -> float:
    try:
        seconds = float(variables.get(_TIMEOUT) or _TIMEOUT_SECONDS)
    except ValueError:
        seconds = 0
    if not 0 < seconds <= _TIMEOUT_SECONDS_MAX:
        raise InvalidArgument(f"{_TIMEOUT} must be in seconds, and at most {_TIMEOUT_SECONDS_MAX}")
    return seconds


def _ca_bundle(variables: Mapping[str, str]) -> bytes:
    if not (path := variables.get("AWS_CA_BUNDLE")):
        return b""
    data = decode_pem(read_file(path, f"AWS_CA_BUNDLE {path}"))
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise InvalidArgument("AWS_CA_BUNDLE must be a file with PEM certificates")
    return data


def _credentials(variables: Mapping[str, str]) -> tuple[str, str, str]:
    access_key, secret_key, token = values = [variables.get(name, "").strip() for name in _KEYS]
    for name, value in zip(_KEYS, values, strict=True):
        if not (value.isascii() and value.isprintable()):
            raise InvalidArgument(f"{name} has a character that is not printable ASCII")
    if bool(access_key) != bool(secret_key):
        raise AuthenticationFailed(f"S3 needs both {_KEYS[0]} and {_KEYS[1]}, and only one is set")
    if not access_key and variables.get(_USE_ROLE, "").lower() not in {"1", "true", "yes"}:
        raise AuthenticationFailed(
            f"S3 needs credentials: set {_KEYS[0]} and {_KEYS[1]}, or {_USE_ROLE}=1 to get them "
            "from the role of this instance, task or pod"
        )
    if not access_key and any(name in variables for name in _KEYS[:2]):
        raise AuthenticationFailed(f"to use a role, unset the empty {_KEYS[0]} and {_KEYS[1]}")
    return access_key, secret_key, token
