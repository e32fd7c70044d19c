"""`raftq cluster abandon`: restart the partitions of groups that have no surviving replica."""

import sys
from typing import Annotated

import typer

from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions, YesOption
from raftq.cli.framework.tables import print_table
from raftq.errors import InvalidArgument


def abandon(
    groups: Annotated[
        list[int] | None, typer.Argument(min=0, metavar="[GROUP]...", help="The groups to abandon.")
    ] = None,
    *,
    all_lost: Annotated[bool, typer.Option("--all-lost", help="Every group that has no surviving replica.")] = False,
    lost: Annotated[
        list[str] | None, typer.Option(metavar="NODE", help="Declare this node's copies lost; may be repeated.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List what would be lost, and change nothing.")] = False,
    yes: YesOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Abandon groups that have no surviving replica, and restart their partitions empty.

    Refused for a group that has a replica on a running node, or on a node that may only be down.
    Replace lost nodes first, or name them with `--lost`.

    ```
    raftq cluster abandon --all-lost --dry-run
    raftq cluster abandon --all-lost --yes
    raftq cluster abandon 4 --lost n2 --lost n3 --lost n5 --yes
    ```
    """
    if bool(groups) == all_lost:
        raise InvalidArgument("name the groups to abandon or use --all-lost, but not both")

    def run(numbers: list[int], *, dry_run: bool) -> ops.Abandoned:
        return with_client(
            servers,
            lambda client: client.cluster.abandon(*numbers, all_lost=not numbers, lost=lost or (), dry_run=dry_run),
        )

    result = run(groups or [], dry_run=dry_run or not yes)
    if not as_json:
        _show(result)
    if result["groups"] and not (dry_run or yes):
        _confirm(as_json=as_json)
        run([each["group"] for each in result["groups"]], dry_run=False)
    if as_json:
        print_json({**result, "dry_run": dry_run})
    elif not result["groups"]:
        print_text("no group is lost; nothing was abandoned")
    elif dry_run:
        print_text("dry run: nothing was changed")
    else:
        numbers = ", ".join(str(each["group"]) for each in result["groups"])
        print_text(f"abandoned group(s) {numbers}; their partitions restart empty")


def _show(result: ops.Abandoned) -> None:
    rows = [
        (group["group"], each["queue"], each["partition"], str(group["first_offset"]))
        for group in result["groups"]
        for each in group["partitions"]
    ]
    if rows:
        print_text("The messages, dead letters, cursors and key versions of these partitions are lost:")
        print_table(("group", "queue", "partition", "next offset at least"), rows)
    for group in result["groups"]:
        if not group["partitions"]:
            print_text(f"group {group['group']} is lost, and has no partitions")
    for each in result["kept"]:
        print_text(f"group {each['group']} has no quorum and is kept: {each['reason']}")


def _confirm(*, as_json: bool) -> None:
    if as_json or not sys.stdin.isatty():
        raise InvalidArgument("nothing was abandoned: without a terminal, confirm with --yes")
    if not typer.confirm("Give them up permanently?"):
        raise InvalidArgument("nothing was abandoned")
