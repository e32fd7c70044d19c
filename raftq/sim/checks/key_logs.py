"""Models every partition with `index_keys` key by key, and checks that each removal is justified.

The simulator feeds it all committed entries. A key's version is its newest offset; to forget a key is to drop that.

The state machine takes the leader's word for which offsets to remove. This model has the real keys, from
the committed batches, and uses neither the key index nor the state machine's record of removed offsets.

Rules

1. `keep_last=N` removes no message without a key, and none of the newest N of a key. Duplicates do not count.
2. A deletion removes only messages of a key that a client has asked to delete, and only below its bound.
3. A key's messages are removed oldest first. Otherwise an old value would come back.
4. A key is forgotten only with `forget_keys`, and only if it has no message.
5. A conditional append is stored only where its key has the expected version, which is None once forgotten.
6. Dead letters are purged by offset only for a `delete_key` with `dead_letters`, and only below its bound.
7. A log loses its oldest messages only to a trim, or once its retained ones exceed `retain_bytes` (`LogSize`).
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftq.base.batch import HEADER_BYTES, PUBLISH, Batch, column, columns_bytes, key_hash, read_header
from raftq.base.endings import KEY_DELETED
from raftq.base.ids import PartitionNumber
from raftq.broker.queue import commands
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.retention_commands import AgeOut, Expire, ForgetKeys, RemoveMessages
from raftq.broker.queue.commands.subscription_commands import PURGE_DEAD, Sweep
from raftq.broker.queue.config import QueueConfig
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.log.raft.entry import commands as commands_of
from raftq.past.accounting.queue_rules import NEVER
from raftq.sim.checks import feature_coverage
from raftq.sim.checks.append_linearizability import KeyRead
from raftq.sim.checks.committed_history import CommittedPublish, publish_of
from raftq.sim.checks.replicated_log import ViolationError

_TOLERANCE: Final = 1.125
"""For a codec that does worse with fewer messages, and for a leader that errs towards keeping."""

MARK_HEADER: Final = "mark"
"""The header by which a workload recognizes its messages. Unlike a body, it is never encrypted."""
MARK_PATTERN: Final = re.compile(rb"MARK-\d{6}")

_KINDS: Final = (
    layout.CONFIGURE,
    layout.EXPIRE,
    layout.AGE_OUT,
    layout.REMOVE_MESSAGES,
    layout.FORGET_KEYS,
    layout.SWEEP,
)


class LogSize:
    """The committed batches of one partition.

    It goes by the batches as they were sent, and knows nothing of what replicas store or measure.
    A batch that has lost messages has no exact size, so the model has a bound on each side.
    """

    def __init__(self, is_retained: Callable[[int], bool]) -> None:
        self._is_retained = is_retained
        self._publishes: list[CommittedPublish] = []

    def add(self, publish: CommittedPublish) -> None:
        self._publishes.append(publish)

    def floor(self, limit: int) -> int:
        """Return the offset from which the retained messages certainly fit in `limit` bytes."""
        remaining = limit
        for publish in reversed(self._publishes):
            remaining -= self._size_max(publish)
            if remaining < 0:
                return publish.offsets.stop
        return 0

    def clearly_exceeds(self, limit: int) -> bool:
        """Whether the intact batches alone are too large. A batch of one message may look like part of a split one."""
        intact = [
            publish.data
            for publish in self._publishes
            if len(publish.offsets) > 1 and all(map(self._is_retained, publish.offsets))
        ]
        return sum(map(len, intact)) > limit * _TOLERANCE

    def _size_max(self, publish: CommittedPublish) -> int:
        data = publish.data
        positions = [at for at, offset in enumerate(publish.offsets) if self._is_retained(offset)]
        if not positions:
            return 0
        if len(positions) == len(publish.offsets):
            return len(data)
        header = read_header(data)
        uncompressed = HEADER_BYTES + columns_bytes(header.flags, len(positions))
        for name in ("body_length", "key_length", "header_length"):
            if lengths := column(data, header, name):
                uncompressed += sum(lengths[at] for at in positions)
        return min(uncompressed, int(len(data) * _TOLERANCE))


class WrittenMessage(NamedTuple):
    """A committed message."""

    key: bytes | None
    mark: object
    is_duplicate: bool


class KeyState(NamedTuple):
    """What a read of a whole key returns, from the step `since` of its log until the key's next state."""

    since: int = 0
    offsets: tuple[int, ...] = ()
    version: int | None = None


@dataclass(slots=True)
class Deletion:
    """A call of `delete_key`. One whose outcome is unknown may take effect at any later time."""

    key: bytes
    bound: int = NEVER
    """The call removes nothing from this offset on."""
    dead_letters: bool = False


class KeyLog:
    """The model of one partition. Its methods raise ViolationError."""

    def __init__(self, where: tuple[int, int], config: QueueConfig) -> None:
        self.where = where
        self.config = config
        self.step = 0
        """The number of commands that have changed it. Calls use it as their clock."""
        self.messages: list[WrittenMessage] = []
        """By offset, all messages that the partition has ever had."""
        self.removed_in: dict[int, int] = {}
        """The step in which each offset was removed."""
        self.trimmed = 0
        self.may_trim_to = NEVER
        """The highest bound that clients have asked for. A workload that records its trims lowers it first."""
        self._size = LogSize(self.is_retained)
        self._may_expire_to = 0
        """The offset up to which `retain_bytes` may expire messages.

        It never falls, because an expiry may be committed after removals that its leader has not seen.
        """
        self.deletions: list[Deletion] = []
        self.conditions: dict[object, int | None] = {}
        """By mark, the version that a conditional append expects of its key."""
        self.effects: set[str] = set()
        """Those of `feature_coverage.EFFECTS` that its commands have had."""
        self._states: defaultdict[bytes, list[KeyState]] = defaultdict(lambda: [KeyState()])
        self._keys_by_hash: dict[int, bytes] = {}

    @property
    def keys(self) -> list[bytes]:
        return list(self._keys_by_hash.values())

    def state(self, key: bytes) -> KeyState:
        return self._states[key][-1]

    def states_since(self, key: bytes, step: int) -> list[KeyState]:
        """Return the key's state at that step, and all later ones."""
        states = self._states[key]
        earlier = [state for state in states if state.since <= step]
        return states[len(earlier) - 1 :]

    def is_retained(self, offset: int) -> bool:
        return offset >= self.trimmed and offset not in self.removed_in

    def retained_of(self, key: bytes) -> list[int]:
        """Return the key's retained offsets, including those of duplicates."""
        offsets = (offset for offset, message in enumerate(self.messages) if message.key == key)
        return list(filter(self.is_retained, offsets))

    def backlog(self) -> Iterator[str]:
        """Describe what the options still ask the leader to remove or forget."""
        for key in self.keys:
            state = self.state(key)
            if self.config.keep_last and len(state.offsets) > self.config.keep_last:
                yield f"{key!r} of {self.where} has {state}, with keep_last={self.config.keep_last}"
            if self.config.forget_keys and state.version is not None and not self.retained_of(key):
                yield f"{key!r} of {self.where} has no message, but is not forgotten"
        if self._size_limit and self._size.clearly_exceeds(self._size_limit):
            yield f"{self.where} retains more than its {self._size_limit} bytes"

    @property
    def _size_limit(self) -> int:
        _, partition = self.where
        return self.config.retained_bytes_share(PartitionNumber(partition))

    def configure(self, config: QueueConfig) -> None:
        self.config = config
        self._note_size()

    def _note_size(self) -> None:
        if self._size_limit:
            self._may_expire_to = max(self._may_expire_to, self._size.floor(self._size_limit))

    def _change(self, key: bytes, offsets: Iterable[int], version: int | None) -> None:
        self._states[key].append(KeyState(self.step, tuple(offsets), version))

    def publish(self, publish: CommittedPublish) -> None:
        self.step += 1
        batch = Batch(publish.data)
        for position, (key, headers) in enumerate(zip(batch.keys(), batch.headers(), strict=True)):
            offset = publish.offsets[position]
            message = WrittenMessage(key, headers.get(MARK_HEADER), position in publish.duplicates)
            self.messages.append(message)
            if not key or message.is_duplicate:
                continue
            state = self.state(key)
            expected = self.conditions.get(message.mark, state.version)
            if expected != state.version:
                raise ViolationError(
                    f"lost update: {self.where} has stored an append at offset {offset} that "
                    f"expects version {expected} of {key!r}, which has {state.version}"
                )
            self._keys_by_hash[key_hash(key)] = key
            self._change(key, (*state.offsets, offset), offset)
        self._size.add(publish)
        self._note_size()

    def trim(self, before: int) -> None:
        justified = max(self.may_trim_to, self._may_expire_to)
        if lost := list(filter(self.is_retained, range(justified, before))):
            raise ViolationError(
                f"expired too early: {self.where} has lost the offsets {lost}, "
                f"which fit in its {self._size_limit} bytes"
            )
        self.step += 1
        self.trimmed = max(self.trimmed, min(before, len(self.messages)))
        for key in self.keys:
            state = self.state(key)
            if state.offsets and state.offsets[0] < self.trimmed:
                self._change(key, filter(self.is_retained, state.offsets), state.version)

    def remove(self, command: RemoveMessages) -> None:
        self.step += 1
        by_key: defaultdict[bytes, list[int]] = defaultdict(list)
        for start, stop in command.ranges:
            for offset in filter(self.is_retained, range(start, stop)):
                by_key[self._check_removal(offset, command.reason)].append(offset)
        for key, offsets in by_key.items():
            self.removed_in |= dict.fromkeys(offsets, self.step)
            state = self.state(key)
            left = tuple(filter(self.is_retained, state.offsets))
            if left != state.offsets[len(state.offsets) - len(left) :]:
                raise ViolationError(f"{self.where} has removed offsets {offsets} of {key!r} before older ones: {left}")
            self._change(key, left, state.version)
            is_deletion = command.reason == KEY_DELETED
            self.effects.add(feature_coverage.DELETION if is_deletion else feature_coverage.SUPERSEDING)

    def _check_removal(self, offset: int, reason: str) -> bytes:
        """Return the message's key, if the reason applies to it."""
        problem = f"a live message was removed as {reason}: offset {offset} of {self.where}"
        key = self.messages[offset].key if offset < len(self.messages) else None
        if not key:
            raise ViolationError(f"{problem} has no key")
        if reason == KEY_DELETED:
            if not any(call.key == key and offset < call.bound for call in self.deletions):
                raise ViolationError(f"{problem} has the key {key!r}, and no call deletes it")
            return key
        keep_last = self.config.keep_last
        if not keep_last or offset in self.state(key).offsets[-keep_last:]:
            raise ViolationError(f"{problem} is among {self.state(key).offsets} of {key!r}, with keep_last={keep_last}")
        return key

    def check_purge(self, command: Sweep) -> None:
        purging = [call for call in self.deletions if call.dead_letters]
        for start, stop in command.ranges:
            for offset in range(start, stop):
                key = self.messages[offset].key
                if not any(call.key == key and offset < call.bound for call in purging):
                    raise ViolationError(f"no call purges the dead letter {offset} of {self.where}")

    def forget(self, command: ForgetKeys) -> None:
        self.step += 1
        for hashed, version in command.rows:
            key = self._keys_by_hash[hashed]
            state = self.state(key)
            if state.version != version:
                continue  # The key was written after the proposal.
            if state.offsets or not self.config.forget_keys:
                raise ViolationError(
                    f"{self.where} has forgotten {key!r}, which has the offsets {state.offsets}, "
                    f"with forget_keys={self.config.forget_keys}"
                )
            self.effects.add(feature_coverage.FORGETTING)
            self._change(key, (), None)


class KeyLogs:
    """Listens to the commits of a cluster. It knows the partitions that are created from then on."""

    def __init__(self) -> None:
        self.logs: dict[tuple[int, int], KeyLog] = {}
        """By queue id and partition, in whichever group they are."""

    def committed(self, entry: Entry, replies: Sequence[object]) -> None:
        """Apply a committed entry to the models, and check it. Raises: ViolationError."""
        for (header, body), reply in zip(commands_of(entry), replies, strict=True):
            if isinstance(reply, RaftqError):
                continue
            if header[0] in _KINDS:
                self._apply(decode(header), reply)
            elif header[0] == PUBLISH and self.logs:
                publish = publish_of(header, body, reply)
                if publish and (publish.queue, publish.partition) in self.logs:
                    self.logs[publish.queue, publish.partition].publish(publish)

    def _apply(self, command: object, reply: Any) -> None:
        match command:
            case commands.Configure() if command.config.index_keys:
                where = (command.queue, command.partition)
                if where not in self.logs:
                    self.logs[where] = KeyLog(where, command.config)
                elif reply.version == command.version:
                    self.logs[where].configure(command.config)
            case Expire() | AgeOut():
                for bound in command.bounds:
                    if (log := self.logs.get((bound.queue, bound.partition))) is not None:
                        log.trim(bound.offset)
            case RemoveMessages() if (command.queue, command.partition) in self.logs:
                self.logs[command.queue, command.partition].remove(command)
            # A sweep is a purge or redrive that runs in steps.
            case Sweep() if command.action == PURGE_DEAD:
                if (log := self.logs.get((command.queue, command.partition))) is not None:
                    log.check_purge(command)
            case ForgetKeys() if (command.queue, command.partition) in self.logs:
                self.logs[command.queue, command.partition].forget(command)


class KeyCall:
    """Checks one call to one partition. Create it just before the call begins.

    Every method raises ViolationError.

    The committed log orders all writes, removals, trims and forgotten keys, so `KeyLog` knows each state that a
    key has had. No search for an order is needed.

    Rules

    1. A key read, and the version in a conflict, show the key as it was at one instant during the call.
    2. When `delete_key` returns, the key has nothing left below the bound. It counts no more than it has removed.
    3. A reader from the start gets every message that is retained all the while it reads, in order, and none
       that was removed before.
    4. Such a reader also gets some message of each key that is never without one, unless the log is trimmed.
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
