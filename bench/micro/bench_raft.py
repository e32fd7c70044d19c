"""What consensus costs in CPU: one entry through a leader, one through a follower, one heartbeat.

The log is a dummy that keeps nothing and syncs are reported at once, so the figures are the core's
own.
"""

from collections.abc import Callable

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base.ids import Index, Micros, ReplicaId, Term, WriteSeq
from raftq.log.raft import Command, Entry, HardState, Membership, Message, Raft, Role, SnapshotMeta
from raftq.log.raft.entry import GENESIS
from raftq.log.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply, VoteReply

LEADER, FIRST, SECOND = ReplicaId(1), ReplicaId(2), ReplicaId(3)
MEMBERSHIP = Membership((LEADER, FIRST, SECOND))
WALL = Micros(1_700_000_000_000_000)
TIMES = 20
"""Repetitions per call: enough to be timed, and few enough not to be preempted."""


class EmptyLog:
    """A log that was empty at the start; what is written is forgotten."""

    snapshot = SnapshotMeta(Index(0), Term(0), GENESIS, Micros(0), MEMBERSHIP)
    first_index = Index(1)
    last_index = Index(0)

    def term(self, index: Index) -> Term | None:
        return Term(0) if not index else None

    def chain(self, index: Index) -> bytes | None:
        return GENESIS if not index else None

    def log_time(self, index: Index) -> Micros | None:
        return Micros(0) if not index else None

    def entries(self, start: Index, stop: Index, max_bytes: int) -> list[Entry]:
        raise LookupError(start, stop, max_bytes)


def make(replica: ReplicaId) -> Raft:
    return Raft(
        replica=replica,
        state=HardState(Term(0), ReplicaId(0), Index(0), WriteSeq(0)),
        log=EmptyLog(),
        draw=lambda bound: bound // 2,
        monotonic=Micros(0),
        wall=WALL,
    )


def drain(core: Raft) -> list[Message]:
    """Do everything a Ready asks for; syncs complete at once. Gives the messages."""
    out: list[Message] = []
    while (ready := core.ready()) is not None:
        out += ready.send_now
        if ready.write is not None:
            core.persisted(ready.write.seq)
        out += ready.send_after
        if ready.apply:
            core.applied(ready.apply[-1].index)
    return out


def success(sender: ReplicaId, core: Raft) -> AppendReply:
    none, last = Index(0), core.last_index
    return AppendReply(sender, LEADER, core.term, True, last, none, none, Term(0), last, WALL, whole=True)


def leader() -> Raft:
    core = make(LEADER)
    core.tick(Micros(600_000), Micros(WALL + 600_000))
    drain(core)
    core.step(VoteReply(FIRST, LEADER, Term(1), granted=True, pre=True, wall=WALL))
    drain(core)
    core.step(VoteReply(FIRST, LEADER, Term(1), granted=True, pre=False, wall=WALL))
    drain(core)
    for sender in (FIRST, SECOND):
        core.step(success(sender, core))
    drain(core)
    assert core.role is Role.LEADER
    assert core.can_propose()
    return core


def lead_entries(commands_per_entry: int, body: bytes) -> Callable[[], None]:
    """Propose, Ready, own sync, both followers' replies, commit, apply: TIMES times."""
    core = leader()
    commands = [Command(b"\x01 some header of a publish", body)] * commands_per_entry

    def run() -> None:
        for _ in range(TIMES):
            core.propose(commands, core.log_time())
            ready = core.ready()
            assert ready is not None
            assert ready.write is not None
            core.step(success(FIRST, core))
            core.persisted(ready.write.seq)
            core.step(success(SECOND, core))
            ready = core.ready()
            assert ready is not None
            core.applied(ready.apply[-1].index)

    return run


def follow_entries(body: bytes) -> tuple[Callable[[], None], Callable[[], None]]:
    """Append in, Ready, sync: TIMES times; and what makes the entries before each call."""
    source = leader()
    appends: list[Append] = []
    core = make(FIRST)
    for message in [*_first_append(source)]:
        core.step(message)
    drain(core)

    def refill() -> None:
        appends.clear()
        for _ in range(TIMES):
            source.propose([Command(b"\x01 header", body)], source.log_time())
            out = drain(source)
            appends.extend(m for m in out if isinstance(m, Append) and m.to == FIRST)
            for sender in (FIRST, SECOND):
                source.step(success(sender, source))
            drain(source)

    def run() -> None:
        for message in appends:
            core.step(message)
            ready = core.ready()
            assert ready is not None
            assert ready.write is not None
            core.persisted(ready.write.seq)
            if ready.apply:
                core.applied(ready.apply[-1].index)

    return run, refill


def _first_append(source: Raft) -> list[Append]:
    noop = source.log.entries(Index(1), Index(2), 1)
    return [Append(LEADER, FIRST, source.term, Index(0), Term(0), GENESIS, Index(1), tuple(noop))]


def heartbeats() -> Callable[[], None]:
    """A tick with two heartbeats, and both replies."""
    core = leader()
    clock = [600_000]

    def run() -> None:
        for _ in range(TIMES):
            clock[0] = max(clock[0], core.heartbeat_at)  # An idle group skips heartbeats.
            core.tick(Micros(clock[0]), Micros(WALL + clock[0]))
            ready = core.ready()
            assert ready is not None
            for beat in ready.send_now:
                assert isinstance(beat, Heartbeat)
                wall = Micros(WALL + clock[0])
                reply = HeartbeatReply(beat.to, LEADER, core.term, beat.round, core.last_index, wall, whole=True)
                core.step(reply)

    return run


def hear_heartbeats() -> Callable[[], None]:
    """A follower receives a heartbeat."""
    source = leader()
    core = make(FIRST)
    for message in _first_append(source):
        core.step(message)
    drain(core)
    beat = Heartbeat(LEADER, FIRST, core.term, 1, Index(1), core.log.last_chain, Index(0), bytes(16))

    def run() -> None:
        for _ in range(TIMES):
            core.step(beat)
            core.ready()

    return run


@pytest.mark.parametrize(
    ("commands", "size", "budget"),
    [(1, 100, 20_000), (1, 65_536, 20_000), (100, 100, 60_000)],
    ids=["100 B", "64 KiB", "100 commands"],
)
def test_leader_entry(benchmark: BenchmarkFixture, commands: int, size: int, budget: int) -> None:
    benchmark.extra_info.update(budget_ns=budget, units=TIMES)
    benchmark(lead_entries(commands, bytes(size)))


@pytest.mark.parametrize(("size", "budget"), [(100, 12_000), (65_536, 12_000)], ids=["100 B", "64 KiB"])
def test_follower_entry(benchmark: BenchmarkFixture, size: int, budget: int) -> None:
    run, refill = follow_entries(bytes(size))
    benchmark.extra_info.update(budget_ns=budget, units=TIMES)
    benchmark.pedantic(run, setup=refill, rounds=100)  # type: ignore[no-untyped-call]


def test_heartbeat_round(benchmark: BenchmarkFixture) -> None:
    benchmark.extra_info.update(budget_ns=10_000, units=TIMES)
    benchmark(heartbeats())


def test_heartbeat_heard(benchmark: BenchmarkFixture) -> None:
    benchmark.extra_info.update(budget_ns=2_500, units=TIMES)
    benchmark(hear_heartbeats())
