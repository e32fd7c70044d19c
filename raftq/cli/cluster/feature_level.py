"""`raftq cluster raise-level`: finish an upgrade, by raising the feature level."""

from typing import Annotated

import typer

from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.output import print_json, print_text


def raise_level(
    level: Annotated[int, typer.Argument(min=1, metavar="LEVEL", help="The feature level, such as 9.")],
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Raise the cluster's feature level, which ends the way back to an earlier release.

    Every node must be up and support the level. Upgrade the tools that read logs first, such as
    `raftq archive` and `raftq audit`. A cluster that is at this level or above stays as it is.

    ```
    raftq cluster raise-level 9
    ```
    """
    reached = with_client(servers, lambda client: client.cluster.raise_level(level))
    if as_json:
        print_json({"feature_level": reached})
    else:
        print_text(f"the cluster is at feature level {reached}")
