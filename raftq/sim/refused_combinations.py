"""Finds the combinations of a queue option and an action that raftq refuses, by trying them in the simulator.

The coverage table (`checks/feature_coverage.py`) does not require a run to have tested those.

A request is refused up front if it raises at once, and the same request without the option succeeds.
Only an upgrade, a partition's move and the waking of delayed messages begin with a request about one queue.
The other actions take all queues as they are, so they count as refused only if such a queue is unusable.
"""

import itertools
from collections.abc import Iterable
from functools import partial
from typing import Final

from raftq.base.connection_variables import KEY_BYTES
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.queue_options import OPTIONS
from raftq.client.client import AsyncClient
from raftq.client.encryption import Keyring
from raftq.client.internal.waking import MessageWaker
from raftq.errors import InvalidArgument, NotInstalled, UnsupportedVersion
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.sim.backups.copy_sites import OPERATOR, OperatorCommand
from raftq.sim.checks.feature_coverage import MOVE, UPGRADE, WAKING, CoveragePair
from raftq.sim.deployment.cluster_setup import ClusterSetup
from raftq.sim.operators.site import SimSite
from raftq.sim.simulation import simulation
from raftq.sim.workloads.sample_queues import LINKED, Options, smallest_with

_GROUPS: Final = (1, 2)


def refused_among(pairs: Iterable[CoveragePair]) -> set[CoveragePair]:
    """The pairs that raftq refuses. A workload is never refused."""
    options_only = [each for each in pairs if each.subject in OPTIONS]
    upgrades = [each for each in options_only if each.action == UPGRADE]
    others = [each for each in options_only if each.action != UPGRADE]
    # A queue meets an upgrade only if it can exist at the last release's feature level.
    return _try_at_level(upgrades, LOWEST_LIVE_LEVEL) | _try_at_level(others, FEATURE_LEVEL)


def _try_at_level(pairs: list[CoveragePair], level: int) -> set[CoveragePair]:
    if not pairs:
        return set()
    with simulation(0, table=False) as loop:
        site = SimSite(loop, 0, DEFAULT_TUNING, ClusterSetup(level=level))
        site.bootstrap(["n1"], groups=len(_GROUPS))
        site.start(*site.nodes)
        trying = OperatorCommand(OPERATOR, site).run(partial(_refused, pairs))
        found: set[CoveragePair] = loop.run_until_complete(trying)
        return found


async def _refused(pairs: list[CoveragePair], client: AsyncClient) -> set[CoveragePair]:
    names, found = (f"queue.{number}" for number in itertools.count()), set[CoveragePair]()
    await client.create_queue(LINKED)  # For the options that name another queue.
    for pair in pairs:
        # The option alone, or else beside one that it needs.
        if (options := next(smallest_with(pair.subject), None)) is None:
            continue
        without = {name: value for name, value in options.items() if name != pair.subject}
        if pair.action == WAKING:
            without = {}  # An option of timestamp order is refused together with that order.
        is_refused = await _is_refused(client, next(names), options, pair.action)
        if is_refused and not await _is_refused(client, next(names), without, pair.action):
            found.add(pair)
    return found


async def _is_refused(client: AsyncClient, name: str, options: Options, action: str) -> bool:
    try:
        if options.get("encrypted"):
            Keyring({name: bytes(KEY_BYTES)}, client._outside.entropy)  # noqa: SLF001
        await client.create_queue(name, **options)
    except NotInstalled, UnsupportedVersion:
        return True
    if action == WAKING:
        try:
            await MessageWaker(client, name).check()
        except InvalidArgument:
            return True
    if action == MOVE:
        home = (await client.describe_queue(name)).partitions[0].group
        target = next(group for group in _GROUPS if group != home)
        try:
            await client.cluster.move_partition(name, 0, target)
        except InvalidArgument:
            return True
    return False
