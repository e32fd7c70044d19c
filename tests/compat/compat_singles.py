"""A node whose kept files have split batches and removed keys, and its backup, for the archives from 0.6.0 on."""

import asyncio
from types import SimpleNamespace

import compat_aged
import compat_split as split
from compat_processes import WAIT_SECONDS, wait_for
from compat_site import command
from compat_sixth_services import DELETED, SUPERSEDED, check_removed, fill_removed

import raftq
from raftq.embedded import Node

NODE_OPTIONS = {"split": {}, "erased": {"erase_within": "1h"}}
"""The directories of an archive, with the options of their nodes."""
DROPPED = (split.JOBS[split.DEAD[2] + 1], DELETED, SUPERSEDED)
"""Each of these bodies was in one batch with a live message."""


def run(url, scenario, *arguments, **options):
    """Runs a function of `compat_split`, with a client that has these options."""

    async def whole():
        async with raftq.AsyncClient(url, timeout=WAIT_SECONDS, **options) as client:
            await scenario(client, *arguments)

    asyncio.run(whole())


def is_split(data):
    """Whether the node's kept files have the dead letters, and not what was sent with them."""
    try:
        kept = b"".join(path.read_bytes() for path in data.glob("group-1/*.kept"))
    except FileNotFoundError:  # A merge is at work.
        return False
    has_live = all(body in kept for body in (*split.LETTERS, b"current"))
    return has_live and not any(body in kept for body in DROPPED)


def fill(root, **options):
    """Returns what `check` needs."""

    def has_split():
        run(node.url, split.churn, "filler", 20)
        return is_split(root / "node")

    with compat_aged.small_files(), Node(data=root / "node", groups=1, **options) as node:
        node.ready()
        run(node.url, split.fill_log, "events")
        run(node.url, split.send_jobs, "jobs")
        run(node.url, split.fail_some, "jobs")
        with node.client(timeout=WAIT_SECONDS) as client:
            version = fill_removed(SimpleNamespace(east=client), "removed")
            client.create_queue("filler", audit_retention=0, compression="none")
        wait_for("split batches", has_split)
        command(node.url, "backup", "create", root / "backup")
        node.kill()
    return version


def check(node, version):
    """Checks the queues of `fill`, or their copies."""
    run(node.url, split.check_log, "events")
    run(node.url, split.consume_letters, "jobs")
    with node.client(timeout=WAIT_SECONDS) as client:
        check_removed(SimpleNamespace(east=client), "removed", version)
