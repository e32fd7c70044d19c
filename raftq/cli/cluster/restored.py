"""`raftq cluster restored`: tell a stopped node that its data directory has gone back to a copy."""

from pathlib import Path
from typing import Annotated

import typer

from raftq.cli.framework.options import DIRECTORY, JsonOption
from raftq.cli.framework.output import print_json, print_text
from raftq.embedded.launcher.process_data import directories_of_node
from raftq.embedded.restored import mark_restored


def restored(
    data: Annotated[Path, typer.Argument(**DIRECTORY, help="Data directory of a stopped node.")],
    as_json: JsonOption = False,
) -> None:
    """Keep a restored data directory from using the offsets of lost messages again.

    Run it on every node after you restore the directories from archives or disk snapshots, and before you start
    them. New messages then get offsets, versions and fencing tokens above all that the lost time can have used.
    It deletes nothing, and is safe to repeat. It needs feature level 10.

    ```
    raftq cluster restored /var/lib/raftq
    ```
    """
    for identity in mark_restored(directories_of_node(data)):
        if as_json:
            print_json({"node": identity.name, "floor": identity.floor})
            continue
        is_alone = len(identity.members) == 1
        step = "Start the node" if is_alone else "Run this on every node, then start them"
        print_text(f"{identity.name} is marked as restored: new offsets will be at least {identity.floor}. {step}")
