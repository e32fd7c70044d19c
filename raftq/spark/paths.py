"""Parses the paths and URLs that name data directories, log archives and backups."""

from urllib.parse import unquote, urlsplit

from raftq.base.text.parsing import parse_path
from raftq.copies.stores.opening import is_s3
from raftq.errors import InvalidArgument


def source_path(text: str) -> str:
    """As `local_path`, but the `s3://` URL of a log archive or a backup is kept."""
    return text if is_s3(text) else local_path(text)


def local_path(text: str) -> str:
    """The path that a plain path or a `file:` URL names. Raises: InvalidArgument."""
    if "://" not in text and not text.lower().startswith("file:/"):
        return str(parse_path(text))
    url = urlsplit(text)
    if url.scheme != "file" or url.netloc not in {"", "localhost"}:
        raise InvalidArgument(f"cannot read this {url.scheme}:// URL as a directory; give a local path or file:///path")
    return unquote(url.path)
