"""Checks what simulated clients see of a log from which `keep_last` or `delete_key` removes messages.

The committed log orders all writes, removals, trims and forgotten keys, so `KeyLog` knows each state that a
key has had. No search for an order is needed.

Rules

1. A key read, and the version in a conflict, show the key as it was at one instant during the call.
2. When `delete_key` returns, the key has nothing left below the bound. It counts no more than it has removed.
3. A reader from the start gets every message that is retained all the while it reads, in order, and none
   that was removed before.
4. Such a reader also gets some message of each key that is never without one, unless the log is trimmed.
"""

from collections.abc import Sequence

from raftq.sim.checks.appends import KeyRead
from raftq.sim.checks.key_logs import Deletion, KeyLog, KeyState
from raftq.sim.checks.replication import ViolationError


class KeyCall:
    """Checks one call to one partition. Create it just before the call begins.

    Every method raises ViolationError.
    """

    def __init__(self, log: KeyLog) -> None:
        self._log = log
        self._step = log.step
        self._end = len(log.messages)
        self._trimmed = log.trimmed

    @property
    def has_met_trim(self) -> bool:
        return self._log.trimmed > self._trimmed

    def read_key(self, read: KeyRead, offsets: Sequence[int], version: int | None) -> None:
        self._check_not_removed(offsets, f"a read of {read.key!r}")
        states = self._log.states_since(read.key, self._step)
        if not any(each.version == version and _select(read, each) == offsets for each in states):
            raise ViolationError(
                f"wrong read: {read} returned offsets {offsets} and version {version}; "
                f"during the call the key had {states}"
            )

    def conflict(self, key: bytes, *, expected: int | None, reported: int | None) -> None:
        versions = [state.version for state in self._log.states_since(key, self._step)]
        if reported == expected or reported not in versions:
            raise ViolationError(
                f"false conflict: {key!r} of {self._log.where} was expected at version {expected} "
                f"and reported at {reported}; during the call it had {versions}"
            )

    def deleted(self, deletion: Deletion, count: int) -> None:
        log = self._log
        least_bound = min(deletion.bound, self._end)
        # A request that was delayed beyond the end of its call must not delete what is written later.
        deletion.bound = min(deletion.bound, len(log.messages))
        left = [offset for offset in log.retained_of(deletion.key) if offset < least_bound]
        if left:
            raise ViolationError(f"{deletion} has returned, but {log.where} still has {left}")
        removed = [
            offset
            for offset, step in log.removed_in.items()
            if step > self._step and log.messages[offset].key == deletion.key
        ]
        if count > len(removed):
            raise ViolationError(f"{deletion} counts {count} messages, but has removed {removed}")

    def read_from_start(self, offsets: Sequence[int]) -> None:
        log = self._log
        self._check_not_removed(offsets, "a reader")
        if offsets != sorted(set(offsets)):
            raise ViolationError(f"a reader of {log.where} got {offsets}, which is out of order")
        retained = filter(log.is_retained, range(self._end))
        if lacking := sorted(set(retained).difference(offsets)):
            raise ViolationError(f"a reader of {log.where} has skipped the live offsets {lacking}")
        if self.has_met_trim:
            return
        messages = [log.messages[offset] for offset in offsets]
        keys_read = {message.key for message in messages if not message.is_duplicate}
        for key in log.keys:
            states = log.states_since(key, self._step)
            if key not in keys_read and all(state.offsets for state in states):
                raise ViolationError(f"a reader of {log.where} has missed {key!r}: {states}")

    def _check_not_removed(self, offsets: Sequence[int], what: str) -> None:
        removed_in = self._log.removed_in
        for offset in offsets:
            if offset in removed_in and removed_in[offset] <= self._step:
                raise ViolationError(f"a removed message has returned: {what} got offset {offset} of {self._log.where}")


def _select(read: KeyRead, state: KeyState) -> list[int]:
    offsets = list(state.offsets)
    if read.after is not None and read.reverse:
        offsets = [offset for offset in offsets if offset < read.after]
    elif read.after is not None:
        offsets = [offset for offset in offsets if offset > read.after]
    if read.reverse:
        offsets.reverse()
    return offsets[: read.limit]
