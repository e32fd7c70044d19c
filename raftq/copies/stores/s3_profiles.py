"""Reads the settings and credentials of the AWS profile that `AWS_PROFILE` names, for an `s3://` store."""

import os
import subprocess
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from raftq.copies.stores.s3_endpoints import import_botocore
from raftq.errors import AuthenticationFailed, InvalidArgument

_VARIABLE_BY_SETTING: Final = {
    # Where several variables mean the same, this has the one that the others override.
    "region": "AWS_DEFAULT_REGION",
    "endpoint_url": "AWS_ENDPOINT",
    "ca_bundle": "AWS_CA_BUNDLE",
    "use_fips_endpoint": "AWS_USE_FIPS_ENDPOINT",
    "use_dualstack_endpoint": "AWS_USE_DUALSTACK_ENDPOINT",
    "ignore_configured_endpoint_urls": "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
}
_EXPORT: Final = "set the keys that `aws configure export-credentials --format env` prints"


class Profile(NamedTuple):
    """A profile's name, and the files that describe it."""

    name: str
    config_file: str
    credentials_file: str

    @classmethod
    def named_in(cls, variables: Mapping[str, str]) -> "Profile":
        return cls(
            name=variables.get("AWS_PROFILE", "default"),
            config_file=variables.get("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials_file=variables.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        )

    def __str__(self) -> str:
        return f"AWS_PROFILE {self.name!r}"

    def variables(self) -> dict[str, str]:
        """Return the profile's settings, as the environment variables that mean the same.

        Raises: AuthenticationFailed if it does not exist, InvalidArgument, NotInstalled.
        """
        session = self._session()
        settings = dict(session.get_scoped_config())
        overrides = [settings.get("s3", {})]
        if section := settings.get("services"):
            services = session.full_config.get("services", {}).get(section)
            overrides.append(services.get("s3", {}) if services else None)
        # To ignore a mistake in the endpoint would send the data to AWS.
        for override in overrides:
            if not isinstance(override, dict):
                raise InvalidArgument(f"{self} has a missing or malformed section s3 or services")
            settings |= override
        if settings.get("endpoint_url") == "":
            raise InvalidArgument(f"{self} has an empty endpoint_url; remove it for AWS")
        return {
            variable: str(settings[setting])
            for setting, variable in _VARIABLE_BY_SETTING.items()
            if settings.get(setting)
        }

    def credentials(self, region: str, timeout_seconds: float) -> Any:
        """Return the profile's credentials as an object of botocore, which renews temporary ones in time.

        botocore's usual chain ends at the metadata service, so a profile without credentials would
        silently act as this machine's role. This chain has only the profile's own sources.

        Raises: AuthenticationFailed, InvalidArgument, and the errors of botocore.
        """
        library = import_botocore("credentials")
        session = self._session()
        session.register_component("credential_provider", library.CredentialResolver([]))
        session.set_config_variable("region", region)
        session.set_config_variable("defaults_mode", "legacy")  # "auto" asks the metadata service.
        limits = import_botocore("config").Config(
            connect_timeout=timeout_seconds,
            read_timeout=timeout_seconds,
            retries={"total_max_attempts": 1},  # The store retries, with its own pauses.
        )
        session.set_default_client_config(limits)
        builder = library.ProfileProviderBuilder(session, cache={}, region_name=region)
        # botocore has no option for this, and would wait for ever for a `credential_process`.
        builder._create_process_provider = partial(  # noqa: SLF001
            library.ProcessProvider,
            load_config=lambda: session.full_config,
            popen=partial(_CredentialProcess, timeout_seconds),
        )
        role = library.AssumeRoleProvider(
            load_config=lambda: session.full_config,
            client_creator=session.create_client,
            cache={},
            profile_name=self.name,
            prompter=self._refuse_prompt,
            credential_sourcer=_NoMachineRole(self),
            profile_provider_builder=builder,
        )
        others = builder.providers(self.name, disable_env_vars=True)
        credentials = library.CredentialResolver([role, *others]).load_credentials()
        if credentials is None:
            raise AuthenticationFailed(f"{self} has no credentials; add them with `aws configure`")
        return credentials

    def _refuse_prompt(self, _prompt: str) -> NoReturn:
        """Refuse to prompt for an MFA code, which would hang a scheduled backup or a Spark task."""
        raise AuthenticationFailed(f"{self} needs an MFA code; {_EXPORT}")

    def _session(self) -> Any:
        errors = import_botocore("exceptions")
        session = import_botocore("session").Session(profile=self.name)
        _ignore_empty_variables(session)
        session.set_config_variable("config_file", self.config_file)
        session.set_config_variable("credentials_file", self.credentials_file)
        try:
            session.get_scoped_config()
        except errors.ProfileNotFound:
            raise AuthenticationFailed(
                f"{self} is in neither {self.config_file} nor {self.credentials_file} on this "
                "machine; add it, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            ) from None
        except errors.ConfigParseError as error:
            raise InvalidArgument(f"cannot read {self}: {error}") from None
        return session


class _CredentialProcess:
    """The part of `Popen` that botocore uses, with a timeout. Raises: OSError."""

    def __init__(self, timeout_seconds: float, command: list[str], **options: Any) -> None:
        try:
            self._ended = subprocess.run(command, timeout=timeout_seconds, check=False, **options)  # noqa: S603
        except subprocess.TimeoutExpired:  # It quotes the command, which may hold a secret.
            raise TimeoutError(
                f"its credential_process did not end within {timeout_seconds:g} s; "
                "check that it waits for no input, or raise RAFTQ_S3_TIMEOUT"
            ) from None
        self.returncode = self._ended.returncode

    def communicate(self) -> tuple[bytes, bytes]:
        return self._ended.stdout, self._ended.stderr


class _NoMachineRole(NamedTuple):
    """Refuses `credential_source`, also in a profile that another names as its source."""

    profile: Profile

    def is_supported(self, source: str) -> NoReturn:
        raise AuthenticationFailed(
            f"{self.profile} has the credential_source {source}, which raftq does not ask; "
            f"{_EXPORT}, or RAFTQ_S3_USE_ROLE=1 for this machine's own role"
        )


def _ignore_empty_variables(session: Any) -> None:
    """Make botocore treat empty variables as unset. It would take them for values, mostly invalid ones."""
    for name, (setting, variable, default, convert) in list(session.session_var_map.items()):
        if isinstance(variable, str) and not os.environ.get(variable, "").strip():
            session.session_var_map[name] = (setting, None, default, convert)
