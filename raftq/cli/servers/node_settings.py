"""The settings of `raftq node`, by precedence: options, raftq... variables, a file, defaults.

An unknown or wrongly typed key in the file is refused, so that a misspelling is never ignored.
"""

import tomllib
from collections import Counter
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from raftq.base.env.network import is_wildcard, own_host
from raftq.base.text.parsing import decode_text, normalize_choice, parse_choice, parse_duration_with_unit, parse_path
from raftq.embedded import stored_identity
from raftq.embedded.address import format_address, parse_address, parse_advertised
from raftq.errors import InvalidArgument

LOG_LEVELS: Final = ("DEBUG", "INFO", "WARNING", "ERROR")
PROCESSES_MAX: Final = 100
"""The usual client, peer and admin ports are this far apart."""


class NodeSettings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, frozen=True, omit_defaults=True):
    """The keys of the configuration file. `cluster` is a table, or a string as for --cluster."""

    name: str
    data: str
    listen: str = "127.0.0.1:7400"
    peer_listen: str | None = None
    advertise: str | None = None
    peer_advertise: str | None = None
    admin_listen: str | None = None
    cluster: dict[str, str] | str | None = None
    join: str | None = None
    seeds: list[str] | str | None = None
    rack: str | None = None
    processes: Annotated[int, msgspec.Meta(ge=1, le=PROCESSES_MAX)] = 1
    replication_factor: int | None = None
    groups: Annotated[int, msgspec.Meta(ge=0)] = 0
    max_feature_level: int | None = None
    election_timeout: float | str | None = None
    heartbeat_interval: float | str | None = None
    metrics_max_queues: int | None = None
    audit_retention_bytes: int | str | None = None
    erase_within: float | str | None = None
    buffer_memory: int | str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_ca: str | None = None
    peer_tls_cert: str | None = None
    peer_tls_key: str | None = None
    peer_tls_ca: str | None = None
    tls_mode: str | None = None
    admin_password_file: str | None = None
    reset_admin_password: bool = False
    allow_open: bool = False
    log_level: str = "INFO"
    log_json: bool = False
    labels: dict[str, str] = {}

    def expected_members(self) -> dict[str, str]:
        """The members in --cluster. A malformed list must not keep an existing node from restarting."""
        if not self.cluster:
            return {}
        if isinstance(self.cluster, dict):
            return self.cluster
        try:
            return parse_cluster(self.cluster)
        except InvalidArgument:
            return {"malformed": self.cluster}

    def members(self) -> dict[str, str]:
        """The members' peer addresses: as stored in the data directory, or else the given initial members.

        Raises: InvalidArgument.
        """
        if known := stored_identity.members(Path(self.data)):
            if self.name not in known:
                raise InvalidArgument(
                    f"{self.data} belongs to a cluster of the nodes {', '.join(known)}, which "
                    f"does not include {self.name!r}; correct --name or --data"
                )
            return {name: format_address(address) for name, address in known.items()}
        members = parse_cluster(self.cluster) if isinstance(self.cluster, str) else self.cluster
        if not members:
            own = self.peer_listen or self.peer_advertise
            if own is None and self.join:
                raise InvalidArgument("--join also needs --peer-listen HOST:PORT")
            if own is None:
                raise InvalidArgument(
                    "no cluster members are given; use --cluster n1=HOST:PEERPORT,..., or "
                    "--peer-listen HOST:PORT for a single node"
                )
            host, port = parse_address(own)
            return {self.name: f"{own_host()}:{port}" if is_wildcard(host) else own}
        for address, count in Counter(members.values()).items():
            if count > 1:
                names = " and ".join(name for name in members if members[name] == address)
                raise InvalidArgument(f"--cluster gives {names} the same address, {address}; each node needs its own")
        own = members.get(self.name)
        if own is None:
            raise InvalidArgument(f"--cluster names {', '.join(members)}, but not this node, {self.name!r}")
        if self.peer_listen not in {None, own} and self.peer_bind(own) is None:
            raise InvalidArgument(
                f"--peer-listen is {self.peer_listen}, but --cluster says {self.name}={own}; "
                "a node listens for its peers where they look for it. "
                f"If that address is forwarded to this one, add --peer-advertise {own}"
            )
        return members

    def peer_options(self) -> tuple[dict[str, str] | None, str | None]:
        """The arguments `members` and `peer_listen` of the node. Raises: InvalidArgument."""
        if self.seeds is not None:
            if self.cluster:
                raise InvalidArgument("--seeds replaces --cluster and --join; leave those out")
            return None, self.peer_listen
        members = self.members()
        own, given = members[self.name], self.peer_advertise or self.peer_listen
        if stored_identity.members(Path(self.data)):
            host, port = parse_address(self.peer_listen or own)
            if given and (self.peer_advertise or (port and not is_wildcard(host))):
                return None, self.peer_listen or format_address(parse_advertised(given, "--peer-advertise", port))
            members = {self.name: own} if self.join else members
        return members, self.peer_bind(own)

    def peer_bind(self, listed: str) -> str | None:
        """Return --peer-listen if peers that dial the `listed` address will arrive there, and else None."""
        if self.peer_listen is None or self.peer_advertise is not None:
            return self.peer_listen
        host, port = parse_address(self.peer_listen)
        return self.peer_listen if is_wildcard(host) and port == parse_address(listed).port else None


def parse_cluster(text: str) -> dict[str, str]:
    """Parse the value of --cluster, `n1=HOST:PORT,n2=HOST:PORT`, into each node's peer address.

    Raises: InvalidArgument.
    """
    members: dict[str, str] = {}
    for part in text.strip().removesuffix(",").split(","):
        name, equals, address = map(str.strip, part.partition("="))
        if not equals or not name or not address:
            raise InvalidArgument(f"{part!r} in --cluster must look like n1=127.0.0.1:7500")
        if name in members:
            raise InvalidArgument(f"--cluster names {name!r} twice")
        members[name] = address
    return members


def _read_file(path: Path) -> dict[str, Any]:
    """The keys of a TOML file, which may be spelled like the options: `admin-listen`.

    Raises: InvalidArgument.
    """
    try:
        written = tomllib.loads(decode_text(path.read_bytes(), "the file"))
    except (OSError, ValueError, InvalidArgument) as error:
        raise InvalidArgument(f"cannot read {path}: {error}") from error
    values: dict[str, Any] = {}
    for key, value in written.items():
        if normalize_choice(key) in values:
            raise InvalidArgument(f"{path} sets {normalize_choice(key)} twice; remove one")
        values[normalize_choice(key)] = value
    # In TOML every key after a table's header belongs to the table. A key that is also set at the
    # top is not misplaced: a node or a label may be called "name" or "data".
    for table, keys in values.items():
        for key in keys if isinstance(keys, dict) else ():
            option = normalize_choice(key)
            is_label = table == "labels" and "_" not in option and option != "listen"
            if option in NodeSettings.__struct_fields__ and option not in values and not is_label:
                raise InvalidArgument(
                    f"{path}: the option {key} is inside the table [{table}]; move it above [{table}]"
                )
    if "erase_within" in values:
        parse_duration_with_unit(values["erase_within"], f"{path}: erase_within")
    return values


def load_settings(path: Path | None, given: dict[str, Any]) -> NodeSettings:
    """Read the file, if there is one, and override its settings with `given`.

    Raises: InvalidArgument.
    """
    values = _read_file(path) if path is not None else {}
    values |= {name: value for name, value in given.items() if value is not None}
    for name in ("name", "data"):
        if not values.get(name):
            raise InvalidArgument(f"a node needs --{name} (or RAFTQ_{name.upper()}, or {name} = ...)")
    if isinstance(values["data"], str):
        values["data"] = str(parse_path(values["data"]))
    if "log_level" in values:
        values["log_level"] = parse_choice(values["log_level"], LOG_LEVELS, "log_level")
    try:
        return msgspec.convert(values, NodeSettings)
    except msgspec.ValidationError as error:
        where = f" in {path}" if path is not None else ""
        raise InvalidArgument(f"{error}{where}") from error
