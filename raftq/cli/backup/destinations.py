"""Opens the DEST of a command."""

import typer

from raftq.cli.framework.output import printing_client_warnings
from raftq.errors import InvalidArgument
from raftq.stores.directory_store import DirectoryStore
from raftq.stores.opening import open_store
from raftq.stores.s3_store import S3Store


def open_destination(destination: str, *, as_json: bool) -> DirectoryStore | S3Store:
    """The store. A warning about its settings is printed, and a mistake is a usage error."""
    try:
        with printing_client_warnings(as_json=as_json):
            return open_store(destination)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
