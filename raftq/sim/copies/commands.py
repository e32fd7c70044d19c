"""Runs one command of a client or an operator, as a process of its own."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftq.client.client import AsyncClient
from raftq.sim.backups.sites import OPERATOR, OperatorCommand, during
from raftq.sim.operators.site import SimSite

Result = TypeVar("Result")


async def run_command(site: SimSite, what: str, work: Callable[[AsyncClient], Awaitable[Result]]) -> Result:
    """Run `work` with a new client, and close that. Raises: ViolationError for any error of raftq."""

    async def main(client: AsyncClient) -> Result:
        async with client:
            return await work(client)

    with during(what):
        return await OperatorCommand(OPERATOR, site).run(main)
