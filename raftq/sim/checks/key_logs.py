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
7. A log loses its oldest messages only to a trim, or once its retained ones exceed `retain_bytes` (`log_size.py`).
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftq.base.batch import PUBLISH, Batch, key_hash
from raftq.base.endings import KEY_DELETED
from raftq.base.ids import PartitionNumber
from raftq.broker.queue import commands
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.commands.removal import ForgetKeys, RemoveMessages
from raftq.broker.queue.commands.retention import AgeOut, Expire
from raftq.broker.queue.commands.sweep import PURGE_DEAD, Sweep
from raftq.broker.queue.config import QueueConfig
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.log.raft.entry import commands as commands_of
from raftq.past.accounting.times import NEVER
from raftq.sim.checks import coverage
from raftq.sim.checks.history import CommittedPublish, publish_of
from raftq.sim.checks.log_size import LogSize
from raftq.sim.checks.replication import ViolationError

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
        """Those of `coverage.EFFECTS` that its commands have had."""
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
            self.effects.add(coverage.DELETION if is_deletion else coverage.SUPERSEDING)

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
            self.effects.add(coverage.FORGETTING)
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
