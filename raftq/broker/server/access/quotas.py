"""Enforces the quotas of users and queues: rates of sending, connections and stored bytes.

Rates apply to the whole cluster: every node has a token bucket of the full rate and reports on each tick
what it spent, which its peers deduct from theirs (`ClusterRate`). Connection limits apply per node; a user
without one gets the default share of the node's connections.
"""

from collections import Counter
from itertools import islice
from typing import Final

from raftq.base import batch
from raftq.base.security.rate import ClusterRate
from raftq.base.security.records import QuotaRow
from raftq.base.security.shares import exceeds_share, share_used_up
from raftq.base.wire import operations as ops
from raftq.broker.server.access.storage import StoredBytes
from raftq.broker.server.connection_limit import connection_limit
from raftq.broker.server.context import NodeContext
from raftq.broker.server.dead_letters.rights import QuotaCharge
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Throttled
from raftq.log.machine import Buffer

_UNITS: Final = ("messages", "bytes")
_REPORTED_MAX: Final = 2_000
"""Subjects in one report to the peers; the rest follow on the next tick."""


class Quotas:
    """One node's buckets and connection counts, by subject ("user:NAME" or "queue:NAME")."""

    def __init__(self, context: NodeContext, calls: NodeCalls, stored: StoredBytes) -> None:
        self._context = context
        self._calls = calls
        self._rows: dict[str, QuotaRow] = {}
        self._connections: Counter[str] = Counter()
        self._logins = 0
        self.refused_logins = 0
        """Logins with valid credentials that were refused for too many connections."""
        self._stored = stored
        self._unreported: dict[str, list[int]] = {}
        self.buckets: dict[str, dict[int, ClusterRate]] = {}
        """By position in `_UNITS`, for each subject with a rate or a limit on stored bytes."""

    def configure(self, rows: dict[str, QuotaRow]) -> None:
        now, old, self.buckets = self._context.now(), self.buckets, {}
        for subject, row in rows.items():
            rates = enumerate((row.messages_per_second, row.bytes_per_second))
            new = {unit: ClusterRate(rate, now) for unit, rate in rates if rate}
            if new or row.stored_bytes:
                self.buckets[subject] = old[subject] if self._rows.get(subject) == row else new
        self._rows = dict(rows)
        self._stored.configure(
            {subject.removeprefix("user:"): row.stored_bytes for subject, row in rows.items() if row.stored_bytes}
        )

    def check(self, user: str, queue: str, *, source: str = "") -> None:
        """Refuse with Throttled if the user may not send to the queue now.

        Dead letters from a `source` queue of the same creator add no stored bytes.
        """
        for subject in (f"user:{user}", f"queue:{queue}"):
            for unit, bucket in self.buckets.get(subject, {}).items():
                if wait := bucket.wait(self._context.now()):
                    raise _over(subject, f"{bucket.rate} {_UNITS[unit]} per second", wait + 0.001)
        creator = self._stored.creator(queue)
        if creator and creator != self._stored.creator(source):
            limit = self._rows[f"user:{creator}"].stored_bytes
            if self._stored.used(creator) >= limit:
                raise Throttled(
                    f"the queues created by user {creator!r} have reached that user's quota of "
                    f"{limit} stored bytes; consume or purge messages, or raise the quota",
                    retry_after=0.25,
                )

    def charge_for(self, user: str, queue: str, data: Buffer) -> QuotaCharge:
        """Return what sending this batch would cost. Raises: RaftqError if it is malformed."""
        header = batch.read_header(data)
        # Rates count the bytes after compression, and stored bytes those before.
        overhead = batch.HEADER_BYTES + batch.columns_bytes(header.flags, header.count)
        stored_bytes = batch.unpacked_bytes(data, header) - overhead
        return QuotaCharge(user, queue, header.count, header.payload_bytes, self._stored.creator(queue), stored_bytes)

    def spend(self, charge: QuotaCharge) -> None:
        """Charge an admitted batch. It counts as stored until `settle` is called, which must happen once."""
        self._spend_rates(charge, (charge.messages, charge.size))
        if charge.creator:
            self._stored.reserve(charge.creator, charge.stored_bytes)

    def settle(self, charge: QuotaCharge, *, is_refused: bool) -> None:
        """End a charge. It is refunded if the batch was certainly not stored."""
        if is_refused:
            self._spend_rates(charge, (-charge.messages, -charge.size))
        if charge.creator:
            self._stored.release(charge.creator, charge.stored_bytes, is_refused=is_refused)

    def _spend_rates(self, charge: QuotaCharge, amounts: tuple[int, int]) -> None:
        nodes = len(self._context.host.identity.members)
        for subject in (f"user:{charge.user}", f"queue:{charge.queue}"):
            for unit, bucket in self.buckets.get(subject, {}).items():
                bucket.spend(amounts[unit], self._context.now(), nodes=nodes)
                unreported = self._unreported.setdefault(subject, [0, 0])
                unreported[unit] += amounts[unit]

    def tick(self) -> None:
        self._stored.tick()
        if subjects := list(islice(self._unreported, _REPORTED_MAX)):
            spent = {subject: self._unreported.pop(subject) for subject in subjects}
            self._calls.tell_peers(ops.QUOTA_SPENT(spent=spent))

    @serves(ops.QUOTA_SPENT)
    async def _reported(self, _call: ServerCall, fields: ops.Spent) -> ops.Empty:
        for subject, amounts in fields["spent"].items():
            for unit, bucket in self.buckets.get(subject, {}).items():
                bucket.deduct(amounts[unit], self._context.now())
        return {}

    def connect(self, subject: str) -> None:
        """Count a connection. Raises: Throttled."""
        is_login = subject.startswith("user:")
        if refusal := self._connection_refusal(subject):
            self.refused_logins += is_login
            raise refusal
        self._logins += is_login
        self._connections[subject] += 1

    def _connection_refusal(self, subject: str) -> Throttled | None:
        row, held = self._rows.get(subject), self._connections[subject]
        if row is not None and row.connections:
            if held < row.connections:
                return None
            return _over(subject, f"{row.connections} connections per node", 0.5)
        host = self._context.host
        limit = connection_limit(
            self._context.config.open_files, groups=len(host.groups), members=len(host.identity.members)
        )
        if subject.startswith("user:") and exceeds_share(held=held, free=limit - self._logins):
            return share_used_up(
                f"user {subject.removeprefix('user:')!r}",
                "connections to this node",
                held=held,
                quota=0,
                advice="share clients, or ask an administrator for `raftq quota set --connections`",
                retry_after=0.5,
            )
        return None

    def disconnect(self, subject: str) -> None:
        self._logins -= subject.startswith("user:")
        self._connections[subject] -= 1
        if not self._connections[subject]:
            del self._connections[subject]


def _over(subject: str, limit: str, wait: float) -> Throttled:
    kind, _, name = subject.partition(":")
    return Throttled(f"{kind} {name!r} has reached its quota of {limit}", retry_after=wait)
