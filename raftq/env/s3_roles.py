"""The credentials that sign requests to S3: the given keys, or those of this machine's role."""

import os
import threading
from functools import partial
from importlib import import_module
from typing import Any, Final

from raftq.env.s3_errors import RequestError
from raftq.env.s3_settings import S3Settings
from raftq.errors import AuthenticationFailed, ConnectionFailed
from raftq.redaction import printable

_NO_PROFILES: Final = {
    "profile": (None, None, None, None),
    "config_file": (None, None, os.devnull, None),
    "credentials_file": (None, None, os.devnull, None),
}
"""Keeps botocore from reading `AWS_PROFILE` and `~/.aws`."""


class Credentials:
    """Safe for threads. botocore renews those of a role before they expire."""

    def __init__(self, settings: S3Settings) -> None:
        self._settings = settings
        self._mutex = threading.Lock()
        self._source: Any = None

    def current(self) -> Any:
        """Has `access_key`, `secret_key` and `token`. Raises: RequestError."""
        errors = import_module("botocore.exceptions")
        try:
            with self._mutex:
                if self._source is None:
                    self._source = _source(self._settings)
                source = self._source
            if source is not None:
                return source.get_frozen_credentials()
        except errors.ClientError as error:
            is_denied = error.response.get("Error", {}).get("Code") == "AccessDenied"
            kind = AuthenticationFailed if is_denied else ConnectionFailed
            raise RequestError(kind, _no_role(str(error))) from None
        except (errors.BotoCoreError, OSError) as error:
            raise RequestError(ConnectionFailed, _no_role(str(error))) from None
        except Exception as error:  # The errors of botocore's parsers may quote the credentials.
            raise RequestError(ConnectionFailed, _no_role(type(error).__name__)) from None
        raise RequestError(ConnectionFailed, _no_role("the metadata service gave none"))

    def forget(self) -> None:
        """The server has called them expired."""
        with self._mutex:
            self._source = None


def _no_role(reason: str) -> str:
    return f"cannot get the credentials of this machine's role: {printable(reason)}"


def _source(settings: S3Settings) -> Any:
    """None if the instance's metadata service has no role, or does not answer."""
    library = import_module("botocore.credentials")
    if settings.access_key:
        token = settings.session_token or None
        return library.Credentials(settings.access_key, settings.secret_key, token)
    variables = {name: value for name, value in os.environ.items() if value.strip()}
    if "AWS_WEB_IDENTITY_TOKEN_FILE" in variables and "AWS_ROLE_ARN" in variables:
        return _web_identity(settings, variables)
    of_container = library.ContainerProvider(environ=variables).load()
    if of_container is not None:
        return of_container
    fetcher = import_module("botocore.utils").InstanceMetadataFetcher(
        timeout=settings.timeout_seconds / 10,
        env=variables,
        config={
            "ec2_metadata_service_endpoint": settings.metadata_endpoint,
            "ec2_metadata_v1_disabled": variables.get("AWS_IMDSV1_FALLBACK") != "true",
        },
    )
    return library.InstanceMetadataProvider(fetcher).load()


def _web_identity(settings: S3Settings, variables: dict[str, str]) -> Any:
    library = import_module("botocore.credentials")
    session = import_module("botocore.session").Session(session_vars=_NO_PROFILES)
    endpoint = variables.get("AWS_ENDPOINT_URL_STS", f"https://sts.{settings.region}.amazonaws.com")
    read_token = import_module("botocore.utils").FileWebIdentityTokenLoader(
        variables["AWS_WEB_IDENTITY_TOKEN_FILE"]
    )
    fetcher = library.AssumeRoleWithWebIdentityCredentialFetcher(
        partial(session.create_client, region_name=settings.region, endpoint_url=endpoint),
        read_token,
        variables["AWS_ROLE_ARN"],
        extra_args={"RoleSessionName": variables.get("AWS_ROLE_SESSION_NAME", "raftq")},
    )
    return library.DeferredRefreshableCredentials(fetcher.fetch_credentials, "web identity")
