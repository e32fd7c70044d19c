"""Opens the directory or S3 bucket that a user names as the destination of a backup, log archive or export."""

import os
from pathlib import Path

from raftq.base.text.parsing import parse_path
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.s3_settings import check_aws_is_meant, read_settings
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import InvalidArgument


def is_s3(destination: object) -> bool:
    return isinstance(destination, str) and destination.lower().startswith("s3://")


def open_s3(url: str) -> S3Store:
    """Open an `s3://` URL with this process's AWS variables.

    Raises: InvalidArgument, AuthenticationFailed, NotInstalled.
    """
    settings = read_settings(url, os.environ)
    if not settings.endpoint:
        check_aws_is_meant(os.environ)
    return S3Store(settings)


def open_store(destination: str | Path) -> DirectoryStore | S3Store:
    """Open a directory, or `s3://BUCKET/PREFIX` with this process's AWS variables. It sends no request.

    The store can be pickled, and then works on Spark's executors.

    Raises: InvalidArgument, AuthenticationFailed, NotInstalled.
    """
    if is_s3(text := str(destination)):
        return open_s3(text)
    if not text or "://" in text or text.lower().startswith("s3:"):
        raise InvalidArgument("the destination must be a directory or s3://BUCKET/PREFIX")
    return DirectoryStore(parse_path(text).absolute())
