"""Words the warnings that a restore, a standby's promotion and a recovery share.

Each of them takes queues back to an earlier state. The library, the commands and the nodes all say so.
"""

from collections.abc import Mapping, Sequence
from typing import Final, Literal

from raftq.base.text.quantities import abridged

Event = Literal["restore", "promotion", "recovery"]

_NAMES_SHOWN: Final = 10


def hands_out_versions(config: Mapping[str, object]) -> bool:
    """Whether writers of a queue with this stored configuration are likely to keep versions or offsets."""
    return bool(config.get("index_keys")) or config.get("retain") == "log"


def reused_offsets(event: Event, *, are_versions_void: bool) -> str:
    """The warning that a stored position can now be another message's. It holds only below feature level 10."""
    text = (
        f"new messages reuse the offsets of lost ones, so positions (partition and offset) stored before this "
        f"{event} can name other messages; check the message before you cancel or read one by such a position"
    )
    if are_versions_void:
        text += (
            f"; versions and offsets handed out before this {event} are void, so restart the programs that keep them"
        )
    return text


def split_from_its_transactions(name: str) -> str:
    """The warning that a queue's transactions will raise CrossGroupTransaction."""
    return (
        f"queue {name!r} could not be placed with the queues that transactions used it with; "
        "move it to their groups with `raftq queue move`"
    )


def without_creator(reason: str, names: Sequence[str], *, counted_against: str) -> str:
    """The warning that queues no longer count against the quotas of the users who created them."""
    return (
        f"{reason}, so the quotas `queues` and `stored_bytes` count these queues against "
        f"{counted_against}: {abridged(names, _NAMES_SHOWN)}"
    )
