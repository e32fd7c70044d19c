"""`raftq queue move` and `raftq queue moves`: move a partition to another Raft group, and list moves."""

from collections.abc import Sequence
from typing import Annotated

import typer

from raftq.base.limits import MIB
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_result, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions
from raftq.cli.framework.tables import print_table
from raftq.client.client import AsyncClient


def move(
    name: QueueArgument,
    partition: Annotated[int, typer.Option(min=0, help="The partition to move.")],
    to_group: Annotated[
        int | None, typer.Option(min=1, help="Its new group; `raftq cluster status` lists them.")
    ] = None,
    wait: Annotated[bool, typer.Option(help="Show progress until it has finished.")] = True,
    force: Annotated[bool, typer.Option("--force", help="Move it even if that breaks transactions.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel its move instead.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Move a partition, and those colocated with it, to another group while clients use it.

    Interrupting the command does not stop the move. Exit status: 1 if it is refused or cancelled.

    ```
    raftq queue move orders --partition 3 --to-group 2
    raftq queue move orders --partition 3 --to-group 2 --no-wait
    raftq queue move orders --partition 3 --cancel
    ```
    """
    subject = f"partition {partition} of {name}"
    if cancel:
        found = with_client(servers, lambda client: client.cluster.cancel_move(name, partition))
        text = f"the move of {subject} is cancelled" if found else f"{subject} is not moving"
        print_result(as_json, text, queue=name, partition=partition, move=found)
        return
    if to_group is None:
        raise typer.BadParameter("give --to-group, or --cancel")

    async def work(client: AsyncClient) -> ops.MoveStatus | None:
        with ProgressBar() as bar:
            return await client.cluster.move_partition(
                name, partition, to_group, force=force, wait=wait, on_progress=_MoveProgress(bar).show
            )

    found = with_client(servers, work)
    if found is None:
        text = f"{subject} is already in group {to_group}"
    elif wait:
        text = f"moved {_subject(found)} from group {found['parts'][0]['source']} to {to_group}"
    else:
        text = f"moving {_subject(found)} to group {to_group}; see `raftq queue moves`"
    print_result(as_json, text, queue=name, partition=partition, group=to_group, move=found)


def moves(
    name: Annotated[str | None, typer.Argument(help="Only the moves of this queue.")] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List the partition moves in progress, and the last 100. With --json, one line per move.

    ```
    raftq queue moves
    raftq queue moves orders --json | jq .phase
    ```
    """
    found = with_client(servers, lambda client: client.cluster.partition_moves(name))
    if as_json:
        for each in found:
            print_json(each)
    elif found:
        show_moves(found)
    else:
        print_text("no partition is moving or has moved recently")


def show_moves(found: Sequence[ops.MoveStatus]) -> None:
    rows = [
        (
            each["move"],
            _subject(each),
            each["parts"][0]["source"] or ("a backup" if ops.restored_backup(each["note"]) else "another cluster"),
            each["parts"][0]["target"] or "another cluster",
            _state(each),
            _copied(each),
            each.get("blocked") or each["note"] or None,
        )
        for each in found
    ]
    print_table(("move", "of", "from group", "to group", "state", "copied", "note"), rows)
    for each in found:
        if each["phase"] == "copying" and (backup := ops.restored_backup(each["note"])):
            print_text(ops.unfinished_restore(each["parts"][0]["name"], backup))


def _subject(found: ops.MoveStatus) -> str:
    first, *others = found["parts"]
    text = f"partition {first['partition']} of {first['name'] or 'a deleted queue'}"
    return f"{text} and {len(others)} more" if others else text


def _state(found: ops.MoveStatus) -> str:
    if found["phase"] == "copying":
        return "fenced" if found.get("fenced") else "copying"
    if found["finished"]:
        return "moved" if found["phase"] == "switched" else "cancelled"
    return "switching" if found["phase"] == "switched" else "cancelling"


def _copied(found: ops.MoveStatus) -> str | None:
    if "total_bytes" not in found:
        return None
    return f"{found['copied_bytes'] / MIB:.1f} of {found['total_bytes'] / MIB:.1f} MiB"


class _MoveProgress:
    """Shows a move's progress in percent."""

    def __init__(self, bar: ProgressBar) -> None:
        self._bar = bar
        self._state = ""

    def show(self, found: ops.MoveStatus) -> None:
        if (state := _state(found)) != self._state and not found["finished"]:
            self._state = state
            self._bar.phase(state, total=100 if state == "copying" else None)
        if found.get("total_bytes"):
            percent = 100 * found["copied_bytes"] // found["total_bytes"]
            self._bar.advance(percent, _copied(found) or "")
