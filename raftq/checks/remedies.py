"""Writes the shell commands that `raftq cluster check` suggests for removing each risk."""

from typing import Final, NamedTuple

from raftq.base.text.commands import raftq_command

RESTART: Final = "sudo systemctl restart raftq"


def variable(name: str) -> str:
    """Return a shell word for a value that only the operator knows. The shell refuses it while it is unset."""
    return f'"${{{name}:?}}"'


class Remedies(NamedTuple):
    """Writes commands for one cluster."""

    connection: tuple[str, ...] = ()
    """The command-line options needed to connect to the cluster, except those set in the environment."""

    def raftq(self, command: str, *names: str) -> str:
        """Return a command line. `command` is shell text, and `names` are quoted, as users chose them."""
        return raftq_command(command, *names, options=self.connection)
