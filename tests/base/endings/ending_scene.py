"""The clusters in which the messages of table.md end, and the copies that are made of them.

Each cluster is one real node in this process. Most copies are made only when an observer asks for them.
"""

import asyncio
import shutil
import time
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import cached_property
from typing import NamedTuple

from ending_causes import BODIES, CAUSES, EARLIER, KEY, SUBJECT, WITNESS
from support.waiting import until, until_async
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.thread_bridge import on_thread
from raftq.embedded import Node

OBSERVED_NODES = ("main", "erasing", "standby")
"""Erasure cuts the history of a whole group, so it has a node of its own."""


class Case(NamedTuple):
    """One ending, in a "log" or in a "queue"."""

    ending: str
    kind: str

    @property
    def name(self):
        """The name of its queue."""
        return f"{self.ending}-{self.kind}"


class Queue:
    """The queue of a case, as its cause uses it."""

    def __init__(self, case, clients, urls, ledger):
        self._cause = CAUSES[case.ending]
        self._url = urls[self._cause.first_node]
        self._ledger = ledger
        self._has_witness = False
        self.name = case.name
        self.is_log = case.kind == "log"
        self.clients = clients
        self.client = clients[self._cause.first_node]

    async def fill(self):
        options = self._cause.options
        retain = "log" if self.is_log else "until_settled"
        await self.client.create_queue(self.name, retain=retain, index_keys=True, **options)
        dedup_id = "earlier" if "dedup_window" in options else None
        await self._send(EARLIER, key=b"other", dedup_id=dedup_id)
        await self.client.ack(await self.receive())
        await self._cause.end(self)
        if not self._has_witness:
            await self.send_witness()

    async def send_subject(self, **options):
        """Send it with a ledger of its own, so that an audit's figures are about it alone."""
        async with raftq.AsyncClient(self._url, ledger=self._ledger) as client:
            return await client.send(self.name, BODIES[SUBJECT], key=KEY, **options)

    async def send_witness(self, **options):
        await self._send(WITNESS, key=KEY, **options)
        self._has_witness = True

    async def _send(self, offset, **options):
        if "reorder_window" in self._cause.options:
            options["timestamp"] = time.time() + 3_600  # Or it would be late on a slow machine.
        receipt = await self.client.send(self.name, BODIES[offset], **options)
        assert receipt.offset == offset

    async def receive(self):
        return await self.client.receive(self.name, max_messages=1, wait=30)

    async def until(self, *, state=None, reason=None):
        """Wait until the status of the subject has this state or reason."""
        await until_async(
            lambda: self.client.message_status(self.name, [(0, SUBJECT)]),
            holds=lambda statuses: statuses[0].state == state or statuses[0].reason == reason,
        )


def run_command(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, result.output


class Site:
    """A running cluster with its files below `root`. It stops when `stack` is closed."""

    def __init__(self, root, stack):
        self.root = root
        self._stack = stack
        self.started_us = time.time_ns() // 1_000
        self.url = stack.enter_context(Node(data=root / "data", run_in="thread")).url
        self.client = stack.enter_context(raftq.Client(self.url))

    @cached_property
    def dashboard(self):
        from raftq.gateway.server import serving
        from raftq.gateway.settings import Settings

        _, endpoint = self._stack.enter_context(on_thread(serving(Settings(url=self.url, port=0))))
        return endpoint

    @cached_property
    def backup(self):
        run_command("backup", "create", self.root / "backup", "--url", self.url)
        return self.root / "backup"

    @property
    def files(self):
        """The sources that need no cluster."""
        return {"directory": self.root / "stopped", "backup": self.backup, "archive": self.root / "archive"}

    @cached_property
    def restored(self):
        site = Site(self.root / "restored", self._stack)
        run_command("backup", "restore", self.backup, "--url", site.url)
        return site

    @cached_property
    def promoted(self):
        site = Site(self.root / "promoted", self._stack)
        run_command("mirror", "*", "--standby", "--once", "--from", self.url, "--to", site.url)
        site.client.cluster.promote("*")
        return site

    @cached_property
    def mirror_target(self):
        return Site(self.root / "mirrored", self._stack)


async def _end_and_archive(root, cases):
    async with AsyncExitStack() as stack:
        urls, clients = {}, {}
        for name in *OBSERVED_NODES, "primary":
            level = {"max_feature_level": 9} if name == "standby" else {}
            node = Node(data=root / name / "data", run_in="loop", **level)
            urls[name] = (await stack.enter_async_context(node)).url
            clients[name] = await stack.enter_async_context(raftq.AsyncClient(urls[name]))
        await clients["main"].create_queue("letters")
        for case in cases:
            ledger = root / CAUSES[case.ending].node / f"{case.name}.ledger"
            await Queue(case, clients, urls, ledger).fill()
        for name in OBSERVED_NODES:
            await asyncio.to_thread(run_command, "archive", root / name / "archive", "--url", urls[name])


def _erase(data):
    ended_at = time.time()
    with Node(data=data, erase_within=1, run_in="thread") as node, raftq.Client(node.url) as client:
        for lease in client.cluster.log_leases()["leases"]:
            client.cluster.end_log_leases(lease["id"])
        until(lambda: (client.describe_queue("erased-log").erased_before or 0) > ended_at)


@contextmanager
def scene(root, cases):
    """End the subject of each case, and yield the site on which each is observed.

    The nodes are restarted in between, without erasure. That gives a copy of their files in which
    every commit is recorded, and keeps files from being deleted under an observer.
    """
    asyncio.run(_end_and_archive(root, cases))
    _erase(root / "erasing" / "data")
    with ExitStack() as stack:
        sites = {}
        for name in OBSERVED_NODES:
            ballast = shutil.ignore_patterns("ballast")
            shutil.copytree(root / name / "data", root / name / "stopped", ignore=ballast)
            sites[name] = Site(root / name, stack)
        yield {case: sites[CAUSES[case.ending].node] for case in cases}
