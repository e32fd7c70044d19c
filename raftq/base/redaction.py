"""Makes text safe to show: masks tokens and URL passwords, and escapes control characters."""

import re
from collections.abc import Mapping
from typing import Any, Final

MASK: Final = "**"

_TOKEN: Final = re.compile(r"(rqt_[0-9a-f]{1,16}\.)[0-9a-f]{8,}", re.IGNORECASE)
"""Matches a token, also one that was cut short. The first group is its id, which is not secret."""
_QUERY: Final = re.compile(r"([?&](?:password|token|secret)=)[^\s&'\"]+", re.IGNORECASE)
_LOOSE_PASSWORD: Final = re.compile(
    r"(raftqs?:/{1,2}[^\s:/\[]{0,200}:)(?![0-9]{1,5}(?![^\s,;/'\":).])|PORT|PASSWORD|\*\*)"
    r"(?:[^\n]{1,1100}(?=@)|[^\s@]{32,})",
    re.IGNORECASE,
)
"""A password with spaces, or one whose URL was cut short before the @."""
_SCHEME: Final = re.compile(r"://|raftqs?:/")
_WORD: Final = re.compile(r"\S+")


def redact(text: str) -> str:
    """`text` with `**` in place of each token's secret and each URL's password."""
    if "@" in text:
        text = _WORD.sub(_without_password, text)
    if ":/" in text:
        text = _LOOSE_PASSWORD.sub(rf"\1{MASK}", text)
    if "=" in text:
        text = _QUERY.sub(rf"\1{MASK}", text)
    return _TOKEN.sub(rf"\1{MASK}", text)


def redact_all(value: Any) -> Any:
    """`redact` for every string in nested mappings, lists and tuples."""
    if isinstance(value, Mapping):
        return {redact_all(name): redact_all(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [redact_all(each) for each in value]
    return redact(value) if isinstance(value, str) else value


def printable(value: object) -> str:
    """The value's text, quoted and escaped if it could forge a log line or control a terminal."""
    text = str(value)
    return text if text.isprintable() else repr(text)


def _without_password(word: re.Match[str]) -> str:
    login, _, host = word[0].rpartition("@")
    scheme = _SCHEME.search(login)
    colon = login.find(":", scheme.end() if scheme else 0)
    if colon < 0 or login.endswith(":PASSWORD"):  # The latter is advice.
        return word[0]
    return f"{login[:colon]}:{MASK}@{host}"
