"""Decides whether a message contains a text, for the dashboard's message search.

It ignores letter case, and also looks inside JSON escapes.
"""

import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import Final

from raftq.base.limits import KIB
from raftq.client.internal.messages import BaseMessage

_WINDOW_BYTES: Final = 512 * KIB
_OVERLAP_BYTES: Final = 128 * KIB
_ESCAPE_LEVELS: Final = 2
"""An envelope, such as that of SNS, holds JSON in a JSON string."""
_NO_ESCAPE: Final = re.compile(r"\\(?![/bfnrt]|u[0-9a-fA-F]{4})")


def folded(text: str) -> str:
    """Return the text without letter case. Line breaks and tabs become spaces, since a search field has none."""
    return text.casefold().replace("\r\n", " ").replace("\n", " ").replace("\t", " ")


def _windows(body: bytes) -> Iterator[bytes]:
    """Yield overlapping parts of a body, because folded text can take a dozen times its size."""
    for start in range(0, len(body), _WINDOW_BYTES):
        yield body[start : start + _WINDOW_BYTES + _OVERLAP_BYTES]


def contains(message: BaseMessage, wanted: str) -> bool:
    """Whether the body, the key or a header has the `folded` text, as stored or as JSON means it."""
    if not wanted:
        return True
    for part in chain(_windows(message.body), (message.key, *message.headers, *message.headers.values())):
        if part is None:
            continue
        text = part.decode(errors="replace") if isinstance(part, bytes) else str(part)
        if wanted in folded(text):
            return True
        for _ in range(_ESCAPE_LEVELS):
            if "\\" not in text:
                break
            if wanted in folded(text := _unescaped(text)):
                return True
    return False


def _unescaped(text: str) -> str:
    """Resolve JSON escapes. The text is made one valid JSON string, so no Python code runs for each escape."""
    text = text.replace("\\\\", "\\u005c").replace('\\"', '"')
    text = _NO_ESCAPE.sub(r"\\u005c", text).replace('"', '\\"')
    return str(json.loads(f'"{text}"', strict=False))
