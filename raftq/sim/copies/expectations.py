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
    has_primary_restarted: bool = False
    has_mirror_stopped: bool = False
    may_be_given_up: bool = False
    """Whether a full standby may have made room by giving up its last complete copy."""

    @property
    def copies(self) -> list[RecordedQueue]:
        return [each for each in self.candidates if each is not None]

    @property
    def may_lack_copy(self) -> bool:
        return (None in self.candidates or self.may_be_given_up) and not self.only_copies

    def add_candidate(self, queue: RecordedQueue | None) -> None:
        last = self.candidates[-1]
        if queue is last:
            return
        if queue is not None and last is not None and queue.serial != last.serial:
            self.candidates.append(None)  # One standby is deleted before the next is created.
        self.candidates.append(queue)

    def note_loss(self, remaining: Moment) -> None:
        self.has_primary_gone_back = True
        if None in self.candidates or self.may_be_given_up:
            return
        certain = set.intersection(*(each.unfinished_bodies for each in self.copies))
        kept = {each.body for queue in remaining.values() for each in queue.messages.values()}
        self.only_copies |= certain - kept

    def may_be_left(self, present: RecordedQueue | None) -> bool:
        """Whether the mirror may leave the standby as it is.

        Unless the primary has gone back, it may only in the case that decision 0060 names: the mirror has missed
        a restart, and the primary has deleted the queue or can have compacted a message that the standby needs.
        """
        if self.has_primary_gone_back:
            return bool(self.copies)
        if not (self.has_primary_restarted and self.has_mirror_stopped):
            return False
        return any(_has_given_up(present, each) for each in self.copies)


def _has_given_up(present: RecordedQueue | None, copy: RecordedQueue) -> bool:
    if present is None or present.serial != copy.serial:
        return True
    return not copy.unfinished_bodies <= present.unfinished_bodies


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
        for each in self.by_name.values():
            each.has_mirror_stopped = True

    def note_restart(self) -> None:
        for each in self.by_name.values():
            each.has_primary_restarted = True

    def note_new_cluster(self) -> None:
        for each in self.by_name.values():
            each.has_cluster_changed = True

    def allow_giving_up(self) -> None:
        """The standby is full of messages that the primary no longer needs."""
        for each in self.by_name.values():
            each.may_be_given_up = True

    def note_current(self, name: str) -> None:
        """The standby has the queue's present state, or neither of them exists."""
        self.by_name[name] = ExpectedStandby([self._record.present.get(name)])

    def note_deletion(self, name: str) -> None:
        """The operator has deleted the standby, while the mirror was stopped."""
        self.by_name[name] = ExpectedStandby([None], has_mirror_stopped=True)

    def _note_change(self) -> None:
        if self._is_mirroring:
            for name, each in self.by_name.items():
                each.add_candidate(self._record.present.get(name))

    def _note_loss(self, remaining: Moment) -> None:
        for each in self.by_name.values():
            each.note_loss(remaining)
