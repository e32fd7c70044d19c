"""Lists and counts a user's queues by name, for `queue_names` and the cluster status.

It visits only the name prefixes that the user's grants could match, so a cluster's other queues cost nothing.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing

from raftq.base.security.permissions import QUEUE_PERMISSIONS, SYSTEM_QUEUES, User, split_pattern
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.server.admin.paging import SLICE_QUEUES
from raftq.broker.server.routing.server_call import ServerCall


def _patterns(user: User) -> set[str]:
    if user.may("audit"):
        return {"*"}
    return {split_pattern(each.queues).queues for each in user.grants if each.permission in QUEUE_PERMISSIONS}


def visible_prefixes(user: User, wanted: str = "") -> list[str]:
    """Sorted, disjoint prefixes that cover the user's names with the prefix `wanted`."""
    found: list[str] = []
    for prefix in sorted(each.partition("*")[0] for each in _patterns(user)):
        if wanted.startswith(prefix):
            return [wanted]
        if prefix.startswith(wanted) and not (found and prefix.startswith(found[-1])):
            found.append(prefix)
    return found


async def _visible(call: ServerCall, names: Iterable[str]) -> AsyncGenerator[Queue]:
    for visited, name in enumerate(names, 1):
        queue = call.metadata.queue_by_name(name)
        if queue and name not in SYSTEM_QUEUES and call.request.principal.sees(name):
            yield queue
        if not visited % SLICE_QUEUES:
            await asyncio.sleep(0)


async def list_names(call: ServerCall, fields: ops.GetQueueNames) -> list[str]:
    metadata, wanted, after = call.metadata, fields["prefix"], fields["after"]
    names: Iterable[str]
    if target := fields.get("dead_letter_queue"):
        sources = [each.name for each in metadata.forwarding_to(target)]
        names = sorted([name for name in sources if name > after and name.startswith(wanted)])
    else:
        prefixes = visible_prefixes(call.request.principal, wanted)
        names = (name for each in prefixes for name in metadata.queue_names.names(after, each))
    found: list[str] = []
    async with aclosing(_visible(call, names)) as queues:
        async for queue in queues:
            if queue.name != after and (target or queue.state != "deleting"):
                found.append(queue.name)
            if len(found) == fields["limit"]:
                break
    return found


async def count_visible(call: ServerCall) -> tuple[int, int]:
    """The number of queues that the caller may see, and of their partitions."""
    metadata, user = call.metadata, call.request.principal
    patterns, counts = _patterns(user), list[tuple[int, int]]()
    for prefix in visible_prefixes(user):
        if prefix + "*" in patterns:
            system = filter(None, map(metadata.queue_by_name, SYSTEM_QUEUES))
            counts += [(-1, -len(each.groups)) for each in system if each.name.startswith(prefix)]
            counts.append(metadata.count_queues(prefix))
        else:
            names = metadata.queue_names.names("", prefix)
            counts += [(1, len(each.groups)) async for each in _visible(call, names)]
    return sum(each[0] for each in counts), sum(each[1] for each in counts)
