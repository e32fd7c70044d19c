"""`raftq cluster status`, and the two commands that end a wait which it reports.

`replace` replaces a node that has lost its data directory, and `raise-level` finishes an upgrade now.
"""

import asyncio
from typing import Annotated, Final

import typer

from raftq.base import last_release
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import iso, print_error, print_json, print_text
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.tables import print_table
from raftq.cli.queues.move import show_moves
from raftq.client.client import AsyncClient
from raftq.errors import ConnectionFailed, NoQuorum, Timeout

_RATES: Final = ("published", "delivered", "settled")
_STATUS_RETRIES = 8
_STATUS_RETRY_SECONDS = 0.25


def raise_level(
    level: Annotated[int, typer.Argument(min=1, metavar="[LEVEL]", help="The feature level.")] = FEATURE_LEVEL,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Raise the cluster's feature level now, which ends the way back to the last release.

    Without this, it rises three days after it has last met that release. Every node must be up and support
    the level. Upgrade clients, tools and standby sites first. A cluster that is at this level or above stays as it is.

    ```
    raftq cluster raise-level
    ```
    """
    reached = with_client(servers, lambda client: client.cluster.raise_level(level))
    if as_json:
        print_json({"feature_level": reached})
    else:
        print_text(f"the cluster is at feature level {reached}")


def feature_level_line(status: ops.Status) -> str:
    """Name the cluster's level, and say when the next one comes or what it waits for."""
    level = status["feature_level"]
    if level is None:
        return "feature level not known yet"
    coming = status.get("next_level")
    if coming is None:
        if status["version"] != last_release.VERSION:
            return f"feature level {level}"
        if level >= LOWEST_LIVE_LEVEL:
            cause = f"node {status['node']} runs {status['version']}"
            return f"feature level {level}; level {FEATURE_LEVEL} waits, because {cause}"
        command = raftq_command("cluster raise-level", str(LOWEST_LIVE_LEVEL))
        return f"feature level {level}; before a rolling upgrade, run `{command}`"
    start = f"feature level {level}; level {coming['level']}"
    if coming["due_at_us"] is None:
        return f"{start} waits, because {'; '.join(coming['waits_for'])}"
    due = iso(coming["due_at_us"] // SECOND)
    return f"{start} comes at {due}, or with `{raftq_command('cluster raise-level')}`. Last met: {coming['last_met']}"


def status(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Show nodes, their load, groups and leaders, as the responding node sees them.

    Exit status: 0 if every group has a majority and a leader, otherwise 1. With --json, the reasons
    are listed under `unavailable`. For what the cluster would survive, see `raftq cluster check`.

    ```
    raftq cluster status
    raftq cluster status --url raftq://127.0.0.1:7402 --json | jq .groups
    ```
    """
    found = with_client(servers, _status_after_elections)
    reasons = unavailable(found)
    if as_json:
        print_json({**found, "unavailable": reasons})
    else:
        _show_status(found)
        if reasons:
            print_error("NoQuorum", "; ".join(reasons))
    if reasons:
        raise typer.Exit(1)


async def _status_after_elections(client: AsyncClient) -> ops.Status:
    """Fetch the status. Retry briefly during an outage, so that an ordinary election is not reported as one."""
    found = await client.status()
    for _ in range(_STATUS_RETRIES):
        if not unavailable(found):
            break
        await asyncio.sleep(_STATUS_RETRY_SECONDS)
        found = await client.status()
    return found


def unavailable(found: ops.Status) -> list[str]:
    """Return the reasons why the cluster cannot serve every request, according to one node's status."""
    if not found["groups"]:
        return [f"node {found['node']} has not joined a cluster yet"]
    up = {node["name"] for node in found["nodes"] if node["up"]}
    reasons = []
    for group in found["groups"]:
        voters = {each["node"] for each in group["replicas"] if each["voter"]}
        if voters and 2 * len(voters & up) <= len(voters):
            missing = ", ".join(sorted(voters - up))
            reasons.append(f"group {group['group']} has no majority ({missing} unreachable)")
        elif group["leader"] not in up:
            reasons.append(f"group {group['group']} has no leader known to {found['node']}")
    local = {group["group"] for group in found["groups"]}
    for placed in found["placement"]:
        if placed["group"] not in local and placed["state"] == "active" and not placed["leader"]:
            reasons.append(f"group {placed['group']} has no leader known to {found['node']}")
    for dead in found["dead_groups"]:  # Those that cannot elect a leader.
        queues = f" (queues: {', '.join(dead['queues'])})" if dead["queues"] else ""
        reasons.append(dead["reason"] + queues)
    return reasons


def waiting_replacements(found: ops.Status) -> list[str]:
    """Return a line of advice for each node that waits, with an empty data directory, to replace a lost one.

    `raftq cluster replace` is suggested only if the metadata group has a leader, because it needs one.
    """
    has_leader = any(each["group"] == METADATA_GROUP and each["leader"] for each in found["groups"])
    lines = []
    for name in (node["name"] for node in found["nodes"] if node["replacement"]):
        step = (
            f"run: {raftq_command('cluster replace', name)}"
            if has_leader
            else "group 0 needs a leader first: bring back a majority of the nodes with their "
            "data, or see `raftq cluster recover --help`"
        )
        lines.append(f"{name}: a replacement with an empty data directory is waiting; {step}")
    return lines


def _show_status(found: ops.Status) -> None:
    print_text(
        f"cluster {found['cluster'] or '(not formed)'}, raftq {found['version']}, "
        f"{counted(found['queues'], 'queue')}, as {found['node']} sees it"
    )
    print_text(feature_level_line(found))
    if found["problem"]:
        print_text(f"problem: {found['problem']}")
    for warning in found["warnings"]:
        print_text(f"warning: {warning}")
    # Each keeps the nodes from compacting what a tool has yet to read.
    for lease in found["log_leases"]:
        owner = f", owned by {lease['owner']}" if lease.get("owner") else ""
        print_text(
            f"log lease: {lease['holder']}{owner}, held for {lease['age_us'] / 1e6:.0f} s, "
            f"expires in {lease['left_us'] / 1e6:.0f} s unless it is renewed"
        )
    for slow in found["slow"]:
        print_text(f"slow: {slow['text']}")
    print_table(
        ("node", "clients", "peers", "up", "state", "rack"),
        [
            (node["name"], node["client"], node["peer"], node["up"], node["state"], node["rack"])
            for node in found["nodes"]
        ],
    )
    for line in waiting_replacements(found):
        print_text(line)
    for change in found["changing"]:
        what = "is catching up before it votes" if change["created"] else "is being created"
        print_text(f"group {change['group']}: a new replica on {change['node']} {what}")
    if found["dead_groups"]:
        print_text(
            "if the replicas of a group without a quorum are gone for good, see `raftq cluster "
            "recover --help`, or `raftq cluster abandon --help` if none survives"
        )
    for group in found["void"]:
        print_text(
            f"the recovery of group {group} on {found['node']} is void: the group continued on "
            "other nodes. If those are lost too, replace them"
        )
    for directory in found["moved_aside"]:
        print_text(
            f"{found['node']} keeps {directory}: it is not used, but may be the only copy of some messages; archive it"
        )
    if found.get("rebalancing"):
        print_text("a rebalance is running; follow it with `raftq cluster rebalance --wait`")
    if found.get("partition_moves"):
        print_text("")
        show_moves(found["partition_moves"])
    _show_load(found)
    _show_placement(found)
    print_text("")
    print_table(
        ("group", "leader", "role here", "term", "commit", "applied", "behind", "note"),
        [_group_row(group) for group in sorted(found["groups"], key=lambda each: each["group"])],
    )


def replace(
    node: Annotated[str, typer.Argument(help="Name of the lost node.")],
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Replace a node that has lost its data directory.

    First start a node with the same name and peer address and an empty `--data`. It votes once it
    has caught up. The old directory is refused permanently.

    ```
    raftq cluster replace n3
    raftq cluster status
    ```
    """
    groups = with_client(servers, lambda client: _replace(client, node))
    if as_json:
        print_json({"node": node, "groups": groups})
        return
    print_text(
        f"node {node} is being replaced, in {counted(len(groups), 'group')}; `raftq cluster status` shows the progress"
    )


async def _replace(client: AsyncClient, node: str) -> list[int]:
    try:
        return await client.replace_node(node)
    except ConnectionFailed:
        raise
    except (NoQuorum, Timeout) as error:
        raise type(error)(
            f"{error.args[0]}. Replacing needs a majority of group 0; if that is lost for good, see "
            "`raftq cluster recover --help`",
            outcome=error.outcome,
            reason=error.reason,
        ) from error


def _show_placement(found: ops.Status) -> None:
    """Print where the groups are placed, unless every group is on every node."""
    groups, everywhere = found["placement"], [node["name"] for node in found["nodes"]]
    if all(group["nodes"] == group["target"] == everywhere for group in groups):
        return
    rows = [
        (
            group["group"],
            group["leader"],
            " ".join(group["voters"] or group["nodes"]),
            " ".join(group["target"]) if group["target"] != group["nodes"] else None,
        )
        for group in groups
    ]
    print_text("")
    print_table(("group", "leader", "voters", "moving to"), rows)


def _show_load(found: ops.Status) -> None:
    """Print the load that each node reports. Rates are in messages per second."""
    print_text("")
    print_table(
        ("node", "heard", "connections", "consumers", "leads", *_RATES, "free disk", "late"),
        [_load_row(node["name"], node["load"], is_up=node["up"]) for node in found["nodes"]],
    )
    if found["busiest"]:
        print_text("")
        print_table(
            ("busiest", "partition", *_RATES),
            [
                (each["queue"], each["partition"], *(f"{each[rate]:g}/s" for rate in _RATES))
                for each in found["busiest"]
            ],
        )


def _load_row(name: str, load: ops.NodeLoad | None, *, is_up: bool) -> tuple[object, ...]:
    if load is None:
        return (name, "never", *[None] * 8)
    seconds = load["age_us"] // 1_000_000
    heard = f"{seconds} s ago" if seconds else "now"
    if not is_up:
        return (name, heard, *[None] * 8)
    return (
        name,
        heard,
        load["connections"],
        load["consumers"],
        load["leads"],
        *(f"{load[rate]:g}/s" for rate in _RATES),
        "full" if load["is_full"] else f"{load['free_bytes'] / 2**30:.3g} GiB",
        f"{load['late_us'] // 1_000} ms",  # The event loop's worst recent lag.
    )


def _group_row(group: ops.GroupStatus) -> tuple[object, ...]:
    behind = [
        f"{replica['node']}:{group['last_index'] - replica['match_index']}"
        for replica in group["replicas"]
        if replica["match_index"] is not None and replica["match_index"] < group["last_index"]
    ]
    return (
        group["group"],
        group["leader"],
        group["role"],
        group["term"],
        group["commit_index"],
        group["applied_index"],
        " ".join(behind) or "-",
        group["health"],
    )
