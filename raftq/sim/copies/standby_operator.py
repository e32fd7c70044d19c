"""Operates a simulated standby: runs the mirror, fills the standby's disk, promotes, and resends from the old primary.

Each outcome is checked against what the guarantees allow the standby to have, and when they allow its mirror to stop.
All of it follows from the clients' record, from what the operator did, and from the lag that the standby reported.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.copies.standby import resending
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.errors import ClusterMismatch, InvalidArgument, QueueExists
from raftq.federation.member_client import ClusterClient
from raftq.sim.backups.copy_sites import MIRROR, OPERATOR, OperatorCommand, during, repeated
from raftq.sim.copies.recorded_clients import (
    NAMES,
    ClientRecord,
    CopiedQueue,
    Findings,
    Moment,
    RecordedQueue,
    check_usable,
    consume_copy,
    run_command,
)
from raftq.sim.environment.sim_disk import UNLIMITED_BYTES
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.operators.site import SimSite
from raftq.sim.workloads.side_load import watched

_CATCH_UP_SECONDS: Final = 40
_POLL_SECONDS: Final = 0.3
_LAG_ERROR_US: Final = 100_000
"""The lag comes from the clocks of two machines, and a response takes time."""

_DEAD_LETTERS: Final = "failback-failed"
_FORWARDING: Final = "failback-orders"
_KEEPING: Final = "failback-mails"
"""It has no dead-letter queue, so its dead letters can be redriven."""
_QUEUES: Final = (_FORWARDING, _KEEPING, _DEAD_LETTERS)
_PATTERN: Final = "failback-*"
_ROUNDS: Final = 3
_RECEIVE_SECONDS: Final = 0.2
_EXPIRING_MESSAGES: Final = 20
_LIFETIME_SECONDS_MAX: Final = 0.15
"""About as long as a resend takes, so that messages die during one."""
_FORWARDING_SECONDS: Final = 1.0


@dataclass
class ExpectedStandby:
    """What has happened since the standby of one name was last known to be current."""

    candidates: list[RecordedQueue | None]
    """The states of the queue that the mirror can have seen. None stands for no complete copy."""
    only_copies: set[bytes] = field(default_factory=set)
    """The unfinished bodies that the standby certainly has, and that the primary has lost."""
    has_primary_gone_back: bool = False
    has_cluster_changed: bool = False
    """Whether a recovery has given the primary a new id."""

    @property
    def copies(self) -> list[RecordedQueue]:
        return [each for each in self.candidates if each is not None]

    @property
    def may_lack_copy(self) -> bool:
        return None in self.candidates and not self.only_copies

    def add_candidate(self, queue: RecordedQueue | None) -> None:
        last = self.candidates[-1]
        if queue is last:
            return
        if queue is not None and last is not None and queue.serial != last.serial:
            self.candidates.append(None)  # One standby is deleted before the next is created.
        self.candidates.append(queue)

    def note_loss(self, remaining: Moment) -> None:
        self.has_primary_gone_back = True
        if None in self.candidates:
            return
        certain = set.intersection(*(each.unfinished_bodies for each in self.copies))
        kept = {each.body for queue in remaining.values() for each in queue.messages.values()}
        self.only_copies |= certain - kept

    @property
    def may_be_left(self) -> bool:
        """Whether the mirror may leave the standby as it is."""
        return self.has_primary_gone_back and bool(self.copies)


class StandbyExpectations:
    """Keeps an `ExpectedStandby` for each name up to date."""

    def __init__(self, record: ClientRecord) -> None:
        self.by_name = {name: ExpectedStandby([None]) for name in NAMES}
        self._record = record
        self._is_mirroring = False
        record.on_change.append(self._note_change)
        record.on_loss.append(self._note_loss)

    def note_mirror_start(self) -> None:
        self._is_mirroring = True
        self._note_change()

    def note_mirror_stop(self) -> None:
        self._is_mirroring = False

    def note_new_cluster(self) -> None:
        for each in self.by_name.values():
            each.has_cluster_changed = True

    def note_current(self, name: str) -> None:
        """The standby has the queue's present state, or neither of them exists."""
        self.by_name[name] = ExpectedStandby([self._record.present.get(name)])

    def note_deletion(self, name: str) -> None:
        """The operator has deleted the standby, while the mirror was stopped."""
        self.by_name[name] = ExpectedStandby([None])

    def _note_change(self) -> None:
        if self._is_mirroring:
            for name, each in self.by_name.items():
                each.add_candidate(self._record.present.get(name))

    def _note_loss(self, remaining: Moment) -> None:
        for each in self.by_name.values():
            each.note_loss(remaining)


class StandbyOperator:
    """The operator of the mirror and of the standby's cluster. Every method may raise ViolationError."""

    def __init__(self, *, primary: SimSite, standby: SimSite, record: ClientRecord, findings: Findings) -> None:
        self.expectations = StandbyExpectations(record)
        self._site = standby
        self._record = record
        self._findings = findings
        self._process = OperatorCommand(MIRROR, primary, standby)
        self._mirror: StandbyMirror | None = None
        self._mirroring: asyncio.Task[None] | None = None
        self._is_full = False

    # --- The mirror ----------------------------------------------------------------------------

    def start_mirror(self) -> None:
        """Start the mirror, unless it is running."""
        if self._mirroring is None or self._mirroring.done():
            self._site.loop.record("the mirror starts")
            self._mirror = None
            self.expectations.note_mirror_start()
            self._mirroring = watched(self._process.spawn(self._follow))

    def stop_mirror(self) -> None:
        self._site.loop.record("the mirror is stopped")
        self._process.kill()
        self._mirroring = None
        self.expectations.note_mirror_stop()

    async def _follow(self, primary: AsyncClient, standby: AsyncClient) -> None:
        """Mirror until no queue can be followed, or until a recovery gives the primary another id."""
        self._mirror = StandbyMirror(primary, standby, ",".join(NAMES))
        with during("mirroring"):
            try:
                await repeated(self._mirror.run)
            except (QueueExists, ClusterMismatch) as error:
                self._site.loop.record(f"the mirror exits: {error}")
        self.expectations.note_mirror_stop()
        await primary.close()
        await standby.close()

    def _problem(self, name: str) -> str | None:
        """Why the mirror says that it leaves a standby as it is, if it does."""
        return None if self._mirror is None else self._mirror.progress.problems.get(name)

    async def catch_up(self) -> list[str]:
        """Run the mirror until each standby is current, or is left as it is for a reason. Return the latter."""
        return await run_command(self._site, "a wait for the mirror", self._catch_up)

    async def _catch_up(self, client: AsyncClient) -> list[str]:
        loop = self._site.loop
        began = loop.now
        pending = list(NAMES)
        left: list[str] = []
        while pending and loop.now < began + _CATCH_UP_SECONDS * MICROS:
            self.start_mirror()
            await asyncio.sleep(_POLL_SECONDS)
            lag_us_max = loop.now - began - _LAG_ERROR_US
            rows = await _list_standbys(client)
            for name in tuple(pending):
                if self._is_current(name, rows.get(name), lag_us_max):
                    self._note_current(name)
                    pending.remove(name)
                elif self._is_left_for_reason(name):
                    self._findings.count("standbys left")
                    left.append(name)
                    pending.remove(name)
        for name in pending:
            self._report_lagging(name)
        return left + pending

    def _is_current(self, name: str, row: ops.StandbyStatus | None, lag_us_max: int) -> bool:
        if name not in self._record.present:
            return row is None
        if row is None or row["state"] != "standby" or row["lag_us"] is None:
            return False
        return row["lag_us"] < lag_us_max

    def _is_left_for_reason(self, name: str) -> bool:
        present = self._record.present.get(name)
        expected = self.expectations.by_name[name]
        if present is None and expected.has_cluster_changed:
            return True  # For all that the mirror knows, the standby is that of another primary.
        return self._problem(name) is not None and expected.may_be_left

    def _note_current(self, name: str) -> None:
        if only_copies := self.expectations.by_name[name].only_copies:
            rule = "only copy overwritten" if name in self._record.present else "only copy deleted"
            self._findings.report(rule, f"the standby {name} had {min(only_copies)[:20]!r}")
        self.expectations.note_current(name)

    def _report_lagging(self, name: str) -> None:
        problem = self._problem(name)
        error = None if self._mirror is None else self._mirror.progress.error
        if self._is_full:
            self._findings.report("full standby stuck", f"{name}: {problem or error}")
        elif name not in self._record.present:
            self._findings.report("standby outlives queue", f"{name}: {problem or 'no problem is stated'}")
        elif problem is not None:
            self._findings.report("needless stop", f"{name}: {problem}")
        else:
            self._findings.report("silent stop", f"{name} has no problem; last error: {error}")

    # --- The disk ------------------------------------------------------------------------------

    @contextmanager
    def small_disk(self, free_bytes: int) -> Iterator[None]:
        """Leave the standby only this much free space, until the block ends."""
        self._findings.count("full standbys")
        disk = self._site.machine(self._site.nodes[0]).disk
        disk.capacity_bytes = disk.used_bytes + free_bytes
        self._is_full = True
        yield
        self._is_full = False
        disk.capacity_bytes = UNLIMITED_BYTES

    # --- Promotion -----------------------------------------------------------------------------

    async def promote(self, names: Collection[str]) -> None:
        """Stop the mirror, promote these standbys and check them. Then delete them, so that they are copied again."""
        self.stop_mirror()
        await run_command(self._site, "a promotion", partial(self._promote, names))

    async def _promote(self, names: Collection[str], client: AsyncClient) -> None:
        rows = await _list_standbys(client)
        existing = [name for name in names if name in rows]
        refusal = None
        try:
            if existing:
                await client.cluster.promote(existing)
        except InvalidArgument as error:
            refusal = str(error)
        rows = await _list_standbys(client)
        current: dict[str, RecordedQueue] = {}
        for name in names:
            expected = self.expectations.by_name[name]
            if name in rows and rows[name]["state"] == "promoted":
                self._compare(name, await consume_copy(client, name))
                if expected.candidates == [self._record.present.get(name)]:
                    current[name] = expected.copies[0]
            elif not expected.may_lack_copy:
                rule = "only copy deleted" if expected.only_copies else "no copy"
                self._findings.report(rule, f"{name} cannot be promoted: {refusal or 'it is gone'}")
        if not self._is_full:  # A full cluster takes no new message.
            await check_usable(client, current, self._findings, "promoted")
        for name in existing:
            await client.delete_queue(name, force=True)
        for name in names:
            self.expectations.note_deletion(name)

    def _compare(self, name: str, copy: CopiedQueue) -> None:
        self._findings.count("promotions")
        expected = self.expectations.by_name[name]
        differences = [copy.difference(each) for each in expected.copies]
        if None not in differences:
            detail = differences[-1] if differences else "the mirror never saw that queue"
            self._findings.report("wrong standby", f"{name}: {detail}")
        if expected.only_copies:
            self._findings.count("promotions of an only copy")
        if missing := expected.only_copies - copy.unfinished_bodies:
            detail = f"the standby {name} had {min(missing)[:20]!r}"
            self._findings.report("only copy overwritten", detail)


async def _list_standbys(client: AsyncClient) -> dict[str, ops.StandbyStatus]:
    return {row["name"]: row for row in await client.cluster.standbys()}


class Failback:
    """One failover and its resends, with queues of their own.

    Every message that the old primary would still deliver or forward must reach the promoted queues exactly once.
    """

    def __init__(self, *, primary: SimSite, standby: SimSite, findings: Findings, choose: random.Random) -> None:
        self._loop = primary.loop
        self._process = OperatorCommand(OPERATOR, primary, standby, client_type=ClusterClient)
        self._findings = findings
        self._choose = choose
        self._numbers = itertools.count(1)
        self._due: set[bytes] = set()
        """The bodies that the next complete resend must have brought to the target."""
        self._dead: set[bytes] = set()
        """The dead letters of `_KEEPING`."""
        self._arrivals: Counter[bytes] = Counter()

    async def play(self) -> None:
        """Fail over, resend, and delete the queues. Raises: ViolationError if a call fails."""
        await self._run(self._fail_over)
        for _ in range(_ROUNDS):
            await self._run(self._use_old_primary)
            if self._choose.randrange(3) == 0:
                await self._interrupt_resend()
            if self._choose.randrange(3) == 0:
                await self._run(self._resend_dead_letters)
            await self._run(self._resend)
        await self._run(self._delete_queues)

    async def _run(self, work: Callable[[ClusterClient, ClusterClient], Awaitable[None]]) -> None:
        async def main(old: ClusterClient, new: ClusterClient) -> None:
            async with old, new:
                await work(old, new)

        with during("a failback"):
            await self._process.run(main)

    async def _fail_over(self, old: ClusterClient, new: ClusterClient) -> None:
        await old.create_queue(_DEAD_LETTERS)
        await old.create_queue(_FORWARDING, dead_letter_queue=_DEAD_LETTERS)
        await old.create_queue(_KEEPING)
        await self._send(old, _FORWARDING)
        await StandbyMirror(old, new, _PATTERN).run(once=True)
        await new.cluster.promote(_PATTERN)

    async def _send(self, client: AsyncClient, queue: str) -> None:
        bodies = [self._new_body() for _ in range(self._choose.randint(1, 5))]
        await client.send_many(queue, bodies)

    def _new_body(self) -> bytes:
        body = b"<resent %d>" % next(self._numbers)
        self._due.add(body)
        return body

    async def _use_old_primary(self, old: ClusterClient, _new: ClusterClient) -> None:
        if self._choose.randrange(2):
            await old.redrive(_KEEPING)
            self._due |= self._dead
            self._dead.clear()
        for queue in (_FORWARDING, _KEEPING):
            await self._send(old, queue)
            messages = await _receive_all(old, queue)
            rejected = [each for each in messages if self._choose.randrange(3) == 0]
            await old.nack(rejected, reject=True)
            await old.nack([each for each in messages if each not in rejected], count=False, delay=0)
            if queue == _KEEPING:
                self._dead.update(bytes(each.body) for each in rejected)
                self._due -= self._dead
        async with old.producer(_FORWARDING) as producer:
            for _ in range(_EXPIRING_MESSAGES):
                await producer.submit(self._new_body(), ttl=self._choose.uniform(0.001, _LIFETIME_SECONDS_MAX))

    async def _interrupt_resend(self) -> None:
        self._findings.count("interrupted resends")
        until = self._loop.now + self._choose.uniform(0, _LIFETIME_SECONDS_MAX) * SECOND

        async def work(old: ClusterClient, new: ClusterClient) -> None:
            await resending.resend(old, new, _PATTERN)

        await self._process.interrupt(work, lambda: self._loop.now >= until)

    async def _resend_dead_letters(self, old: ClusterClient, new: ClusterClient) -> None:
        """Leave out the queue that they come from, as does a run for another queue that forwards there."""
        await resending.resend(old, new, _DEAD_LETTERS)

    async def _resend(self, old: ClusterClient, new: ClusterClient) -> None:
        self._findings.count("resends")
        results = {each.name: each for each in await resending.resend(old, new, _PATTERN)}
        await asyncio.sleep(_FORWARDING_SECONDS)
        if results[_FORWARDING].dead:  # They were on their way, and the command has asked for a repetition.
            await resending.resend(old, new, _PATTERN)
        for queue in _QUEUES:
            messages = await _receive_all(new, queue)
            await new.ack(messages)
            self._arrivals.update(bytes(each.body) for each in messages)
        if missing := self._due - self._arrivals.keys():
            self._findings.report("not resent", f"{min(missing)!r}, after {list(results.values())}")
        if repeated := [body for body, count in self._arrivals.items() if count > 1]:
            self._findings.report("resent twice", repr(repeated[0]))

    async def _delete_queues(self, old: ClusterClient, new: ClusterClient) -> None:
        for client, queue in itertools.product((old, new), _QUEUES):
            await client.delete_queue(queue, force=True)


async def _receive_all(client: AsyncClient, queue: str) -> list[Message]:
    received: list[Message] = []
    while messages := await client.receive(queue, max_messages=1_000, wait=_RECEIVE_SECONDS):
        received += messages
    return received
