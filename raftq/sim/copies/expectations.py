"""What the guarantees allow a standby to have, and when they allow its mirror to stop.

All of it follows from the clients' record, from what the operator did, and from the lag that the standby reported.
"""

from dataclasses import dataclass, field

from raftq.sim.copies.application import NAMES
from raftq.sim.copies.record import ClientRecord, Moment, RecordedQueue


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
