"""A mirror that loses cuts to moves pauses them, but leaves time for moves and backups."""

import asyncio
from types import SimpleNamespace

from raftq.base.limits import SECOND
from raftq.copies.standby.standby_mirror import MovePause


def test_moves_are_paused_after_two_lost_cuts_and_for_half_of_the_time():
    leases, clock = [], SimpleNamespace(now=0)

    async def call(request, _seconds):
        leases.append((clock.now, request["is_running"]))

    outside = SimpleNamespace(
        clock=SimpleNamespace(monotonic=lambda: clock.now * SECOND), entropy=SimpleNamespace(bits=lambda _: 7)
    )
    pause = MovePause(SimpleNamespace(call=call, outside=outside))

    async def main():
        await pause.cut_lost()
        await pause.end()
        for clock.now in range(10, 100, 10):
            await pause.cut_lost()
        await pause.end()
        await pause.end()

    asyncio.run(main())
    assert leases == [(20, True), (80, True), (90, False)]
