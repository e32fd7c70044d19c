"""Turns the diagnosis of why a queue is not moving (`client.why`) into banners for the dashboard.

Advice to run a command becomes a button, where a page can do the same.
"""

import re
from typing import Final, NamedTuple

from raftq import Reason
from raftq.base.queue_options import OPTIONS

_TONES: Final = {
    **dict.fromkeys(("moving", "empty", "handing_out", "log"), "good"),
    **dict.fromkeys(("delayed", "in_flight", "indexing", "oldest_message"), ""),
    **dict.fromkeys(("no_leader", "disk_full", "failing"), "bad"),
}
_LIMITS: Final = ("max_in_flight", "max_in_flight_per_key", "delivery_rate", "delivery_rate_per_key")
_TITLES: Final = {"no_credit": "Waiting for consumers", "handing_out": "Delivering"}
_ADVICE: Final = re.compile(
    r"\. Resume it with `raftq queue resume [^`]*`"
    r"|\. To allow more, raise it with `raftq queue update(?:-subscription)? [^`]*`"
    r"|: `raftq dead list [^`]*` shows why"
    r"|: `raftq queue describe [^`]*` shows what blocks them, `[^`]*` discards them"
    r"| with `raftq cluster status`"
)


class Banner(NamedTuple):
    """One banner. `actions` name buttons of the template macro `actions`, which hides those the user may not use."""

    tone: str
    title: str
    text: str
    actions: tuple[str, ...]


def banner(reason: Reason, *, is_behind: bool = False) -> Banner:
    """The banner of one reason. With `is_behind`, it does not suggest that all is well."""
    code, facts = reason.code, reason.facts
    oldest = facts.get("oldest", {})
    # A handler that is merely slow harms nobody.
    is_stuck = code == "oldest_message" and (oldest["followers"] or oldest["failures"])
    tone = "warn" if is_stuck or facts.get("growing") or facts.get("failing") else _TONES.get(code, "warn")
    title = _TITLES.get(code) or code.replace("_", " ").capitalize()
    if is_behind and code in {"moving", "handing_out"}:
        tone, title = "warn", f"{title}, but behind"
    quotes_an_error = code in {"failing", "delayed", "oldest_message"}
    text = reason.text if quotes_an_error else _ADVICE.sub("", reason.text)
    if code in _LIMITS:
        actions = ("options",) if facts.get("is_own") else ("edit",)
        return Banner(tone, "At a limit", text.replace(f"{code}=", f"{OPTIONS[code].title} of ", 1), actions)
    return Banner(tone, title, text, _actions(reason))


def _actions(reason: Reason) -> tuple[str, ...]:
    if reason.code == "failing":
        counts = {"retries": reason.facts.get("retrying"), "dead": reason.facts.get("died")}
        return tuple(action for action, count in counts.items() if count)
    if reason.code == "oldest_message":
        return ("subscription",)
    if reason.code == "paused":
        return ("options",) if reason.facts.get("is_own") else ("resume",)
    if reason.code in {"no_leader", "partition_moving", "replica_damaged", "disk_full"}:
        return ("cluster",)
    if not reason.facts.get("dead"):
        return ()
    return ("dead", "purge") if reason.code == "deleting" else ("dead", "redrive")
