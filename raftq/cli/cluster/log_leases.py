"""`raftq cluster log-leases` and `raftq cluster end-log-lease`: list and end log leases.

An audit or an archiver takes a log lease to keep the nodes from compacting the logs that it is still reading.
"""

from typing import Annotated

import typer

from raftq.base.limits import MIB, SECOND
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text, print_warning
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.tables import print_table


def log_leases(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """List the log leases on all nodes, by which audits and archivers hold back compaction.

    Exit status: 1 if a node could not be queried. With --json, such nodes are listed under `problems`.

    ```
    raftq cluster log-leases
    raftq cluster log-leases --json | jq '.leases[] | select(.owner == "auditor")'
    ```
    """
    listed = with_client(servers, lambda client: client.cluster.log_leases())
    if as_json:
        print_json(listed)
    else:
        if listed["leases"]:
            _show(listed["leases"])
        else:
            print_text("no log leases were found")
        for node, problem in listed["problems"].items():
            print_warning(f"the log leases on {node} are not listed: {problem}", as_json=False)
    if listed["problems"]:
        raise typer.Exit(1)


def end_log_lease(
    lease_id: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="An id from `raftq cluster log-leases`.")
    ] = None,
    owner: Annotated[
        str | None, typer.Option("--owner", metavar="USER", help="End all log leases of this user.")
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """End a log lease on all nodes, so that they can compact what it keeps.

    The nodes refuse its renewals until its holder is started again. An audit may then fail, and a log
    archive may get a gap. To keep a user from taking new log leases, revoke `audit`.

    Exit status: 1 if a node could not be queried, or if no log lease has that id.

    ```
    raftq cluster end-log-lease 2-4811507341170936
    raftq cluster end-log-lease --owner auditor --json
    ```
    """
    result = with_client(servers, lambda client: client.cluster.end_log_leases(lease_id, owner=owner))
    if as_json:
        print_json(result)
    else:
        for lease in result["ended"]:
            nodes = ", ".join(share["node"] for share in lease["nodes"])
            print_text(f"ended log lease {lease['id']} ({lease['holder']}) on {nodes}")
        if not result["ended"]:
            print_text("no such log lease was found")
        for node, problem in result["problems"].items():
            warning = f"log leases may remain on {node}, so repeat this command later: {problem}"
            print_warning(warning, as_json=False)
    is_unknown_id = lease_id is not None and not result["ended"]
    if result["problems"] or is_unknown_id:
        raise typer.Exit(1)


def _show(leases: list[ops.LogLeaseInfo]) -> None:
    print_table(
        ("id", "owner", "holder", "node", "keeps", "held for", "expires in"),
        [
            (
                lease["id"],
                lease["owner"],
                lease["holder"],
                share["node"],
                _kept_text(share),
                f"{share['age_us'] / SECOND:.0f} s",
                f"{share['left_us'] / SECOND:.0f} s",
            )
            for lease in leases
            for share in lease["nodes"]
        ],
    )


def _kept_text(share: ops.LogLeaseShare) -> str:
    parts = []
    if share["entry_groups"]:
        parts.append(
            f"{counted(share['entries'], 'entry', 'entries', grouped=True)} of "
            f"{counted(share['entry_groups'], 'group')}"
        )
    if share["file_groups"]:
        compacted = f"{share['file_bytes'] / MIB:.1f} MiB compacted"
        parts.append(f"the files of {counted(share['file_groups'], 'group')}, {compacted}")
    return "; ".join(parts) if parts else "nothing"
