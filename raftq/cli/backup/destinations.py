"""Opens the DEST argument of `raftq backup` and `raftq archive`: a directory or an s3:// URL."""

import typer

from raftq.cli.framework.output import printing_client_warnings
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.opening import open_store
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import InvalidArgument


def open_destination(destination: str, *, as_json: bool) -> DirectoryStore | S3Store:
    """Open the store at `destination`, and print any warnings about its settings.

    Raises: typer.BadParameter if the destination or its settings are invalid.
    """
    try:
        with printing_client_warnings(as_json=as_json):
            return open_store(destination)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
