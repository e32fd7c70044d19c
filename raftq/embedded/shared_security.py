"""Compares the settings of a process with those of the shared node that it joins.

The node keeps the settings of the process that started it. Without this check, a deploy that adds a password
by a graceful reload would seem to succeed, and leave the node open. So a process is refused if the node lacks
a setting that guards data. Any other difference is only logged, because a refusal would take the service down.
"""

import hmac
from pathlib import Path
from typing import Any, Final

from raftq.base import last_release
from raftq.base.env.entropy import secure_bytes
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.text.parsing import parse_duration, parse_path
from raftq.embedded.address import PEER_PORT, parse_seeds
from raftq.embedded.runtime import NodeOptions
from raftq.errors import AuthenticationFailed, InvalidArgument, ProtocolError
from raftq.version import VERSION

_FILES: Final = ("tls_cert", "tls_key", "tls_ca", "peer_tls_cert", "peer_tls_key", "peer_tls_ca")
_TUNING: Final = (
    *("listen", "admin_listen", "advertise", "peer_listen", "peer_advertise", "labels"),
    *("election_timeout", "heartbeat_interval", "metrics_max_queues", "audit_retention_bytes", "buffer_memory"),
)
_SALT_BYTES: Final = 16
_PROBE_SECONDS: Final = 15.0


def describe(options: NodeOptions, *, is_for_owner: bool) -> dict[str, Any]:
    """Describe a node's settings as JSON. Only its owner gets the password's digest, from which one could guess."""
    description: dict[str, Any] = {
        "settings": _settings(options),
        "resets": options.reset_admin_password,
        "limits": _limits(options),
        "tuning": _tuning(options),
        "version": VERSION,
    }
    if is_for_owner and options.admin_password is not None:
        salt = secure_bytes(_SALT_BYTES).hex()
        description["password"] = {"salt": salt, "digest": _digest(options.admin_password, salt)}
    return description


def check_same(options: NodeOptions, running: dict[str, Any] | None, client_address: str) -> None:
    """Raise InvalidArgument unless the node has these options' settings. `running` is from its `describe`."""
    different = _missing_in_last_release(options, client_address) if running is None else _differences(options, running)
    if different:
        raise InvalidArgument(
            f"the shared node in {options.data} runs with other settings than this process: "
            f"{', '.join(f'`{name}`' for name in different)}. It keeps them through a graceful reload, so stop all "
            "of its processes, and start them with the same settings"
        )


def ignored(options: NodeOptions, running: dict[str, Any] | None) -> list[str]:
    """Return what this process would have given the node, had it started it: its release, and other settings."""
    release = [] if running is not None and running["version"] == VERSION else [f"raftq {VERSION}"]
    if running is None:
        return release
    return release + [f"`{name}`" for name, value in _tuning(options).items() if running["tuning"].get(name) != value]


def _limits(options: NodeOptions) -> dict[str, float | None]:
    """Return the upper bounds without which a node keeps erased data, or ends the way back to the last release."""
    erase_within = options.erase_within
    return {
        "erase_within": None if erase_within is None else parse_duration(erase_within, "erase_within"),
        "max_feature_level": options.max_feature_level or FEATURE_LEVEL,
    }


def _tuning(options: NodeOptions) -> dict[str, str]:
    return {name: str(getattr(options, name)) for name in _TUNING}


def _settings(options: NodeOptions) -> dict[str, Any]:
    paths = {name: getattr(options, name) for name in _FILES}
    return {
        "admin_password": options.admin_password is not None,
        **{name: str(parse_path(path).absolute()) if path else None for name, path in paths.items()},
        "tls_mode": (options.tls_mode or "require").lower(),
        "allow_open": options.allow_open,
        "seeds": None if options.seeds is None else parse_seeds(options.seeds, port=PEER_PORT),
    }


def _digest(password: str, salt: str) -> str:
    return hmac.new(salt.encode(), password.encode(errors="surrogatepass"), "sha256").hexdigest()


def _differences(options: NodeOptions, running: dict[str, Any]) -> list[str]:
    different = [name for name, value in _settings(options).items() if running["settings"].get(name) != value]
    password, known = options.admin_password, running.get("password")
    if password is not None and known is not None and known["digest"] != _digest(password, known["salt"]):
        different.append("admin_password")
    for name, wanted in _limits(options).items():
        kept = running["limits"].get(name)
        is_given = getattr(options, name) is not None
        if is_given and (kept is None or kept > wanted):
            different.append(name)
    if options.reset_admin_password and not running["resets"]:
        different.append("reset_admin_password")
    return different


def _missing_in_last_release(options: NodeOptions, client_address: str) -> list[str]:
    """Return the settings that a node does not enforce, as a client without a login finds it."""
    assert not last_release.DESCRIBES_SHARED_NODE
    has_password = options.admin_password is not None
    requires_tls = options.tls_cert is not None and _settings(options)["tls_mode"] == "require"
    if not (has_password or requires_tls):
        return []
    missing = []
    try:
        is_open = _is_open(f"raftq://{client_address}", tls_ca=None)
    except ProtocolError:  # The port requires TLS.
        if options.tls_cert is None:
            return ["tls_cert"]
        is_open = _is_open(f"raftqs://{client_address}", tls_ca=options.tls_ca)
    else:
        if requires_tls:
            missing.append("tls_cert")
    if has_password and is_open:
        missing.append("admin_password")
    return missing


def _is_open(url: str, *, tls_ca: str | Path | None) -> bool:
    from raftq.client.blocking import Client  # noqa: PLC0415 - `raftq node` has no use for a client.

    try:
        with Client(url, user="", password="", tls_ca=tls_ca, timeout=_PROBE_SECONDS) as stranger:
            stranger.whoami()
    except AuthenticationFailed:
        return False
    return True
