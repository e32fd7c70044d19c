"""Runs the trial: a node does what it would need to do after another node's failure.

It writes a small file, and connects to its peers afresh. An idle node needs neither, so without the
trial nothing shows that it has lost the ability. `raftq.base.placement.trial` draws the conclusions.

Rules

1. A node runs one trial at a time, and reuses its result for `FRESH_US`. So asking often costs little.
2. No write starts while an earlier one hangs. Otherwise threads and files would pile up.
3. A request waits for `RESPONSE_SECONDS` at most, and the caller asks again. The trial goes on without it.
4. Only peers with a direct link are tried. The others are already known to be down or cut off.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.server_call import ServerCall

DEADLINE_US: Final = 10 * SECOND
"""How long a step may take. On a node that has measured delays, it is up to twice as long."""

FRESH_US: Final = 5 * SECOND
RESPONSE_SECONDS: Final = 1.0

_OWN_ADDRESS_SECONDS: Final = 2.0
_FAILURE_US: Final = 60 * SECOND
"""For this long, a failure stands until its step has ended again. A caller need not wait out each deadline."""


@dataclass
class _Trial:
    """One run. Its `result` has the steps that have ended, and the recent failures of the others."""

    links: dict[str, int]
    """The peers to try, each with the epoch of its link."""
    result: ops.NodeTrial
    ended: asyncio.Future[None]
    ended_at: int = 0


class TrialOperations:
    """This node's trial, and the operation that collects those of all nodes."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._latest: _Trial | None = None
        self._is_writing = False

    @serves(ops.CLUSTER_TRIAL)
    async def _cluster_trial(self, _call: ServerCall, _fields: ops.Empty) -> ops.ClusterTrial:
        names = [*self._context.host.links.up(), self._context.config.name]
        replies = await self._calls.on_nodes(names, ops.NODE_TRIAL())
        return {"nodes": {name: reply for name, reply in replies.items() if isinstance(reply, dict)}}

    @serves(ops.NODE_TRIAL)
    async def _node_trial(self, _call: ServerCall, _fields: ops.Empty) -> ops.NodeTrial:
        trial = self._current()
        await _wait(trial.ended, RESPONSE_SECONDS)
        result, links = trial.result.copy(), self._links()
        peers = {name: why for name, why in result["peers"].items() if name in links}
        result["peers"] = peers
        # A log refuses messages long before a small file would fail.
        if any(group.log.is_full for group in self._context.host.groups.values()):
            result["disk"] = "the disk is full"
        result["is_pending"] = (
            "disk" not in result or peers.keys() != links.keys() or (any(peers.values()) and "itself" not in result)
        )
        return result

    def _links(self) -> dict[str, int]:
        """The peers to try, each with the epoch of its link, which changes when the peer restarts."""
        host = self._context.host
        if host.identity.state != "active":
            return {}
        names = [name for name in host.links.direct() if host.identity.member(name)]
        return {name: host.links.link(name).epoch for name in names}

    def _current(self) -> _Trial:
        """The trial that is running or fresh, or else a new one."""
        latest, links = self._latest, self._links()
        result = ops.NodeTrial(peers={}, is_pending=True)
        if latest is not None:
            age_us = self._context.now() - latest.ended_at
            if not latest.ended.done() or (age_us < FRESH_US and latest.links == links):
                return latest
            if age_us < _FAILURE_US:
                result = _failures(latest.result)
        trial = self._latest = _Trial(links, result, self._context.loop.create_future())
        self._calls.spawn(self._run(trial))
        return trial

    async def _run(self, trial: _Trial) -> None:
        delays, result = self._context.host.delays, trial.result
        longest_us = 2 * DEADLINE_US * delays.slowdown
        seconds = min(delays.stretch(DEADLINE_US), longest_us) / SECOND

        async def try_disk() -> None:
            result["disk"] = await self._write(seconds)

        async def try_peer(name: str) -> None:
            result["peers"][name] = await self._context.host.links.try_connect(name, seconds)

        try:
            await together([try_disk(), *map(try_peer, trial.links)])
            if any(result["peers"].values()):
                # This tells which end of a failed connection is at fault.
                result["itself"] = await self._context.host.links.try_connect(
                    self._context.config.name, _OWN_ADDRESS_SECONDS * delays.slowdown
                )
        finally:
            trial.ended_at = self._context.now()
            trial.ended.set_result(None)

    async def _write(self, seconds: float) -> str | None:
        """Try the disk. Return why that failed, or None."""
        if self._is_writing:
            return "an earlier write and sync has still not ended"
        self._is_writing = True
        written: asyncio.Future[OSError | None] = self._context.loop.create_future()
        self._context.environment.disk.try_write(partial(self._written, written))
        await _wait(written, seconds)
        if not written.done():
            return f"a write and sync took more than {seconds:.0f} s"
        error = written.result()
        return None if error is None else error.strerror or str(error)

    def _written(self, written: asyncio.Future[OSError | None], error: OSError | None) -> None:
        self._is_writing = False
        written.set_result(error)


async def _wait(future: asyncio.Future[Any], seconds: float) -> None:
    """Wait until the future is done or the time has passed. The future is never cancelled."""
    loop = future.get_loop()
    woken = EagerSignal[None](loop=loop)

    def wake(*_: object) -> None:
        woken.set(None)

    timer = loop.call_later(seconds, wake)
    future.add_done_callback(wake)
    try:
        await woken
    finally:
        timer.cancel()
        future.remove_done_callback(wake)


def _failures(result: ops.NodeTrial) -> ops.NodeTrial:
    """The result without its passed steps, which a new trial must pass again."""
    peers = {name: why for name, why in result["peers"].items() if why}
    failures = ops.NodeTrial(peers={**peers}, is_pending=True)
    if result.get("disk"):
        failures["disk"] = result["disk"]
    if peers and "itself" in result:
        failures["itself"] = result["itself"]
    return failures
