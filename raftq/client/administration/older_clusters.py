"""Sends new options and operations to a cluster that may run the last release, or be at its feature level."""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from raftq.base import last_release, retry_defaults
from raftq.base.levels import Rule
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.queue_options import OPTIONS
from raftq.base.wire import operations as ops
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueExists, UnsupportedVersion

_Result = TypeVar("_Result")


async def with_known_options(
    send: Callable[[dict[str, Any]], Awaitable[_Result]], options: Mapping[str, Any]
) -> _Result:
    """Call `send` with the options or the configuration of a copy, and again without those that its cluster lacks."""
    known = last_release.without_newer_options(options)
    try:
        return await send(dict(options))
    except (InvalidArgument, UnsupportedVersion) as error:
        is_unknown = any(f"has no option {name!r}" in str(error) for name in last_release.NEWER_OPTIONS)
        if len(known) == len(options) or not (is_unknown or isinstance(error, UnsupportedVersion)):
            raise
    return await send(known)


@contextmanager
def explaining_newer_options() -> Iterator[None]:
    """Say what to do about a queue option that a node of the last release does not know. Raises: UnsupportedVersion."""
    try:
        yield
    except InvalidArgument as error:
        for name, option in OPTIONS.items():
            if option.needs and f"a queue has no option {name!r}" in str(error):
                problem = f"a queue's {name} needs feature level {option.needs.level}"
                raise UnsupportedVersion(f"{problem}; leave it out, or upgrade every node") from error
        raise


async def call_needing(rule: Rule, router: Router, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
    """Run a request that needs this rule, without sending it to a node of the last release. Raises: RaftqError."""

    async def attempt(deadline: RetryDeadline) -> ops.Reply:
        connection = await router.to_any(deadline.left())
        if not connection.names_release:
            raise UnsupportedVersion(f"{rule.requirement}; upgrade every node")
        return await connection.control(request, deadline.left())

    return await router.with_retries(attempt, seconds)


async def create_queue(router: Router, name: str, config: dict[str, object], seconds: float) -> ops.Configured:
    """Create a queue with the default retries, unless a node of the last release has a part in it."""

    async def names_release(deadline: RetryDeadline) -> bool:
        return (await router.to_any(deadline.left())).names_release

    if await router.with_retries(names_release, seconds):
        try:
            return await router.call(ops.CREATE_QUEUE(name=name, config=config, default_retries=True), seconds)
        except InvalidArgument as error:
            if "has no field 'default_retries'" not in str(error):  # The metadata leader may be older.
                raise
    try:
        return await router.call(ops.CREATE_QUEUE(name=name, config=config), seconds)
    except QueueExists:
        # This release may have created it, before a rollback.
        completed = retry_defaults.with_defaults(config, LOWEST_LIVE_LEVEL)
        with suppress(QueueExists):
            return await router.call(ops.CREATE_QUEUE(name=name, config=completed), seconds)
        raise


async def update_merging_labels(router: Router, name: str, config: dict[str, Any], seconds: float) -> ops.Configured:
    """Change options and merge labels: at once, or in two steps on a node of the last release, which would replace."""
    try:
        return await router.call(ops.UPDATE_QUEUE(name=name, config=config, merge_labels=True), seconds)
    except InvalidArgument as error:
        if "has no field 'merge_labels'" not in str(error):
            raise
    if others := {option: value for option, value in config.items() if option != "labels"}:
        await router.call(ops.UPDATE_QUEUE(name=name, config=others), seconds)
    reply = await router.call(ops.UPDATE_LABELS(name=name, changes=config["labels"], expected={}), seconds)
    assert reply["queue"] is not None, "nothing was expected"
    return {"queue": reply["queue"]}
