"""Commits an archiver's work to the archive, as records and drafts.

A step is one change, such as "group 3 has these new entries". Every few seconds, a commit stores the new
steps in one file. A *record* is a permanent link of the archive's hash chain. Every audit reads all records,
so they are kept few, and most commits write a *draft* instead:

    record 7 <- draft <- draft <- draft
        ^
    record 8     has the steps of those drafts, which are then deleted

A draft also holds small runs of log entries inline, which the next record stores as one file for each
interval (a group's snapshot and the entries after it). So an entry is uploaded at most twice, and a slow
queue does not leave a file for every commit.

The tip is the newest record or draft. The head is a replaceable file with the result of all records, which
spares a start from reading them all.

Rules:

1. The tip is read back before every change. If it is not there, the volume was swapped or rolled back, and a
   write or a deletion would damage some other archive.
2. Records and drafts are created only if their name is free, so two archivers cannot both extend the chain.
3. A record links to the previous record, never to a draft, or deleting the drafts would break the chain.
4. Files are deleted only after a record has pruned them. With the prune in a mere draft, the chain would
   still name files that are gone.
5. A store that refuses to delete or replace files, for lack of permission say, must not stop the copying.
6. Drafts that could not be deleted are deleted once the store allows it. They hold messages, and no prune names them.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.archive import format as formats
from raftq.archive.chain import ChainTip, RecordChain, is_unchanged
from raftq.archive.format import (
    ArchiveFile,
    ArchiveOrigin,
    ArchiveRecord,
    ArchiveStep,
    EntriesAdded,
    FileKind,
    IntervalsPruned,
    PruneNotice,
)
from raftq.archive.merging import merge_steps
from raftq.archive.repository import ArchiveRepository
from raftq.base.env import Clock
from raftq.base.env.offload import offload
from raftq.base.ids import GroupId, Index
from raftq.base.limits import KIB, MIB, SECOND
from raftq.errors import AccessDenied, Busy, InvalidArgument

REFUSALS: Final = (AccessDenied, InvalidArgument, PermissionError)
"""What a store raises if it may not delete or replace a file."""
_CHECK_VALID_US: Final = SECOND
"""Uploads within this time share one check of the tip, which costs two reads.

If the volume is swapped meanwhile, it only gains files that none of its records name.
"""
_HEAD_BYTES_PER_RECORD: Final = 32 * KIB
"""The head is rewritten only if it costs at most this much for each record since its last version.

It grows with the archive, so at a fixed rate the bytes uploaded for it would grow quadratically.
"""


class JournalPace(NamedTuple):
    """How often the journal writes."""

    idle_us: int = 60 * SECOND
    """After this long without steps, an empty draft shows that the archiver runs and nothing is missing."""
    record_us: int = 600 * SECOND
    """The average time between records, once the `spare_records` are used up."""
    spare_records: int = 60
    """How many records a run may write ahead of that pace, so that a short run's digest does not lag."""
    drafts_max: int = 120
    """This many drafts force a record, because a reader must fetch them one after another."""
    inline_bytes_max: int = 32 * MIB
    """More inline bytes than this, in all drafts together, force a record. A reader holds them in memory."""
    records_per_head: int = 50
    """After this many records, the head is due to be rewritten."""


class JournalCommit(NamedTuple):
    """What a commit has made durable."""

    steps: list[ArchiveStep]
    ends: dict[GroupId, Index]
    """The index of each group's last archived entry."""
    until: int
    """The log time up to which all groups are archived."""


class JournalPosition(NamedTuple):
    """How far an archive is committed. It moves back only if the store loses files."""

    records: int
    drafts: int
    """How many drafts follow the newest record."""

    def is_before(self, other: "JournalPosition") -> bool:
        if self.records != other.records:
            return self.records < other.records
        return self.drafts < other.drafts


class Journal:
    """The writing end of an archive. Several groups' tasks add steps to it and commit at the same time.

    Methods raise what the store raises, and Busy if the store no longer holds what was last written.

    Args:
        repository: The archive.
        chain: What it holds.
        origin: For the new records.
        writer: The name of this archiver's lock.
        pace: How often to write.
        clock: For the pace, and for the records' times.
        warn: Is told if the head cannot be replaced.
    """

    def __init__(
        self,
        repository: ArchiveRepository,
        chain: RecordChain,
        origin: ArchiveOrigin,
        *,
        writer: str,
        pace: JournalPace,
        clock: Clock,
        warn: Callable[[str], None],
    ) -> None:
        self.contents = chain.contents()
        """What the archive holds, including the steps that are not committed yet."""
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
        """What the records alone add up to."""
        self._tip = chain.tip
        # A restatement is a record that rebuilds the archive from nothing, after damage.
        self._needs_restatement = chain.needs_restatement
        # The reader presents an archive of format 1 as one draft, which is no file in the store.
        self._stored_drafts = 0 if chain.is_version_1 else len(chain.drafts)
        self._drafted_steps = [step for draft in chain.drafts for step in draft.steps]
        self._uncommitted: list[ArchiveStep] = []
        self._tip_lock = asyncio.Lock()
        """Held to move or check the tip.

        A check during a commit would take the new file for another archiver's.
        """
        self._opened_at = clock.monotonic()
        self._written_at = self._opened_at
        self._checked_at: int | None = None
        self._records_written = 0
        self._last_head_record = chain.head_number
        """The number of the record for which the head was last written, or refused."""
        self._must_rebuild_head = chain.head_number == 0
        """Whether the stored head is missing, damaged or of format 1."""
        self._head_bytes = 0
        self._has_left_drafts = False
        """Whether a deletion of drafts has failed, and those may still be there."""

    @property
    def position(self) -> JournalPosition:
        return JournalPosition(records=self._recorded.number, drafts=self._stored_drafts)

    @property
    def may_record(self) -> bool:
        """Whether a record now keeps to the pace."""
        elapsed = self._clock.monotonic() - self._opened_at
        allowed = self._pace.spare_records + elapsed // self._pace.record_us
        return self._records_written < allowed

    async def resume(self, sizes: dict[str, int]) -> None:
        """Take up the deletions that a killed run has left. `sizes` has every file in the store."""
        self._head_bytes = sizes.get(formats.HEAD, 0)
        self.undeleted = [name for name in self._recorded.pruned_files if name in sizes]
        await offload(self._delete_drafts, _replaced_drafts(sizes))

    def require_level(self, level: int) -> None:
        """From the next commit on, tools below this feature level refuse the archive."""
        if level > self.contents.origin.level:
            self.contents.origin = replace(self.contents.origin, level=level)

    def add(self, step: ArchiveStep) -> None:
        self.contents.apply(step)
        self._uncommitted.append(step)

    async def put(self, group: GroupId, number: int, kind: FileKind, data: bytes) -> ArchiveFile:
        """Store a file of interval `number`. It becomes part of the archive once a committed step names it."""
        async with self._tip_lock:
            now = self._clock.monotonic()
            if self._checked_at is None or now - self._checked_at >= _CHECK_VALID_US:
                await offload(self._check_tip)
                self._checked_at = now
        # The upload does not move the tip, so groups can upload in parallel.
        return await offload(self._repository.put, group, number, kind, data)

    async def commit(self, *, is_final: bool = False) -> JournalCommit:
        """Store the steps that were added. A final commit writes a record, so that a digest covers them all."""
        async with self._tip_lock:
            # Other groups go on adding steps during the write. Those stay for the next commit, and must not
            # be reported as durable, or the nodes could compact entries that a kill then loses.
            committed = JournalCommit(
                steps=list(self._uncommitted),
                ends={group: log.current.end.index for group, log in self.contents.logs.items()},
                until=self.contents.until,
            )
            steps = committed.steps
            if is_final or self._needs_record(steps):
                await offload(self._write_record, self._next_record(steps))
                del self._uncommitted[: len(steps)]
                self._free_inline_pieces()
                await offload(self._tidy_after_record, is_final)
            elif steps or self._clock.monotonic() - self._written_at >= self._pace.idle_us:
                await offload(self._write_draft, self._next_record(steps))
                del self._uncommitted[: len(steps)]
            return committed

    async def delete_pruned(self) -> None:
        """Delete the files in `undeleted`. A refusal is raised, and the caller decides when to try again."""
        async with self._tip_lock:
            await offload(self._delete_pruned)

    async def delete_strays(self, names: Sequence[str]) -> None:
        """Delete files that no record names. A refusal is raised."""
        async with self._tip_lock:
            await offload(self._check_tip)
            await offload(self._store.delete_all, names)

    def _needs_record(self, steps: Sequence[ArchiveStep]) -> bool:
        if self._records_written == 0:
            # A damaged draft from an earlier run may occupy the next draft's name. A record starts new names.
            return True
        if _has_prune(steps):
            return True
        unrecorded = [*self._drafted_steps, *steps]
        additions = (step for step in unrecorded if isinstance(step, EntriesAdded))
        inline_bytes = sum(len(file.inline) for step in additions for file in step.files)
        has_many_drafts = self._stored_drafts >= self._pace.drafts_max
        if has_many_drafts or inline_bytes > self._pace.inline_bytes_max:
            return True
        # An idle archive needs no record: an empty draft shows that it is still complete.
        return bool(unrecorded) and self.may_record

    def _next_record(self, steps: Sequence[ArchiveStep]) -> ArchiveRecord:
        """The next record, with these steps. A draft has the same form, so `_write_draft` takes it too."""
        contents = self.contents
        return ArchiveRecord(
            number=self._recorded.number + 1,
            previous=self._recorded.digest,
            origin=contents.origin,
            written_at=self._clock.wall(),
            writer=self._writer,
            listing=contents.listing,  # The groups that the cluster has.
            # The log time up to which each group is archived.
            untils={group: log.until for group, log in contents.logs.items()},
            steps=tuple(steps),
        )

    def _free_inline_pieces(self) -> None:
        """Rebuild `contents` on the new record, in which files have replaced the entries that were in memory."""
        contents = self._recorded.copy()
        for step in self._uncommitted:
            contents.apply(step)
        # The feature level, the listing and the times are not steps, and may have advanced during the write.
        contents.origin = self.contents.origin
        contents.listing = self.contents.listing
        for group, log in contents.logs.items():
            log.until = self.contents.logs[group].until
        self.contents = contents

    def _write_draft(self, draft: ArchiveRecord) -> None:
        assert self._tip is not None, "a run begins with a record"
        name = formats.draft_name(draft.number, self._recorded.digest, self._stored_drafts + 1)
        # Unlike a record, a draft links to the tip, which may be another draft.
        draft = replace(draft, previous=self._tip.digest)
        data = formats.encode(draft, is_compressed=True, version=draft.origin.format_version)
        self._append(name, data)
        self._stored_drafts += 1
        self._drafted_steps += draft.steps

    def _write_record(self, record: ArchiveRecord) -> None:
        # Merging uploads files, so it needs a check of its own. It can take long, so `_append` checks again.
        self._check_tip()
        steps = merge_steps(self._repository, [*self._drafted_steps, *record.steps])
        # If an earlier record is damaged, this one repeats all that is still known, so that later digests
        # do not depend on the broken part of the chain.
        restated_steps = self._recorded.restatement() if self._needs_restatement else []
        record = replace(
            record, steps=(*restated_steps, *steps), drafts=self._stored_drafts, restates=self._needs_restatement
        )
        data = formats.encode(record, version=record.origin.format_version)
        digest = self._append(formats.record_name(record.number), data)
        self._recorded.advance_to(record, digest)
        self._stored_drafts = 0
        self._drafted_steps = []
        self._needs_restatement = False
        self._records_written += 1
        if _has_prune(steps):
            self.undeleted = list(self._recorded.pruned_files)

    def _append(self, name: str, data: bytes) -> str:
        """Create the file that becomes the tip, and return its digest."""
        self._check_tip()
        try:
            self._store.create(name, data)
        except FileExistsError:
            raise Busy(f"another archiver has written {self._store}/{name}") from None
        self._tip = ChainTip(name=name, digest=formats.digest_of(data))
        self._written_at = self._clock.monotonic()
        return self._tip.digest

    def _check_tip(self) -> None:
        if not is_unchanged(self._repository, self._tip, self._recorded.number + 1):
            raise Busy(
                f"{self._store} no longer ends where this archiver left it: it was replaced or "
                "rolled back, or another archiver writes to it"
            )

    def _tidy_after_record(self, is_final: bool) -> None:
        self._delete_drafts(self._recorded.replaced_drafts)
        is_first_record = self._records_written == 1
        rebuilds_now = self._must_rebuild_head and is_first_record
        records_since_head = self._recorded.number - self._last_head_record
        is_due = is_final or records_since_head >= self._pace.records_per_head
        is_within_budget = self._head_bytes <= records_since_head * _HEAD_BYTES_PER_RECORD
        if rebuilds_now or (is_due and is_within_budget):
            self._write_head()

    def _write_head(self) -> None:
        version = self._recorded.origin.format_version
        data = formats.encode(self._recorded, is_compressed=True, version=version)
        self._check_tip()
        try:
            if self._must_rebuild_head:
                # Many copying tools list all files first, and fetch them later. If the first prune came in between,
                # such a copy would lack both the pruned files and the notice. So the notice exists from the start.
                self._write_prune_notice()
            self._store.write(formats.HEAD, data)
            self._must_rebuild_head = False
        except REFUSALS as error:
            self._warn(f"{formats.HEAD} was not replaced, so a start reads more records: {error}")
        # A refusal counts too, or every later record would try again and warn again.
        self._last_head_record = self._recorded.number
        self._head_bytes = len(data)

    def _delete_drafts(self, names: Sequence[str]) -> None:
        """Delete these drafts, which ascend, and any that an earlier failure has left."""
        if not names:
            return
        had_left_drafts = self._has_left_drafts
        self._has_left_drafts = True
        self._check_tip()
        # Credentials that may not delete are supported. Readers ignore the drafts that stay behind.
        with suppress(*REFUSALS):
            # The newest goes first, so that a reader or a copy never finds a draft after a missing one.
            for name in reversed(names[-self._pace.drafts_max :]):
                self._store.delete(name)
            older = names[: -self._pace.drafts_max]
            if had_left_drafts:
                older = _replaced_drafts({name for name, _size in self._store.walk()})
            self._store.delete_all(older)
            self._has_left_drafts = False

    def _delete_pruned(self) -> None:
        if not self.undeleted:
            return
        self._check_tip()
        # The notice comes first. A reader that took the records before the prune, and then misses a file,
        # needs it to tell the prune from a loss.
        self._write_prune_notice()
        self._store.delete_all(self.undeleted)
        self.undeleted = []

    def _write_prune_notice(self) -> None:
        recorded = self._recorded
        notice = PruneNotice(origin=recorded.origin, number=recorded.number, firsts=recorded.firsts)
        self._store.write(formats.NEWEST_PRUNE, formats.encode(notice))


def _replaced_drafts(names: Collection[str]) -> list[str]:
    """The drafts among these files whose record is among them too, ascending. A lost record's drafts are evidence."""
    drafts = (match for match in map(formats.DRAFT_NAME.fullmatch, names) if match is not None)
    return sorted(draft.string for draft in drafts if formats.record_name(int(draft["number"])) in names)


def _has_prune(steps: Sequence[ArchiveStep]) -> bool:
    return any(isinstance(step, IntervalsPruned) for step in steps)
