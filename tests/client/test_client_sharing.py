"""The mechanism by which concurrent calls share a request, on virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq.base.coalescing import LINGER_SECONDS, MEMBERS_MAX, RequestCoalescer, Resend
from raftq.errors import InvalidArgument, NoQuorum
from raftq.sim.environment.virtual_loop import SimLoop

ROUND_TRIP = 0.01


class Words:
    """Echoes words in capitals. Some words make the request slow or fail, or fit with no other."""

    def __init__(self):
        self.requests = []
        self.waits = {}
        self.cancelled = []

    def new_capacity(self):
        return SimpleNamespace(take=lambda word: word != "large")

    async def exchange(self, words):
        self.requests.append(words)
        try:
            await asyncio.sleep(10 if "slow" in words else ROUND_TRIP)
        except asyncio.CancelledError:
            self.cancelled.append(words)
            raise
        if "outage" in words:
            raise NoQuorum

    async def send_alone(self, word, waited_us):
        self.waits[word] = waited_us
        await self.exchange([word])
        if word == "bad":
            raise InvalidArgument
        return word.upper()

    async def send_together(self, members):
        words = [member.item for member in members]
        await self.exchange(words)
        if "bad" in words:
            return Resend.ALONE
        if "named" in words:
            members[words.index("named")].fail(InvalidArgument())
            return Resend.TOGETHER
        for member in members:
            member.succeed(member.item.upper())
        return None


def on_virtual_time(scenario):
    """Run `scenario(kind, start)`, in which `start(*words)` begins one call for each word."""

    def test():
        with SimLoop() as loop:
            kind = Words()
            sharing = RequestCoalescer(kind, SimpleNamespace(monotonic=lambda: loop.now))

            def start(*words, lane=0):
                return [loop.create_task(sharing.call(lane, word)) for word in words]

            task = loop.create_task(scenario(kind, start))
            loop.run_until_true(task.done, limit=60_000_000)
            task.result()
            assert not sharing._lanes

    return test


def outcomes(calls):
    return asyncio.gather(*calls, return_exceptions=True)


@on_virtual_time
async def test_a_lone_call_waits_for_nobody_and_lanes_stay_apart(kind, start):
    assert await outcomes(start("a") + start("b", lane=1) + start("c", lane=2)) == ["A", "B", "C"]
    assert kind.requests == [["a"], ["b"], ["c"]]
    assert asyncio.get_running_loop().time() == ROUND_TRIP


@on_virtual_time
async def test_calls_gather_behind_a_request_and_keep_their_order(kind, start):
    calls = start("a", "b", "c")
    for word in ("d", "e", "large", "f", "g"):
        await asyncio.sleep(ROUND_TRIP / 10)
        calls += start(word)
    assert await outcomes(calls) == ["A", "B", "C", "D", "E", "LARGE", "F", "G"]
    assert kind.requests == [["a"], ["b", "c"], ["d", "e"], ["large"], ["f", "g"]]


@on_virtual_time
async def test_a_request_has_a_limit_of_members(kind, start):
    await outcomes(start(*["a"] * (MEMBERS_MAX + 3)))
    assert list(map(len, kind.requests)) == [1, MEMBERS_MAX, 2]


@on_virtual_time
async def test_a_slow_request_holds_its_lane_up_only_briefly(kind, start):
    calls = start("a", "slow")
    await asyncio.sleep(1)
    await outcomes(start("b"))
    await outcomes(start("c"))
    assert (kind.waits["b"], kind.waits["c"]) == (LINGER_SECONDS * 1e6, 0)
    await outcomes(calls)


@on_virtual_time
async def test_no_call_fails_for_another(kind, start):
    _, b, bad, c = await outcomes(start("a", "b", "bad", "c"))
    assert (b, type(bad), c) == ("B", InvalidArgument, "C")
    assert kind.requests[2:] == [["b"], ["bad"], ["c"]]
    assert kind.waits["c"] == ROUND_TRIP * 1e6
    _, b, named, c = await outcomes(start("a", "b", "named", "c"))
    assert (b, type(named), c) == ("B", InvalidArgument, "C")
    assert kind.requests[-1] == ["b", "c"]


@on_virtual_time
async def test_each_member_has_its_own_copy_of_a_common_error(kind, start):
    _, first, second = await outcomes(start("a", "b", "outage"))
    assert (type(first), type(second), second.outcome) == (NoQuorum, NoQuorum, "unknown")
    assert first is not second


@on_virtual_time
async def test_a_cancelled_call_is_left_out_and_stops_no_other(kind, start):
    _, sent, other = start("a", "b", "c")
    await asyncio.sleep(ROUND_TRIP / 2)
    unsent, *later = start("d", "e", "f")
    await asyncio.sleep(0)
    sent.cancel()
    unsent.cancel()
    assert await outcomes([other, *later]) == ["C", "E", "F"]
    assert (kind.requests[-1], kind.cancelled) == (["e", "f"], [])


@on_virtual_time
async def test_a_request_is_cancelled_with_its_last_member(kind, start):
    _, *members = start("a", "slow", "b")
    await asyncio.sleep(1)
    for member in members:
        assert not kind.cancelled
        member.cancel()
        with pytest.raises(asyncio.CancelledError):
            await member
        await asyncio.sleep(1)
    assert kind.cancelled == [["slow", "b"]]
