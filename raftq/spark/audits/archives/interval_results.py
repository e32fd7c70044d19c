"""Checks the intervals of a log archive in an audit's tasks, reusing the results that earlier audits have saved in it.

The archive consists of intervals: a Raft group's snapshot and the entries after it. `archive_audit` takes their results
from here as one stream, in log order.

Planning sorts each part (the audited range of an interval) into one of three kinds:

    damaged   Its file of offsets is missing or altered, which is already its outcome.
    pending   A task must read it, because it has no saved result or its files have changed since.
    current   Its saved result stands.

Planning discards the saved results that it loads, and `stream` loads them again, a few at a time.
Otherwise the driver's memory would grow with the archive.

A task turns damage into a result instead of an error. The checks themselves are in `audits.intervals`.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from raftq.archive.record_format import ArchivedInterval
from raftq.archive.repository import check_recorded, is_missing
from raftq.base.ids import METADATA_GROUP
from raftq.copies.backup.store import Store
from raftq.errors import Corrupted, RaftqError
from raftq.spark.archived_logs.interval_parts import IntervalPart, PartKey
from raftq.spark.audits.intervals import IntervalSummary, check_interval
from raftq.spark.task_runner import TaskRunner

_FOLDER: Final = "audits"
_RESULT_NAME: Final = re.compile(r"\d+-\d+")
_HASH_BYTES: Final = 32

_THREADS: Final = 16


class IntervalOutcome(NamedTuple):
    """An encoded summary, or the problem that prevented one. A part that cannot be decrypted has neither."""

    summary: bytes = b""
    problem: str = ""
    is_missing: bool = False
    """Whether the problem is an absent file, which leaves a gap. An altered file fails the audit."""

    @classmethod
    def of(cls, error: Corrupted) -> "IntervalOutcome":
        return cls(problem=str(error), is_missing=is_missing(error))


def check_part(part: IntervalPart, saved: bytes | None) -> IntervalOutcome:
    """Check a part, possibly on an executor. With a `saved` summary, only its files' checksums are verified.

    Raises: InvalidArgument if this process cannot see the archive.
    """
    repository = part.repository
    interval = part.interval
    try:
        check_recorded(interval)
        if saved is not None or part.is_locked:
            for file in interval.files:
                repository.verified_bytes(file)
            return IntervalOutcome(summary=b"" if saved is None else saved)
        if interval.snapshot and part.group == METADATA_GROUP:
            # The checks do not replay the metadata group, so nothing else would verify its snapshot.
            part.snapshot()
        return IntervalOutcome(summary=check_interval(part).encode())
    except Corrupted as error:
        part.check_archive_is_visible()
        return IntervalOutcome.of(error)


class CachedResult(NamedTuple):
    """What the cache knows about a part, which is the audited range of an interval."""

    summary: bytes | None = None
    """None if there is no usable result."""
    is_current: bool = False
    """Whether none of the part's files has been written or removed since, so that none need be read."""


class ResultCache:
    """The saved results of one archive.

    A result that this audit has saved itself counts even where earlier ones are not trusted, as long as
    its bytes are unchanged.

    There is one result for each interval, which is a Raft group's snapshot and the entries after it. Its file,
    `audits/GROUP-NUMBER`, contains:

        32 bytes  the hash of what was checked: the interval's bounds and the checksums of its files
        32 bytes  the hash of those files' versions, which the store changes at every write
        the rest  the encoded summary; empty if the interval is encrypted and there was no passphrase

    If the first hash differs, the interval has grown or been cut, and is checked again. If only the second
    differs, as after the archive was copied, the summary is still valid once the files match their checksums.

    Args:
        store: The archive.
        versions: The version of each of the intervals' files. They must be listed before any file is
            read, or a change between the read and the listing would be saved as checked.
        is_trusted: Says whether an earlier audit's result for an interval counts.
    """

    def __init__(
        self, store: Store, versions: Mapping[str, str], is_trusted: Callable[[ArchivedInterval], bool]
    ) -> None:
        self.problem = ""
        """Why results cannot be saved, as in a read-only archive. The audit goes on without saving."""
        self._is_trusted = is_trusted
        self._store = store
        self._versions = versions
        self._stored_names = {f"{_FOLDER}/{name}" for name in store.names(_FOLDER) if _RESULT_NAME.fullmatch(name)}
        self._own_digests: dict[str, bytes] = {}
        """The SHA-256 of each result that this audit has saved."""

    def load(self, part: IntervalPart) -> CachedResult:
        data = self._read_if_trusted(part.interval)
        content_hash = _content_hash(part)
        if not data.startswith(content_hash):
            return CachedResult()
        summary = data[2 * _HASH_BYTES :]
        # An empty summary was saved without the passphrase. An audit that has it must check the entries.
        is_usable = IntervalSummary.decode(summary) is not None if summary else part.is_locked
        if not is_usable:
            return CachedResult()
        files = part.interval.files
        are_files_present = all(file.inline or file.name in self._versions for file in files)
        are_versions_same = data.startswith(content_hash + self._versions_hash(part))
        return CachedResult(summary=summary, is_current=are_files_present and are_versions_same)

    def _read_if_trusted(self, interval: ArchivedInterval) -> bytes:
        """The bytes of the interval's saved result, or no bytes if it has none that counts."""
        name = _result_name(interval)
        is_trusted = self._is_trusted(interval)
        may_count = is_trusted or name in self._own_digests
        if may_count and name in self._stored_names:
            with suppress(FileNotFoundError, PermissionError):
                data = self._store.read(name)
                if is_trusted or sha256(data).digest() == self._own_digests[name]:
                    return data
        return b""

    def save(self, part: IntervalPart, outcome: IntervalOutcome) -> None:
        if self.problem:
            return
        name = _result_name(part.interval)
        if outcome.problem:
            # Damage erases the earlier result, or the next audit would use that and pass again.
            data = b""
        else:
            data = _content_hash(part) + self._versions_hash(part) + outcome.summary
        try:
            self._store.write(name, data)
        except (RaftqError, OSError) as error:
            self.problem = str(error)
        else:
            self._stored_names.add(name)
            self._own_digests[name] = sha256(data).digest()

    def forget_own(self) -> None:
        """From now on, treat the results that this audit has saved so far like those of earlier audits."""
        self._own_digests.clear()

    def keep_only(self, intervals: Iterable[ArchivedInterval]) -> None:
        """Delete the results of all other intervals, if the store allows it."""
        unused = sorted(self._stored_names.difference(map(_result_name, intervals)))
        if unused:
            with suppress(RaftqError, OSError):
                self._store.delete_all(unused)

    def _versions_hash(self, part: IntervalPart) -> bytes:
        return _hash([self._versions.get(file.name) for file in part.interval.files])


def _result_name(interval: ArchivedInterval) -> str:
    return f"{_FOLDER}/{interval.group}-{interval.number:08}"


def _content_hash(part: IntervalPart) -> bytes:
    """Hash everything that the part's summary depends on."""
    interval = part.interval
    digests = [file.digest for file in interval.files]
    return _hash((part.group, part.start, interval.end, part.last, digests, interval.lacks_record))


def _hash(value: object) -> bytes:
    return sha256(msgspec.json.encode(value)).digest()


class IntervalResults:
    """The results of the intervals of one audit, whether saved or new.

    Construction plans the work, which needs no Spark. Methods raise what the store raises.
    """

    def __init__(self, parts: Sequence[IntervalPart], cache: ResultCache) -> None:
        self.parts = parts
        self.pending: dict[PartKey, IntervalPart] = {}
        """The parts that must be read."""
        self.audited_count = 0
        """How many parts were checked so far, and not only compared with their checksums."""
        self._cache = cache
        self._damaged: dict[PartKey, IntervalOutcome] = {}
        with ThreadPoolExecutor(_THREADS) as pool:
            for part, damage in zip(parts, pool.map(_check_offsets_file, parts), strict=True):
                if damage is not None:
                    self._damaged[part.key] = damage
            intact = [part for part in parts if part.key not in self._damaged]
            for part, is_current in zip(intact, pool.map(self._is_current, intact), strict=True):
                if not is_current:
                    self.pending[part.key] = part

    def _is_current(self, part: IntervalPart) -> bool:
        return self._cache.load(part).is_current

    def stream(
        self, tasks: TaskRunner, progress: Callable[[str, int], None]
    ) -> Iterator[tuple[IntervalPart, IntervalOutcome]]:
        """Yield every part with its outcome, in the order of `parts`, and save the new outcomes."""
        # Both sources of outcomes are lazy and in the order of `parts`, so the loop takes the next of either.
        new_outcomes = tasks.stream(map(self._task, self.pending.values()))
        done = 0
        with ThreadPoolExecutor(_THREADS) as pool:
            not_current = self.pending.keys() | self._damaged.keys()
            windows = tasks.windows(part for part in self.parts if part.key not in not_current)
            saved_results = (saved for window in windows for saved in pool.map(self._cache.load, window))
            for part in self.parts:
                if part.key in self._damaged:
                    outcome = self._damaged[part.key]
                elif part.key in self.pending:
                    progress("reading intervals", done)
                    outcome = next(new_outcomes)
                    done += 1
                    self._cache.save(part, outcome)
                else:
                    outcome = self._outcome_of_saved(part, next(saved_results), tasks)
                yield part, outcome
        progress("joining intervals", done)

    def _outcome_of_saved(self, part: IntervalPart, saved: CachedResult, tasks: TaskRunner) -> IntervalOutcome:
        if saved.is_current:
            assert saved.summary is not None, "only a usable result is current"
            return IntervalOutcome(summary=saved.summary)
        # Another audit has replaced the saved result since the planning.
        (outcome,) = tasks.run([self._task(part)])
        return outcome

    def _task(self, part: IntervalPart) -> Callable[[], IntervalOutcome]:
        saved_summary = self._cache.load(part).summary
        if saved_summary is None:
            self.audited_count += 1
        return partial(check_part, part, saved_summary)


def _check_offsets_file(part: IntervalPart) -> IntervalOutcome | None:
    """Return the damage, if any. The file is added when the interval ends, so no saved result covers it."""
    file = part.interval.offsets_file
    if file is not None:
        try:
            part.repository.verified_bytes(file)
        except Corrupted as error:
            return IntervalOutcome.of(error)
    return None
