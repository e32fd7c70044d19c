"""The name by which operators know a client: the one that it was given, or else its program, host and process.

A name is the client's own claim. It grants nothing, and need not be unique.
"""

from typing import Final, NamedTuple

from raftq.errors import InvalidArgument

NAME_LENGTH_MAX: Final = 128
_HOST_LENGTH_MAX: Final = 64
_PROGRAM_LENGTH_MAX: Final = 48


class ClientIdentity(NamedTuple):
    """Who a client claims to be. All its connections have the same."""

    name: str
    process: str
    """Its program, host and pid, or else its address."""
    serial: int
    """Tells the clients of one process apart; 0 if it does not number them."""


def check_client_name(name: object) -> str:
    """Return the name that a program has given its client. Raises: InvalidArgument."""
    if not (isinstance(name, str) and name.strip() and len(name) <= NAME_LENGTH_MAX and name.isprintable()):
        raise InvalidArgument(f"name must be a text of 1 to {NAME_LENGTH_MAX} printable characters, not {name!r:.100}")
    return name


def printable_name(name: str) -> str:
    """A name ends up in terminals and logs, where a control character would act."""
    return "".join(each if each.isprintable() else "?" for each in name[:NAME_LENGTH_MAX])


def printable_host(host: str) -> str:
    return printable_name(host[:_HOST_LENGTH_MAX])


def printable_program(program: str) -> str:
    return printable_name(program[:_PROGRAM_LENGTH_MAX])


def describe_process(*, program: str | None, host: str, pid: int) -> str:
    """The name of a client that was given none."""
    place = f"{printable_host(host)} (pid {pid})"
    return f"{printable_program(program)} on {place}" if program else place
