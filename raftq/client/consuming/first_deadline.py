"""Corrects the deadline of the messages that `receive` returns, for `Message.is_lost`.

It is assumed to be one visibility timeout after their arrival. That is wrong if the response was held up, as
in a frozen process, or if the subscription has another timeout than is known.
A consumer's `KeepAlive` makes up for both.

The response has the true deadline, but in log time. So a difference only leads to a check. Believing it would
make a client with a wrong clock lose every message.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from raftq.client.consuming.settle import Settling, by_target, ranges_of
from raftq.client.message import BaseMessage
from raftq.client.ports import SECOND_US
from raftq.client.transport.routing import Router
from raftq.client.transport.session import Sessions
from raftq.errors import RaftqError

_TOLERANCE_US: Final = SECOND_US
_REQUEST_SECONDS: Final = 1.0
"""The caller's messages wait meanwhile."""


async def check_first_deadline(
    router: Router,
    sessions: Sessions,
    messages: Sequence[BaseMessage],
    *,
    requested_at: int,
    log_deadline_us: int,
    timeout_us: int,
    look_up: Callable[[float], Awaitable[int]] | None,
) -> None:
    """Check the messages of one response, which were assumed to last for `timeout_us`.

    `look_up` returns the subscription's timeout within some seconds. It is None if the receive has named one.
    """
    clock = router.outside.clock
    target = messages[0].source.target
    session = sessions.of(target.group)
    arrived_at = clock.monotonic()
    left_us = log_deadline_us - clock.wall() - session.clock_skew_us
    if abs(left_us - timeout_us) <= _TOLERANCE_US:
        return
    seconds = router.allow(_REQUEST_SECONDS)
    if look_up is not None:
        with suppress(RaftqError):
            timeout_us = await look_up(seconds)
    if arrived_at - requested_at <= _TOLERANCE_US:
        session.clock_skew_us += left_us - timeout_us  # Nothing else explains a difference.
        left_us = timeout_us
    ranges = ranges_of(messages)
    deadline_us = max(requested_at + timeout_us, arrived_at + min(left_us, timeout_us))
    for source, _, _ in ranges:
        assert source.state is not None
        source.state.deadline_us = deadline_us
    if abs(left_us - timeout_us) > _TOLERANCE_US:
        settling = Settling(sessions, router.outside, seconds, router.hurry)
        with suppress(RaftqError):  # The messages have recorded the result.
            await settling.extend_ranges(by_target(ranges), ranges, timeout_us)
