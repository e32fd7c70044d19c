"""Appends records to an archive.

Records are never deleted and every audit reads them all, so one for each round would be too many. Between
records, a commit is a *draft*. A draft also holds small pieces of the logs, which the next record stores as
one file for each interval. So an entry is uploaded at most twice, and a trickle leaves few files.
"""

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.archive import format as formats
from raftq.archive import version_1
from raftq.archive.chain import Chain, Tip, is_unchanged
from raftq.archive.format import Added, File, FileKind, Origin, Pruned, PruneNotice, Record, Step
from raftq.archive.merging import merge_steps
from raftq.archive.repository import ArchiveRepository
from raftq.env import Clock
from raftq.env.offload import offload
from raftq.errors import AccessDenied, Busy, InvalidArgument
from raftq.ids import GroupId, Index
from raftq.limits import KIB, MIB, SECOND

REFUSALS: Final = (AccessDenied, InvalidArgument, PermissionError)
"""What a store raises if it may not delete or replace a file."""
_CHECK_LASTS_MICROS: Final = SECOND
"""The files of one round share a check of the store. At worst, they land in a volume that ignores them."""
_HEAD_BYTES_PER_RECORD: Final = 32 * KIB
"""The head grows with the archive, so a large one is rewritten only after many records."""


class Pace(NamedTuple):
    """How often the journal writes."""

    idle_micros: int = 60 * SECOND
    """Without new steps, a draft only shows that the archive is still complete."""
    record_micros: int = 600 * SECOND
    """The average time between records, once `spare_records` have been written."""
    spare_records: int = 60
    drafts_max: int = 120
    inline_bytes_max: int = 32 * MIB
    """In all drafts together, which a reader holds in memory."""
    records_per_head: int = 50


class Committed(NamedTuple):
    """The steps that a commit has stored, the last entry of each group, and `Contents.until`."""

    steps: list[Step]
    ends: dict[GroupId, Index]
    until: int


class Journal:
    """`contents` includes the steps that are not committed yet.

    Methods raise what the store raises, and Busy if the store no longer holds what was last written.

    Args:
        repository: The archive.
        chain: What it holds.
        origin: For the new records.
        writer: The name of this archiver's lock.
        pace: How often to write.
        clock: For that, and for the records' times.
        warn: Told of files that cannot be deleted or replaced.
    """

    def __init__(
        self,
        repository: ArchiveRepository,
        chain: Chain,
        origin: Origin,
        *,
        writer: str,
        pace: Pace,
        clock: Clock,
        warn: Callable[[str], None],
    ) -> None:
        self.contents = chain.contents()
        self.contents.origin = origin
        self.undeleted: list[str] = []
        """The files of the newest prune that are still there."""
        self._repository = repository
        self._store = repository.store
        self._writer = writer
        self._pace = pace
        self._clock = clock
        self._warn = warn
        self._recorded = chain.recorded.copy()
        self._tip = chain.tip
        self._needs_restatement = chain.needs_restatement
        self._drafts = 0 if chain.is_version_1 else len(chain.drafts)
        """How many are stored. That of an archive of format 1 was only made up by its reader."""
        self._drafted = [step for each in chain.drafts for step in each.steps]
        self._uncommitted: list[Step] = []
        self._committing = asyncio.Lock()
        self._opened_at = self._written_at = clock.monotonic()
        self._checked_at: int | None = None
        self._records_written = 0
        self._head_number = chain.head_number
        self._is_head_bad = chain.head_number == 0
        self._head_bytes = 0
        self._may_delete_drafts = True

    @property
    def position(self) -> tuple[int, int]:
        """The numbers of records and of drafts. It only rises."""
        return self._recorded.number, self._drafts

    @property
    def may_record(self) -> bool:
        """Whether a record now keeps to the pace."""
        elapsed = self._clock.monotonic() - self._opened_at
        allowed = self._pace.spare_records + elapsed // self._pace.record_micros
        return self._records_written < allowed

    async def resume(self, sizes: dict[str, int]) -> None:
        """Finish what a killed run has begun. `sizes` lists the store."""
        self._head_bytes = sizes.get(formats.HEAD, 0)
        self.undeleted = [each for each in self._recorded.pruned_files if each in sizes]
        await offload(self._delete_drafts, sizes)
        if self.contents.origin.was_version_1 and version_1.BARRIER not in sizes:
            await offload(self._check)
            await offload(version_1.bar_old_archivers, self._store)

    def add(self, step: Step) -> None:
        self.contents.apply(step)
        self._uncommitted.append(step)

    async def put(self, group: GroupId, number: int, kind: FileKind, data: bytes) -> File:
        """Store a file, for a step that names it."""
        async with self._committing:
            now = self._clock.monotonic()
            if self._checked_at is None or now - self._checked_at >= _CHECK_LASTS_MICROS:
                await offload(self._check)
                self._checked_at = now
        return await offload(self._repository.put, group, number, kind, data)

    async def commit(self, *, is_final: bool = False) -> Committed:
        """Store the steps that were added. A final commit leaves no drafts."""
        async with self._committing:
            steps, until = list(self._uncommitted), self.contents.until
            ends = {group: log.current.end.index for group, log in self.contents.logs.items()}
            if is_final or self._needs_record(steps):
                await offload(self._write_record, self._next(steps))
                del self._uncommitted[: len(steps)]
                self._release_inline_pieces()
                await offload(self._tidy, is_final)
            elif steps or self._clock.monotonic() - self._written_at >= self._pace.idle_micros:
                await offload(self._write_draft, self._next(steps))
                del self._uncommitted[: len(steps)]
            return Committed(steps, ends, until)

    async def delete_pruned(self) -> None:
        """Delete `undeleted`."""
        async with self._committing:
            await offload(self._delete_pruned)

    def _needs_record(self, steps: Sequence[Step]) -> bool:
        # A run begins with a record, because a damaged draft may have the name of the next one.
        if self._records_written == 0 or any(isinstance(each, Pruned) for each in steps):
            return True
        unrecorded = [*self._drafted, *steps]
        files = (file for each in unrecorded if isinstance(each, Added) for file in each.files)
        inline_bytes = sum(len(each.inline) for each in files)
        is_full = (
            self._drafts >= self._pace.drafts_max or inline_bytes > self._pace.inline_bytes_max
        )
        if is_full:
            return True
        # A draft without steps is enough to show that an idle archive is still complete.
        return bool(unrecorded) and self.may_record

    def _next(self, steps: Sequence[Step]) -> Record:
        contents = self.contents
        return Record(
            number=self._recorded.number + 1,
            previous=self._recorded.digest,
            origin=contents.origin,
            written_at=self._clock.wall(),
            writer=self._writer,
            listing=contents.listing,
            untils={group: log.until for group, log in contents.logs.items()},
            steps=tuple(steps),
        )

    def _release_inline_pieces(self) -> None:
        """Rebuild `contents` on the new record, in which files have replaced the pieces that were in memory."""
        contents = self._recorded.copy()
        for step in self._uncommitted:
            contents.apply(step)
        contents.listing = self.contents.listing
        for group, log in contents.logs.items():
            log.until = self.contents.logs[group].until
        self.contents = contents

    def _write_draft(self, draft: Record) -> None:
        assert self._tip is not None, "a run begins with a record"
        name = formats.draft_name(draft.number, self._recorded.digest, self._drafts + 1)
        draft = replace(draft, previous=self._tip.digest)
        self._append(name, formats.encode(draft, is_compressed=True))
        self._drafts += 1
        self._drafted += draft.steps

    def _write_record(self, record: Record) -> None:
        self._check()
        steps = merge_steps(self._repository, [*self._drafted, *record.steps])
        restates = self._needs_restatement
        earlier = self._recorded.restatement() if restates else []
        record = replace(record, steps=(*earlier, *steps), drafts=self._drafts, restates=restates)
        digest = self._append(formats.record_name(record.number), formats.encode(record))
        self._recorded.link(record, digest)
        self._drafts, self._drafted = 0, []
        self._needs_restatement = False
        self._records_written += 1
        if any(isinstance(each, Pruned) for each in steps):
            self.undeleted = list(self._recorded.pruned_files)

    def _append(self, name: str, data: bytes) -> str:
        """Returns the file's digest."""
        self._check()
        try:
            self._store.create(name, data)
        except FileExistsError:
            raise Busy(f"another archiver has written {self._store}/{name}") from None
        self._tip = Tip(name, formats.digest_of(data))
        self._written_at = self._clock.monotonic()
        return self._tip.digest

    def _check(self) -> None:
        """Precedes every change, so that nothing is written to or deleted from another volume or archive."""
        if not is_unchanged(self._repository, self._tip, self._recorded.number + 1):
            raise Busy(
                f"{self._store} no longer ends where this archiver left it: it was replaced or "
                "rolled back, or another archiver writes to it"
            )

    def _tidy(self, is_final: bool) -> None:
        """Runs right after a record is written."""
        self._delete_drafts(self._recorded.replaced_drafts)
        records_since_head = self._recorded.number - self._head_number
        is_due = is_final or records_since_head >= self._pace.records_per_head
        is_cheap = self._head_bytes <= records_since_head * _HEAD_BYTES_PER_RECORD
        is_first_record = self._records_written == 1
        if (self._is_head_bad and is_first_record) or (is_due and is_cheap):
            self._write_head()

    def _write_head(self) -> None:
        data = formats.encode(self._recorded, is_compressed=True)
        self._check()
        try:
            if self._is_head_bad:
                self._write_companions_of_head()
            self._store.write(formats.HEAD, data)
            self._is_head_bad = False
        except REFUSALS as error:
            self._warn(f"{formats.HEAD} was not replaced, so a start reads more records: {error}")
        self._head_number, self._head_bytes = self._recorded.number, len(data)

    def _write_companions_of_head(self) -> None:
        if self._recorded.origin.was_version_1:
            version_1.retire_catalog(self._store)
        # A copy that lists its files first takes the notice of a prune only if that file exists by then.
        self._write_prune_notice()

    def _delete_drafts(self, present: Container[str]) -> None:
        names = [each for each in self._recorded.replaced_drafts if each in present]
        if not (names and self._may_delete_drafts):
            return
        self._check()
        try:
            # The newest goes first, so that a reader or a copy never finds a draft after a missing one.
            for name in reversed(names):
                self._store.delete(name)
        except REFUSALS:
            self._may_delete_drafts = False

    def _delete_pruned(self) -> None:
        if not self.undeleted:
            return
        self._check()
        self._write_prune_notice()
        self._store.delete_all(self.undeleted)
        self.undeleted = []

    def _write_prune_notice(self) -> None:
        recorded = self._recorded
        notice = PruneNotice(recorded.origin, recorded.number, recorded.firsts)
        self._store.write(formats.NEWEST_PRUNE, formats.encode(notice))
