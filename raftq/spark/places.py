"""Tells the clusters from the directories among the arguments of an analysis, an export or a replay."""

import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

from raftq.base.text.parsing import parse_path
from raftq.errors import InvalidArgument


def local_path(given: str | Path) -> Path:
    """A path or a `file://` URL as an absolute path. Raises: InvalidArgument for other URLs."""
    text = str(given)
    if text.startswith("file://"):
        text = unquote(urlsplit(text).path)
    elif "://" in text:
        raise InvalidArgument("a local or mounted directory is needed here, not a URL")
    if re.fullmatch(r"([^/]*:.*@.*|[^/]+:\d+)", text) and not Path(text).exists():
        # Not repeated: it may hold a password.
        raise InvalidArgument("an address was given as a directory; start it with raftq://")
    if not text:
        raise InvalidArgument("the directory's name is empty")
    return parse_path(text).resolve()


def is_url(source: object) -> bool:
    return isinstance(source, str) and source.strip().lower().startswith(("raftq://", "raftqs://"))
