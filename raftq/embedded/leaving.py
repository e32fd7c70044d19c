"""Implements `Node.leave()`: asks the cluster to remove the node, and waits until it has.

The cluster's controller moves the replicas, as for `raftq cluster remove`. Its metadata decide whether enough
nodes remain, so nodes that leave at the same time cannot all count on each other.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NoReturn

from raftq.base.task_groups import together
from raftq.embedded.runtime import NodeRuntime
from raftq.errors import ClusterMismatch, ConnectionFailed, InvalidArgument, Outcome, RaftqError, Timeout

REFUSAL_SECONDS: Final = 5.0
"""How long a refusal that may pass is retried: enough for an election, or for links to come up."""
_POLL_SECONDS: Final = 0.1


class NodeDeparture:
    """One call of `leave()`. `is_stopped` tells whether the application has stopped the node meanwhile."""

    def __init__(self, name: str, runtime: NodeRuntime, is_stopped: Callable[[], bool]) -> None:
        self._name = name
        self._runtime = runtime
        self._is_stopped = is_stopped
        self._may_be_requested = False
        self._is_requested = False
        self._obstacle = "the cluster has not responded"

    async def run(self, seconds: float | None) -> None:
        """Return once the node has stopped because it was removed. Raises as `Node.leave` does."""
        try:
            async with asyncio.timeout(seconds) as limit:
                await self._until_removed()
        except TimeoutError:
            if not limit.expired():
                raise
            raise Timeout(
                f"node {self._name!r} has not left within {seconds:g} s: {self._obstacle}. " + self._consequence(),
                outcome=self._outcome,
            ) from None

    @property
    def _outcome(self) -> Outcome:
        return "unknown" if self._may_be_requested else "not_applied"

    def _consequence(self) -> str:
        if not self._may_be_requested:
            return "This call has changed nothing"
        return (
            f"Its removal {'continues' if self._is_requested else 'may have begun'}: keep the node "
            "running and call leave() again, or cancel it with "
            f"client.cluster.drain({self._name!r}, cancel=True)"
        )

    async def _until_removed(self) -> None:
        try:
            await together([self._raise_end(), self._remove()])
        except ClusterMismatch as error:
            if error.reason != "node_removed":
                raise

    async def _raise_end(self) -> NoReturn:
        """Raise what stops the node, which its removal does too."""
        raise await self._runtime.failed()

    async def _remove(self) -> NoReturn:
        """Request the removal, and follow it until this is cancelled. Raises: RaftqError."""
        loop = asyncio.get_running_loop()
        refuse_at = loop.time() + REFUSAL_SECONDS
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            if self._is_stopped():
                raise ConnectionFailed(
                    f"node {self._name!r} was stopped before it had left; start it again and call leave()",
                    outcome=self._outcome,
                )
            try:
                await self._step()
            except RaftqError as error:
                may_pass = error.retriable and loop.time() < refuse_at
                if isinstance(error, InvalidArgument) or not (may_pass or self._may_be_requested):
                    message = f"node {self._name!r} cannot leave: {error}"
                    raise type(error)(message, outcome="not_applied") from None
                self._obstacle = str(error)

    async def _step(self) -> None:
        if self._is_requested:
            self._obstacle = await self._runtime.ask("removal_obstacle")
            return
        if not self._may_be_requested:
            await self._runtime.ask("check_removal")
        self._may_be_requested = True
        await self._runtime.ask("request_removal")
        self._is_requested = True
        self._obstacle = "the cluster has just begun to remove it"
