"""The one switch that permits a place without authentication, and the check for data that would go to one.

Nodes and gateways read the switch before they listen beyond loopback. Restores, standbys, mirrors, moves and
replays read it before they copy from a secured cluster, which is one with users, to an open one.
"""

import os
from typing import Final

from raftq.errors import InvalidArgument

ALLOW_OPEN_VARIABLE: Final = "RAFTQ_ALLOW_OPEN"
SWITCH: Final = f"--allow-open (allow_open=True, {ALLOW_OPEN_VARIABLE}=1)"
"""How a refusal names the switch."""

_YES: Final = ("1", "true", "t", "yes", "y", "on")
_NO: Final = ("", "0", "false", "f", "no", "n", "off")


def is_open_allowed(given: bool | None) -> bool:
    """Return the argument `allow_open`, or the variable if that is None. Raises: InvalidArgument."""
    if given is None:
        text = os.environ.get(ALLOW_OPEN_VARIABLE, "").strip().lower()
        if text not in _YES + _NO:
            raise InvalidArgument(f"{ALLOW_OPEN_VARIABLE} is 1 or 0, not {text!r}")
        return text in _YES
    if type(given) is not bool:  # The text "false" would count as true.
        raise InvalidArgument(f"allow_open is True or False, not {given!r}")
    return given


def check_not_weaker(*, is_source_secured: bool, is_target_secured: bool, target: str, allow_open: bool | None) -> None:
    """Refuse to copy the data of a secured cluster to an open one, which `target` names.

    Raises: InvalidArgument.
    """
    if is_source_secured and not is_target_secured and not is_open_allowed(allow_open):
        raise InvalidArgument(
            f"the data is from a secured cluster, and {target} is open, so anyone who reaches it could read "
            f"the data; secure it first with `raftq user create admin`, or accept that with {SWITCH}"
        )
