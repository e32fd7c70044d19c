"""`raftq cluster raise-level`: finish an upgrade now. Also words the level for `raftq cluster status`."""

from typing import Annotated

import typer

from raftq.base import last_release
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND
from raftq.base.text.commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.output import iso, print_json, print_text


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
