"""Obtains the credentials that sign requests to S3: the given keys, a profile's, or those of this machine's role
(web identity, container or instance).
"""

import os
import threading
import time
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode
from xml.etree import ElementTree as ET

from raftq.base.redaction import printable
from raftq.copies.stores.s3_errors import RequestError, read_error
from raftq.copies.stores.s3_pools import ConnectionPools
from raftq.copies.stores.s3_settings import S3Settings, is_on
from raftq.errors import AuthenticationFailed, ConnectionFailed, RaftqError, Timeout

_ASSUMED_FIELDS: Final = {
    "access_key": "AccessKeyId",
    "secret_key": "SecretAccessKey",
    "token": "SessionToken",
    "expiry_time": "Expiration",
}
"""botocore's name for each element in the reply of STS."""


class S3Credentials:
    """A store's current credentials, safe for threads. botocore renews those of a role before they expire."""

    def __init__(self, settings: S3Settings, pools: ConnectionPools) -> None:
        self._settings = settings
        self._pools = pools
        self._mutex = threading.Lock()
        self._source: Any = None
        self._expired: Any = None

    def current(self) -> Any:
        """Return the current keys, as an object with `access_key`, `secret_key` and `token`.

        Raises: RequestError, AuthenticationFailed, InvalidArgument.
        """
        begun = time.monotonic()
        try:
            if keys := self._fetch():
                return keys
            reason, is_lasting = "the metadata service gave none", False
        except RequestError, RaftqError:
            raise
        except Exception as error:
            reason, is_lasting = _reason(error), _is_lasting(error)
        # botocore hides its timeouts. Retried like a quick failure, a stall would last for minutes.
        has_stalled = time.monotonic() - begun >= self._settings.timeout_seconds
        transient = Timeout if has_stalled else ConnectionFailed
        if profile := self._settings.profile:
            raise RequestError(
                AuthenticationFailed if is_lasting else transient,
                f"cannot get the credentials of {profile}: {printable(reason)}",
            )
        raise _no_role(transient, reason)

    def forget(self, expired: Any) -> None:
        """Discard keys that the server has reported as expired, so that new ones are fetched."""
        with self._mutex:
            self._source = None
            if self._settings.profile:
                self._expired = expired
                self._settings = replace(self._settings, access_key="")

    def portable_settings(self) -> S3Settings:
        """Return settings with the profile's current keys, for a machine that may lack it.

        Raises: as `current`.
        """
        if not self._settings.profile:
            return self._settings
        keys = self.current()
        return replace(
            self._settings, access_key=keys.access_key, secret_key=keys.secret_key, session_token=keys.token or ""
        )

    def _fetch(self) -> Any:
        with self._mutex:
            if self._source is None:
                self._source = _source(self._settings, self._pools)
            source = self._source
            expired, self._expired = self._expired, None
        if source is None:
            return None
        keys = source.get_frozen_credentials()
        if keys == expired:
            reason = f"the credentials of {self._settings.profile} have expired; renew them"
            raise RequestError(AuthenticationFailed, reason)
        return keys


def _reason(error: Exception) -> str:
    """Describe an error. Only known ones are quoted, because those of parsers may repeat the credentials."""
    errors = import_module("botocore.exceptions")
    http_error = import_module("urllib3.exceptions").HTTPError
    if isinstance(error, errors.ClientError):
        return f"{error.operation_name} failed with {error.response.get('Error', {}).get('Code')}"
    is_known = isinstance(error, (errors.BotoCoreError, http_error, OSError))
    return str(error) if is_known else type(error).__name__


def _is_lasting(error: Exception) -> bool:
    """Whether a profile would fail again in the same way."""
    errors = import_module("botocore.exceptions")
    if isinstance(error, errors.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        code = error.response.get("Error", {}).get("Code")
        is_refusal = bool(code) and status in {400, 401, 403}
        return is_refusal and code not in {"Throttling", "IDPCommunicationError"}
    unclear_reply = import_module("botocore.parsers").ResponseParserError
    transient = errors.ConnectionError | errors.HTTPClientError | unclear_reply | TimeoutError
    return not isinstance(error, transient)


def _no_role(kind: type[RaftqError], reason: str) -> RequestError:
    return RequestError(kind, f"cannot get the credentials of this machine's role: {printable(reason)}")


def _source(settings: S3Settings, pools: ConnectionPools) -> Any:
    """Return botocore's credentials for these settings; None if the instance has no role or does not respond."""
    library = import_module("botocore.credentials")
    if settings.access_key:
        token = settings.session_token or None
        return library.Credentials(settings.access_key, settings.secret_key, token)
    if settings.profile:
        return settings.profile.credentials(settings.region, settings.timeout_seconds)
    variables = {name: value for name, value in os.environ.items() if value.strip()}
    if "AWS_WEB_IDENTITY_TOKEN_FILE" in variables and "AWS_ROLE_ARN" in variables:
        assume = partial(_assume_role, settings, pools, variables)
        return library.DeferredRefreshableCredentials(assume, "web identity")
    return _of_container(settings, variables) or _of_instance(settings, variables)


def _of_container(settings: S3Settings, variables: dict[str, str]) -> Any:
    """Return the container's credentials; None unless the variables of ECS or EKS are set."""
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


def _assume_role(settings: S3Settings, pools: ConnectionPools, variables: dict[str, str]) -> dict[str, str]:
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
    url = variables.get("AWS_ENDPOINT_URL_STS") or settings.aws.sts_url()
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
