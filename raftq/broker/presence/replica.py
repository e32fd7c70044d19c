"""One node's replica of the status table: reports local changes, and restarts after failures.

The table tells every node of the others' load and problems. Once a second, the facts that the node
has set are compared with its row in the local table. Those that differ or are due for a refresh go to the
table's leader, so any lost report is repeated.

An exception in pysyncobj, or a stall while a majority is connected, restarts the replica with an
empty table, which refills within seconds. No method raises, and unreadable frames are ignored.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from raftq.base.limits import SECOND
from raftq.base.wire import presence_messages
from raftq.base.wire.presence_messages import COMMAND_BYTES_MAX, REPORT
from raftq.broker.presence.facts import LOAD, Facts
from raftq.broker.presence.library import SyncObjEngine
from raftq.broker.presence.table import StatusTable, StatusTableRow
from raftq.errors import ProtocolError

TICK_US: Final = 250_000
"""How often `tick` must be called."""

REPORT_US: Final = 1 * SECOND
REPORT_FACTS_MAX: Final = 64
"""Per report. The remaining facts follow in later reports."""

LOAD_REFRESH_US: Final = 5 * SECOND
"""A node without changes reports its load this often, as a heartbeat."""

REFRESH_US: Final = 20 * SECOND
"""Every other fact is refreshed this often, in case a replica lost it."""

STALL_TICKS_MAX: Final = 30 * SECOND // TICK_US
"""Ticks without an applied command, while a majority is connected, that count as a stall. Ticks are
counted instead of time, so that a paused process does not see one.
"""


class StatusReplica:
    """One node's replica of the table. `send` takes a node's name and a PRESENCE frame's body."""

    def __init__(
        self,
        me: str,
        members: Sequence[str],
        *,
        monotonic: Callable[[], int],
        random_below: Callable[[int], int],
        send: Callable[[str, bytes], None],
        on_restart: Callable[[str], None],
    ) -> None:
        self.members = tuple(sorted(members))
        self._me = me
        self._monotonic = monotonic
        self._random_below = random_below
        self._send = send
        self._on_restart = on_restart
        self._facts: Facts = {}
        self._report_at = monotonic()
        self._start()

    def _start(self) -> None:
        self._stalled_ticks = 0
        self._seen = 0
        self._table = StatusTable(self.members, self._monotonic)
        self._engine = SyncObjEngine(
            self._me,
            self.members,
            self._table,
            monotonic=self._monotonic,
            random_below=self._random_below,
            send=lambda node, message: self._send(node, presence_messages.encode(message)),
        )

    def _restart(self, reason: str) -> None:
        self._on_restart(reason)
        self._start()

    # --- Local facts and reads ----------------------------------------------------------------

    def set_facts(self, facts: Facts) -> None:
        """Set this node's facts, the most important first."""
        self._facts = facts

    def row(self, node: str) -> StatusTableRow:
        """A node's facts according to the local table."""
        return self._table.row(node)

    # --- Ticks and frames ---------------------------------------------------------------------

    def tick(self, linked: Iterable[str]) -> None:
        """Run timers and report changes. `linked` are the nodes that are connected now."""
        linked = list(linked)
        try:
            self._engine.tick(linked)
            self._report()
        except Exception as error:
            self._restart(repr(error))
            return
        has_majority = 2 * (len(linked) + 1) > len(self.members)
        is_stalled = has_majority and self._table.applied == self._seen
        self._seen = self._table.applied
        self._stalled_ticks = self._stalled_ticks + 1 if is_stalled else 0
        if self._stalled_ticks > STALL_TICKS_MAX:
            self._restart("no command was applied although a majority is connected")

    def receive(self, node: str, body: memoryview) -> None:
        """Handle a PRESENCE frame from another node."""
        if node not in self.members:
            return
        try:
            message = presence_messages.decode(body)
        except ProtocolError:
            return
        try:
            if message["type"] != REPORT:
                self._engine.receive(node, message)
            elif self._engine.leader == self._me:
                self._propose(node, message["facts"])
        except Exception as error:
            self._restart(repr(error))

    def _report(self) -> None:
        """Send the leader the facts that are missing or outdated in this node's row."""
        now = self._monotonic()
        leader = self._engine.leader
        if leader is None or now < self._report_at or not self._facts:
            return
        changes = self._changes()
        if not changes:
            return
        self._report_at = now + REPORT_US
        if leader == self._me:
            self._propose(self._me, changes)
        else:
            self._send(leader, presence_messages.encode({"type": REPORT, "facts": changes}))

    def _propose(self, node: str, facts: Mapping[str, Any]) -> None:
        command = self._table.command(node, facts)
        if len(command) < COMMAND_BYTES_MAX:  # No valid report is longer.
            self._engine.propose(command)

    def _changes(self) -> Mapping[str, Any]:
        shown = self._table.row(self._me).facts
        old = frozenset(self._table.older_than(self._me, REFRESH_US))
        changes = {key: value for key, value in self._facts.items() if key in old or shown.get(key) != value}
        changes |= {key: None for key in shown if key not in self._facts}
        if not changes and LOAD in self._table.older_than(self._me, LOAD_REFRESH_US):
            changes = {LOAD: self._facts[LOAD]}
        return dict(list(changes.items())[:REPORT_FACTS_MAX])
