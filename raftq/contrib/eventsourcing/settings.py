"""Turns the settings of an `eventsourcing` application into the arguments of its raftq client.

A setting comes from the application's `env`, with or without the application's name as a prefix, or else
from the process's environment.
"""

import os

from eventsourcing.utils import Environment

from raftq.base.connection_variables import CA_VARIABLE, KEYS_VARIABLE, TOKEN_FILE_VARIABLE, read_keys
from raftq.client.internal.settings import ClientOptions, parse_url


def encryption_keys(env: Environment, prefix: str) -> dict[str, list[bytes]]:
    """Return the keys for the queues whose names begin with `prefix`. Raises: InvalidArgument.

    Any key makes a client need the package cryptography, so the keys of other queues are left out.
    """
    keys = read_keys(_setting(env, KEYS_VARIABLE))
    return {name: keys[name] for name in keys if name == "*" or name.startswith(prefix)}


def client_options(env: Environment, url: str) -> ClientOptions:
    """Return all arguments but the URL and the keys. Raises: InvalidArgument."""
    servers = parse_url(url)
    options = ClientOptions()
    if servers.tls and (ca := _setting(env, CA_VARIABLE)):
        options["tls_ca"] = ca
    if servers.secret is not None:
        return options
    user = _own_setting(env, "RAFTQ_USER")
    if servers.user is None and user is not None:
        options["user"] = user
    token_file = _own_setting(env, TOKEN_FILE_VARIABLE)
    token = _own_setting(env, "RAFTQ_TOKEN")
    password = _own_setting(env, "RAFTQ_PASSWORD")
    # The order is that of the client's own variables, where a user in the URL rules out tokens.
    if token_file and servers.user is None:
        options["token_file"] = token_file
    elif token and servers.user is None:
        options["token"] = token
    elif password is not None:
        options["password"] = password
    return options


def _setting(env: Environment, name: str) -> str:
    return env.get(name, os.environ.get(name, ""))


def _own_setting(env: Environment, name: str) -> str | None:
    """Return the setting unless it is the process's.

    The library copies the process's variables into `env`. The client reads those of a login itself, and
    as arguments they would override the application's own login.
    """
    value = env.get(name)
    return None if value == os.environ.get(name) else value
