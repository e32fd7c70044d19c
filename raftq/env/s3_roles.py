"""The credentials that sign requests to S3: the given keys, or those of this machine's role."""

import os
import threading
import time
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode
from xml.etree import ElementTree as ET

from raftq.env.s3_errors import RequestError, read_error
from raftq.env.s3_pools import Pools
from raftq.env.s3_settings import S3Settings, is_on
from raftq.errors import AuthenticationFailed, ConnectionFailed, RaftqError, Timeout
from raftq.redaction import printable

_ASSUMED_FIELDS: Final = {
    "access_key": "AccessKeyId",
    "secret_key": "SecretAccessKey",
    "token": "SessionToken",
    "expiry_time": "Expiration",
}
"""botocore's name for each element in the reply of STS."""


class Credentials:
    """Safe for threads. botocore renews those of a role before they expire."""

    def __init__(self, settings: S3Settings, pools: Pools) -> None:
        self._settings = settings
        self._pools = pools
        self._mutex = threading.Lock()
        self._source: Any = None

    def current(self) -> Any:
        """Has `access_key`, `secret_key` and `token`. Raises: RequestError, InvalidArgument."""
        botocore_error = import_module("botocore.exceptions").BotoCoreError
        http_error = import_module("urllib3.exceptions").HTTPError
        begun = time.monotonic()
        try:
            with self._mutex:
                if self._source is None:
                    self._source = _source(self._settings, self._pools)
                source = self._source
            if source is not None:
                return source.get_frozen_credentials()
            reason = "the metadata service gave none"
        except (RequestError, RaftqError):
            raise
        except (botocore_error, http_error, OSError) as error:
            reason = str(error)
        except Exception as error:  # The errors of parsers may quote the credentials.
            reason = type(error).__name__
        # botocore hides its timeouts. Retried like a quick failure, a stall would last for minutes.
        has_stalled = time.monotonic() - begun >= self._settings.timeout_seconds
        raise _no_role(Timeout if has_stalled else ConnectionFailed, reason)

    def forget(self) -> None:
        """The server has called them expired."""
        with self._mutex:
            self._source = None


def _no_role(kind: type[RaftqError], reason: str) -> RequestError:
    return RequestError(
        kind, f"cannot get the credentials of this machine's role: {printable(reason)}"
    )


def _source(settings: S3Settings, pools: Pools) -> Any:
    """None if the instance's metadata service has no role, or does not answer."""
    library = import_module("botocore.credentials")
    if settings.access_key:
        token = settings.session_token or None
        return library.Credentials(settings.access_key, settings.secret_key, token)
    variables = {name: value for name, value in os.environ.items() if value.strip()}
    if "AWS_WEB_IDENTITY_TOKEN_FILE" in variables and "AWS_ROLE_ARN" in variables:
        assume = partial(_assume_role, settings, pools, variables)
        return library.DeferredRefreshableCredentials(assume, "web identity")
    return _of_container(settings, variables) or _of_instance(settings, variables)


def _of_container(settings: S3Settings, variables: dict[str, str]) -> Any:
    """None unless the variables of ECS or EKS are set."""
    session = import_module("botocore.httpsession").URLLib3Session(timeout=settings.timeout_seconds)
    fetcher = import_module("botocore.utils").ContainerMetadataFetcher(session, lambda _: None)
    fetcher.RETRY_ATTEMPTS = 1  # The store retries, with its own pauses.
    return import_module("botocore.credentials").ContainerProvider(variables, fetcher).load()


def _of_instance(settings: S3Settings, variables: dict[str, str]) -> Any:
    if variables.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise _no_role(AuthenticationFailed, "AWS_EC2_METADATA_DISABLED forbids it, so unset that")
    fetcher = import_module("botocore.utils").InstanceMetadataFetcher(
        timeout=settings.timeout_seconds,
        env=variables,
        config={
            "ec2_metadata_service_endpoint": settings.metadata_endpoint,
            "ec2_metadata_v1_disabled": not is_on(variables, "AWS_IMDSV1_FALLBACK"),
        },
    )
    return import_module("botocore.credentials").InstanceMetadataProvider(fetcher).load()


def _assume_role(settings: S3Settings, pools: Pools, variables: dict[str, str]) -> dict[str, str]:
    """Exchange the web identity for credentials.

    botocore's own client would ignore the system's authorities and raftq's timeout, and would fail
    on empty variables.
    """
    identity = Path(variables["AWS_WEB_IDENTITY_TOKEN_FILE"]).read_text().strip()
    form = {
        "Action": "AssumeRoleWithWebIdentity",
        "Version": "2011-06-15",
        "RoleArn": variables["AWS_ROLE_ARN"],
        "RoleSessionName": variables.get("AWS_ROLE_SESSION_NAME", "raftq"),
        "WebIdentityToken": identity,
    }
    url = variables.get("AWS_ENDPOINT_URL_STS", f"https://sts.{settings.region}.amazonaws.com/")
    response = pools.for_url(url).urlopen(
        "POST",
        url,
        body=urlencode(form),
        headers={"Content-Type": "application/x-www-form-urlencoded"},
        timeout=settings.timeout_seconds,
        retries=False,
        redirect=False,
    )
    error = read_error(response.status, response.data, (identity,))
    if error.code or response.status != 200:
        kind = AuthenticationFailed if error.code == "AccessDenied" else ConnectionFailed
        raise _no_role(kind, f"STS answered {error}")
    root = ET.fromstring(response.data)  # noqa: S314 - expat limits entity expansion.
    assumed = {name: root.findtext(f".//{{*}}{tag}", "") for name, tag in _ASSUMED_FIELDS.items()}
    if not all(assumed.values()):
        raise _no_role(ConnectionFailed, "STS answered without credentials")
    return assumed
