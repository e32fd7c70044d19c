"""Reads the settings of an `s3://` store: its server, region, credentials and encryption. It sends no request.

They come from its URL, the standard AWS environment variables, and the profile that `AWS_PROFILE` names. The URLs of
AWS's own S3 and STS servers are resolved by the rules that come with botocore.
"""

import os
import re
import subprocess
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from hashlib import md5
from importlib import import_module
from typing import Any, Final, NamedTuple, NoReturn
from urllib.parse import urlsplit

from raftq.base.env.secret_files import decode_pem, read_file
from raftq.errors import AuthenticationFailed, InvalidArgument, NotInstalled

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

DEFAULT_REGION: Final = "us-east-1"
_REGIONS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
_USE_ROLE: Final = "RAFTQ_S3_USE_ROLE"
_TIMEOUT: Final = "RAFTQ_S3_TIMEOUT"
_TIMEOUT_SECONDS: Final = 20
_TIMEOUT_SECONDS_MAX: Final = 180
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_PROFILE_ENDPOINT: Final = "AWS_ENDPOINT"
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", _PROFILE_ENDPOINT)
_IGNORE_ENDPOINT: Final = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"
_METADATA_ENDPOINTS: Final = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT")
_ENCRYPTION: Final = "x-amz-server-side-encryption"
_CONDITIONAL_HOST: Final = re.compile(r"(.+\.)?s3\.[\w.-]*amazonaws\.com|.+\.r2\.cloudflarestorage\.com")
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}")


class AwsEndpoints(NamedTuple):
    """The endpoints of one region. Methods raise InvalidArgument and NotInstalled."""

    region: str
    uses_fips: bool
    uses_dual_stack: bool

    def bucket_url(self, bucket: str, *, has_virtual_host: bool) -> str:
        # AWS serves FIPS only with the bucket in the host name.
        is_in_path = not (has_virtual_host or self.uses_fips)
        return self._url("s3", Bucket=bucket, ForcePathStyle=is_in_path)

    def sts_url(self) -> str:
        return self._url("sts") + "/"

    def _url(self, service: str, **parameters: str | bool) -> str:
        unresolved = import_botocore("exceptions").EndpointProviderError
        try:
            endpoint = _rules(service).resolve_endpoint(
                Region=self.region, UseFIPS=self.uses_fips, UseDualStack=self.uses_dual_stack, **parameters
            )
        except unresolved as error:
            raise InvalidArgument(
                f"AWS has no such endpoint in {self.region} ({error}); check AWS_REGION, "
                "AWS_USE_FIPS_ENDPOINT and AWS_USE_DUALSTACK_ENDPOINT"
            ) from None
        return str(endpoint.url)


def import_botocore(module: str) -> Any:
    """Import a module of botocore, which is an optional dependency. Raises: NotInstalled."""
    try:
        return import_module(f"botocore.{module}")
    except ImportError as error:
        raise NotInstalled("s3:// needs the package botocore: pip install '.[s3]' in a checkout") from error


@cache
def _rules(service: str) -> Any:
    """Load botocore's endpoint rules. Unlike its clients, they read no profile and query no metadata service."""
    loader = import_botocore("loaders").Loader()
    rules = loader.load_service_model(service, "endpoint-rule-set-1")
    partitions = loader.load_data("partitions")
    return import_botocore("endpoint_provider").EndpointProvider(rules, partitions)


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


@dataclass(frozen=True)
class S3Settings:
    """Everything needed to reach one prefix of a bucket. Without keys or a profile, the machine's role is used.

    `prefix` is empty or ends with a slash.
    """

    bucket: str
    prefix: str
    endpoint: str
    metadata_endpoint: str
    region: str
    """The region that requests are signed for."""
    aws: AwsEndpoints
    timeout_seconds: float
    ca_bundle: bytes = field(repr=False)
    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)
    session_token: str = field(repr=False)
    profile: Profile | None
    """If there are keys too, they came from it in another process, and serve until they expire."""
    honours_conditions: bool
    """Whether the server is known to obey `If-None-Match`. Others may silently ignore it."""
    has_virtual_host: bool
    requester_pays: bool
    encryption: tuple[tuple[str, str], ...]
    """The headers that ask for encryption with a key that the server keeps."""
    customer_key: str = field(repr=False)
    """In base64, for encryption with a key that each request brings."""
    is_region_tentative: bool = False
    """Whether the region is a guess: explicit keys override its profile, which may be meant for other buckets."""

    def in_default_region(self) -> "S3Settings":
        aws = self.aws._replace(region=DEFAULT_REGION)
        return replace(self, region=DEFAULT_REGION, aws=aws, is_region_tentative=False)

    @property
    def server(self) -> str:
        return self.endpoint or f"AWS in {self.region}"

    @property
    def bucket_url(self) -> str:
        """The bucket's base URL. Raises: InvalidArgument, NotInstalled."""
        if not self.endpoint:
            return self.aws.bucket_url(self.bucket, has_virtual_host=self.has_virtual_host)
        return self.endpoint if self.has_virtual_host else f"{self.endpoint}/{self.bucket}"

    @property
    def can_renew_credentials(self) -> bool:
        return self.profile is not None or not self.access_key

    @property
    def customer_key_headers(self) -> dict[str, str]:
        if not self.customer_key:
            return {}
        digest = md5(b64decode(self.customer_key), usedforsecurity=False).digest()
        return {
            f"{_ENCRYPTION}-customer-algorithm": "AES256",
            f"{_ENCRYPTION}-customer-key": self.customer_key,
            f"{_ENCRYPTION}-customer-key-md5": b64encode(digest).decode(),
        }

    @property
    def encryption_headers(self) -> dict[str, str]:
        """The encryption headers for the request that begins an object."""
        return self.customer_key_headers or dict(self.encryption)


def read_settings(url: str, variables: Mapping[str, str]) -> S3Settings:
    """Build the settings for `url` from the environment `variables`.

    An empty variable counts as unset, because Compose files and CI jobs often set one.

    No message repeats what may be a secret.

    Raises: InvalidArgument, AuthenticationFailed, NotInstalled.
    """
    bucket, prefix = _location(url)
    given = _given(variables)
    profile = _profile(given)
    is_region_tentative = False
    if profile:
        given = profile.variables() | given
    elif "AWS_PROFILE" in given and _KEYS[0] in given:
        is_region_tentative = given.keys().isdisjoint(_REGIONS)
        given = _settings_beside_keys(given) | given
    endpoint = _endpoint(given, *_ENDPOINTS)
    empty = [name for name in _ENDPOINTS if name in variables]
    if empty and not endpoint:
        # If this counted as unset, a script's mistake would send the data to AWS.
        raise InvalidArgument(f"{empty[0]} is empty; give it a server, or unset it for AWS")
    access_key, secret_key, session_token = _credentials(given)
    aws = _aws_endpoints(given)
    return S3Settings(
        bucket=bucket,
        prefix=prefix,
        endpoint=endpoint,
        metadata_endpoint=_endpoint(given, *_METADATA_ENDPOINTS),
        region=_region(given) if endpoint else aws.region,
        aws=aws,
        timeout_seconds=_timeout(given),
        ca_bundle=_ca_bundle(given),
        access_key=access_key,
        secret_key=secret_key,
        session_token=session_token,
        profile=profile,
        honours_conditions=_honours_conditions(endpoint),
        has_virtual_host=is_on(given, "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"),
        requester_pays=is_on(given, "AWS_REQUEST_PAYER"),
        encryption=_encryption(given),
        customer_key=_customer_key(given),
        is_region_tentative=is_region_tentative,
    )


def check_aws_is_meant(variables: Mapping[str, str]) -> None:
    """Raise InvalidArgument if a profile may name another server. The data would go to AWS by mistake."""
    given = _given(variables)
    if is_on(given, _IGNORE_ENDPOINT):
        return
    profile = Profile.named_in(given)
    try:
        settings = profile.variables() | given
    except (AuthenticationFailed, InvalidArgument) as error:
        if "AWS_PROFILE" not in given:
            return
        problem = str(error) if isinstance(error, InvalidArgument) else f"{profile} does not exist"
        raise InvalidArgument(
            f"{problem}, so the S3 server is unknown; set AWS_ENDPOINT_URL, or unset the profile's variable for AWS"
        ) from None
    if _PROFILE_ENDPOINT in settings and not is_on(settings, _IGNORE_ENDPOINT):
        advice = "AWS_PROFILE=default" if _KEYS[0] in given else "AWS_ENDPOINT_URL"
        raise InvalidArgument(
            f"the profile {profile.name!r} has an endpoint_url; set {advice} to use that, "
            f"or {_IGNORE_ENDPOINT}=true for AWS"
        )


def _given(variables: Mapping[str, str]) -> dict[str, str]:
    given = {name: value.strip() for name, value in variables.items() if value.strip()}
    if "AWS_DEFAULT_PROFILE" in given:
        given.setdefault("AWS_PROFILE", given["AWS_DEFAULT_PROFILE"])
    return given


def is_on(variables: Mapping[str, str], name: str) -> bool:
    return variables.get(name, "").lower() in {"1", "true", "yes", "y", "on", "requester"}


def _honours_conditions(endpoint: str) -> bool:
    host = urlsplit(endpoint).hostname or ""
    return not endpoint or _CONDITIONAL_HOST.fullmatch(host) is not None


def _encryption(variables: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    kind = _header_value(variables, "AWS_SERVER_SIDE_ENCRYPTION")
    kms_key = _header_value(variables, "AWS_SSE_KMS_KEY_ID")
    if not (kind or kms_key):
        return ()
    headers = {_ENCRYPTION: kind or "aws:kms", f"{_ENCRYPTION}-aws-kms-key-id": kms_key}
    if "AWS_SSE_BUCKET_KEY_ENABLED" in variables:  # False overrides the bucket's default too.
        is_enabled = is_on(variables, "AWS_SSE_BUCKET_KEY_ENABLED")
        headers[f"{_ENCRYPTION}-bucket-key-enabled"] = "true" if is_enabled else "false"
    return tuple((name, value) for name, value in headers.items() if value)


def _customer_key(variables: Mapping[str, str]) -> str:
    kind = variables.get("AWS_SERVER_SIDE_ENCRYPTION")
    key = variables.get("AWS_SSE_CUSTOMER_KEY_BASE64", "")
    if key and not kind:
        # The key cannot imply its kind: with it, S3 refuses to read what was written without it.
        raise InvalidArgument("AWS_SSE_CUSTOMER_KEY_BASE64 needs AWS_SERVER_SIDE_ENCRYPTION=sse-c; or unset the key")
    if kind != "sse-c":
        return ""
    if not re.fullmatch(r"[A-Za-z0-9+/]{43}=", key):
        raise InvalidArgument("AWS_SSE_CUSTOMER_KEY_BASE64 must be 32 bytes in base64")
    return key


def _header_value(variables: Mapping[str, str], name: str) -> str:
    value = variables.get(name, "")
    if not (value.isascii() and value.isprintable()):
        raise InvalidArgument(f"{name} has a character that is not printable ASCII")
    return value


def _location(url: str) -> tuple[str, str]:
    """Split a URL into bucket and prefix. As in the AWS CLI, the prefix is not percent-decoded."""
    bucket, _, prefix = url.partition("://")[2].partition("/")
    if not _BUCKET.fullmatch(bucket):
        raise InvalidArgument(
            "give S3 as s3://BUCKET/PREFIX; the server goes in AWS_ENDPOINT_URL, and the "
            "credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    parts = prefix.removesuffix("/").split("/") if prefix else []
    if any(part in {"", ".", ".."} or "\\" in part or not part.isprintable() for part in parts):
        raise InvalidArgument("an S3 prefix cannot have control characters, backslashes, '//', '.' or '..'")
    return bucket, "".join(f"{part}/" for part in parts)


def _endpoint(variables: Mapping[str, str], *names: str) -> str:
    """Return the URL in the first of these variables that is set; "" for AWS itself."""
    for name in names:
        if name in variables:
            if not _is_endpoint(text := variables[name].rstrip("/")):
                raise InvalidArgument(f"{name} must be https://HOST[:PORT] or http://HOST[:PORT]; unset it for AWS")
            return text
    return ""


def _is_endpoint(text: str) -> bool:
    try:
        is_plain = re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w.~/-]+)?", text, re.ASCII)
        return bool(is_plain and urlsplit(text).hostname and urlsplit(text).port != 0)
    except ValueError:
        return False


def _region(variables: Mapping[str, str]) -> str:
    region = variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION") or DEFAULT_REGION
    if not re.fullmatch(r"[\w-]+", region, re.ASCII):
        raise InvalidArgument("AWS_REGION must be a region's name, such as eu-west-1")
    return region


def _aws_endpoints(variables: Mapping[str, str]) -> AwsEndpoints:
    """Choose AWS's endpoints. As in botocore, a name such as `fips-us-gov-west-1` means a region with FIPS."""
    name = _region(variables)
    region = name.removeprefix("fips-").removesuffix("-fips")
    return AwsEndpoints(
        region="us-east-1" if region in {"aws-global", "s3-external-1"} else region,
        uses_fips=region != name or is_on(variables, "AWS_USE_FIPS_ENDPOINT"),
        uses_dual_stack=is_on(variables, "AWS_USE_DUALSTACK_ENDPOINT"),
    )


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


def _uses_role(variables: Mapping[str, str]) -> bool:
    return variables.get(_USE_ROLE, "").lower() in {"1", "true", "yes"}


def _profile(variables: Mapping[str, str]) -> Profile | None:
    """Return the profile if it is the source of the credentials."""
    has_key = _KEYS[0] in variables or _KEYS[1] in variables
    if has_key or _uses_role(variables) or "AWS_PROFILE" not in variables:
        return None
    return Profile.named_in(variables)


def _settings_beside_keys(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the profile's usable settings, as variables, when keys replace its credentials.

    Keys need no profile, and a container often inherits `AWS_PROFILE` without the files behind it.
    So an unreadable profile is left to `check_aws_is_meant`.
    """
    try:
        settings = Profile.named_in(variables).variables()
    except AuthenticationFailed, InvalidArgument:
        return {}
    if is_on({**settings, **variables}, _IGNORE_ENDPOINT):
        settings.pop(_PROFILE_ENDPOINT, None)
    for name, read in (("AWS_CA_BUNDLE", _ca_bundle), ("AWS_DEFAULT_REGION", _region)):
        try:
            read(settings)
        except InvalidArgument:
            del settings[name]
    return settings


def _credentials(variables: Mapping[str, str]) -> tuple[str, str, str]:
    access_key, secret_key, token = (_header_value(variables, name) for name in _KEYS)
    if bool(access_key) != bool(secret_key):
        raise AuthenticationFailed(f"S3 needs both {_KEYS[0]} and {_KEYS[1]}, and only one is set")
    if not (access_key or _uses_role(variables) or "AWS_PROFILE" in variables):
        raise AuthenticationFailed(
            f"S3 needs credentials: set {_KEYS[0]} and {_KEYS[1]}, or AWS_PROFILE, or "
            f"{_USE_ROLE}=1 to get them from the role of this instance, task or pod"
        )
    return access_key, secret_key, token
