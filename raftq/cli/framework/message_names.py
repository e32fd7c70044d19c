"""Parses the command-line arguments that identify messages.

They accept every form in which raftq prints a message's identity, and a job's id.
"""

from typing import Annotated, Final

import typer

from raftq.client.administration.chosen_messages import NamedMessage
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument
from raftq.jobs.calls.message_names import Name, NamedPosition, find_message, parse_name

NAMES_HELP: Final = "PARTITION/OFFSET, PARTITION:OFFSET, a message's id or a job's id."

MessagesArgument = Annotated[list[str], typer.Argument(metavar="MESSAGE...", help=NAMES_HELP)]
MessageArgument = Annotated[str | None, typer.Argument(metavar="[MESSAGE]", help=NAMES_HELP)]


def read_name(text: str, partition: int | None) -> Name:
    """Parse the name of one message. A bare offset is taken to be in `partition`.

    Raises: typer.BadParameter.
    """
    try:
        name = parse_name(text)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
    if isinstance(name, NamedPosition) and name.partition is None:
        return name._replace(partition=partition)
    return name


def read_names(texts: list[str], partition: int | None = None) -> list[Name]:
    """Parse the names of several messages.

    A bare offset needs `partition`. Otherwise "0 17", meant as partition and offset, would name two messages.

    Raises: typer.BadParameter.
    """
    names = [read_name(text, partition) for text in texts]
    for name in names:
        if isinstance(name, NamedPosition) and name.partition is None:
            raise typer.BadParameter(f"an offset needs its partition, as in 0/{name.offset}")
    return names


def message_or_offset(message: str | None, offset: str | None) -> str | None:
    """Return whichever of the MESSAGE argument and --offset was given.

    Raises: typer.BadParameter if both were.
    """
    if message is not None and offset is not None:
        raise typer.BadParameter("give either MESSAGE or --offset")
    return offset if message is None else message


async def find_messages(client: AsyncClient, queue: str, names: list[Name]) -> list[NamedMessage]:
    """Look up the message that each name refers to.

    Raises: RaftqError.
    """
    return [await find_message(client, queue, name) for name in names]
