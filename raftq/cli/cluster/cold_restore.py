"""The `raftq cluster` commands that prepare copied data directories for a start.

`relocate` gives a stopped cluster's directories new peer addresses and a new cluster id. `restored` tells a stopped
node that its directory has gone back to a copy.
"""

import sys
from pathlib import Path
from typing import Annotated

import typer

from raftq.base.process_names import further_processes, split_process_name
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.shared_options import DIRECTORY, JsonOption, YesOption
from raftq.cli.framework.tables import print_table
from raftq.cli.servers.node_settings import parse_cluster
from raftq.embedded import offline_recovery, stored_identity
from raftq.embedded.address import Address, format_address, parse_address
from raftq.embedded.launcher.local_data import directories_of_node
from raftq.embedded.offline_recovery import Identity, mark_restored
from raftq.errors import InvalidArgument


def relocate(
    data: Annotated[Path, typer.Option("--data", **DIRECTORY, help="Data directory of a stopped node.")],
    cluster: Annotated[
        str,
        typer.Option(
            "--cluster",
            metavar="NAME=HOST:PORT,...",
            help="The new peer address of every member; the same list for every directory.",
        ),
    ],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the new addresses, and change nothing.")] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Give a stopped cluster, or a backup of one, new peer addresses and a new cluster id.

    Run it on the directory of every node, then start the nodes with the new `--cluster`. The
    result is a cluster of its own, so a restored backup can run beside the original. A directory
    cannot return to its old cluster. As after `raftq cluster restored`, new offsets jump ahead.

    ```
    raftq cluster relocate --data drill/n1 --cluster n1=10.1.0.1:7500,n2=10.1.0.2:7500,n3=10.1.0.3:7500 --yes
    ```
    """
    directories = directories_of_node(data)  # One for each of its processes.
    members = _with_processes(parse_cluster(cluster), stored_identity.members(directories[0]))
    # Check the node's other processes first, so that a refusal leaves all of them as they were.
    for directory in directories[1:]:
        offline_recovery.relocate(directory, members, lambda _before, _after: False)
    for directory in directories:
        is_confirmed = yes or directory != directories[0]
        _relocate(directory, members, dry_run=dry_run, yes=is_confirmed, as_json=as_json)


def _with_processes(given: dict[str, str], stored: dict[str, Address]) -> dict[str, str]:
    """Add the addresses of the other processes of nodes that run with --processes, on consecutive ports."""
    hosts = {name: address.host for name, address in stored.items()}
    implied = {}
    for first, text in given.items():
        for name in further_processes(first, hosts):
            host, port = parse_address(text)
            implied[name] = format_address(Address(host, port + split_process_name(name)[1] - 1))
    return implied | given


def _relocate(data: Path, members: dict[str, str], *, dry_run: bool, yes: bool, as_json: bool) -> None:
    def approve(before: Identity, after: Identity) -> bool:
        if not as_json:
            old, new = _addresses(before), _addresses(after)
            print_table(("node", "peer address", "new"), [(n, old[n], new[n]) for n in new])
        if not (dry_run or yes or before == after):
            _confirm(before.name, as_json=as_json)
        return not dry_run

    before, after = offline_recovery.relocate(data, members, approve)
    new_id = f"{after.cluster:032x}"
    if as_json:
        print_json(
            {
                "node": after.name,
                "cluster": new_id,
                "previous_cluster": f"{before.cluster:032x}",
                "members": _addresses(after),
                "changed": not dry_run and before != after,
            }
        )
    elif before == after:
        print_text(f"{after.name} was already relocated to these addresses, as cluster {new_id}")
    elif dry_run:
        print_text(f"{after.name} would belong to cluster {new_id}; nothing was changed")
    else:
        print_text(
            f"{after.name} now belongs to cluster {new_id}. Relocate every other node with the "
            "same --cluster, check that each prints this id, and start them"
        )


def _addresses(identity: Identity) -> dict[str, str]:
    return {each.name: format_address(Address(each.host, each.port)) for each in identity.members}


def _confirm(name: str, *, as_json: bool) -> None:
    if as_json or not sys.stdin.isatty():
        raise InvalidArgument(f"node {name!r} could never rejoin its present cluster; confirm with --yes")
    question = f"Node {name} can never rejoin its present cluster. Relocate it?"
    if not typer.confirm(question, err=True):
        raise InvalidArgument("not confirmed; nothing was changed")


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
