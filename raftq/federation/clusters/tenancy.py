"""Carries a queue's creator and quota over when a federation creates it on another cluster.

Otherwise a move would lift a user's limits. Only an administrator can do this.
"""

from collections.abc import Mapping
from typing import Any

from raftq.base.ids import QueueId
from raftq.base.wire import operations as ops
from raftq.client.administration.older_clusters import with_known_options
from raftq.client.administration.user_admin import Quota
from raftq.client.options import read_queue_options
from raftq.client.results import QueueSummary
from raftq.errors import InvalidArgument
from raftq.federation.member_client import MemberClient, log


async def _is_admin(member: MemberClient) -> bool:
    """Whether the user is an administrator. False in a cluster without users, which has no creators or quotas."""
    user = await member.whoami()
    return user.name is not None and user.may("admin")


async def _can_record(target: MemberClient, creator: str) -> bool:
    if not await _is_admin(target):
        return False
    return any(each.name == creator for each in await target.list_users())


async def check_quotas(source: MemberClient, target: MemberClient, name: str) -> None:
    """Raise InvalidArgument if moving the queue to `target` would lift a quota."""
    if not await _is_admin(source):
        return
    creator = (await source.get_queue(name)).creator
    for quota in await source.list_quotas():
        if quota.queue == name and not await _is_admin(target):
            raise InvalidArgument(
                f"queue {name!r} would lose its quota; secure cluster {target.name!r} and move it "
                "as an administrator of both clusters, or lift the quota"
            )
        is_limited = quota.user == creator and (quota.queues or quota.stored_bytes)
        if creator and is_limited and not await _can_record(target, creator):
            raise InvalidArgument(
                f"queue {name!r} would no longer count against the quota of user {creator!r}; "
                f"cluster {target.name!r} needs that user, and you must be its administrator"
            )


async def create_copy(target: MemberClient, name: str, options: Mapping[str, Any]) -> QueueSummary:
    """Create the queue on `target` with the options of another part, as far as its cluster knows them."""
    return await with_known_options(lambda known: target.create_queue(name, **known), options)


async def create_part(source: MemberClient, target: MemberClient, name: str, options: Mapping[str, Any]) -> QueueId:
    """Create the queue on `target`, in the name of its creator on `source` if possible."""
    creator = (await source.get_queue(name)).creator

    async def create_as_creator(known: dict[str, Any]) -> QueueId:
        request = ops.CREATE_QUEUE(name=name, config=read_queue_options(known), creator=creator)
        return (await target.call(request))["queue"]["id"]

    if creator and creator != (await target.whoami()).name:
        if await _can_record(target, creator):
            return await with_known_options(create_as_creator, options)
        log.warning("queue %r does not keep its creator %r on %r", name, creator, target.name)
    return QueueId((await create_copy(target, name, options)).id)


async def copy_quota(source: MemberClient, target: MemberClient, name: str) -> None:
    """Give the queue on `target` its quota on `source`. This also lifts one left by an earlier queue of that name."""
    if await _is_admin(source) and await _is_admin(target):
        quota, present = await _quota_of(source, name), await _quota_of(target, name)
        if quota != present:
            await target.set_quota(
                queue=name,
                messages_per_second=quota.messages_per_second,
                bytes_per_second=quota.bytes_per_second,
                connections=quota.connections,
            )


async def _quota_of(member: MemberClient, name: str) -> Quota:
    found = (each for each in await member.list_quotas() if each.queue == name)
    return next(found, Quota(queue=name))
