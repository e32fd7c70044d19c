"""What runs where: the client library anywhere, and everything else on POSIX systems."""

import sys
from importlib import import_module

from raftq.errors import NotInstalled


def is_posix() -> bool:
    """Whether the system has the modules that only POSIX systems have."""
    try:
        import_module("fcntl")
    except ImportError:
        return False
    return sys.platform != "win32"


def require_posix(what: str) -> None:
    """Refuse `what` on Windows. Raises: NotInstalled."""
    if not is_posix():
        raise NotInstalled(
            f"{what} needs Linux or another POSIX system. On Windows, run it in WSL "
            "(`wsl --install`); only the client library works without that"
        )


def exit_unless_posix(what: str) -> None:
    """End the process on Windows, with one line of explanation."""
    try:
        require_posix(what)
    except NotInstalled as error:
        sys.exit(f"{type(error).__name__}: {error}")
