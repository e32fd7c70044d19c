"""Seeded mishandling of a log archive, against a model: only expired files go, and no damaged archive passes."""

import math
import random
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit
from support.archive_world import DyingStore, archive, archiver, catch_up, contents, work
from support.server_world import SECOND, ServerCluster
from support.small_segments import SMALL

from raftq.archive.contents import ArchiveContents
from raftq.archive.format import HEAD, ArchiveRecord, IntervalsPruned, decode, digest_of
from raftq.archive.journal import JournalPace
from raftq.past.cluster import parse_entries

KEEP_SECONDS = 40
BODY_START = b"1391b51f32d9"
"""Every message of `work` begins with it."""


@dataclass
class Volume:
    """The files of a destination, and what is known about them."""

    files: dict = field(default_factory=dict)
    digests: list = field(default_factory=list)
    """Those of earlier audits, which it must extend."""


class GuardedStore(DyingStore):
    """Fails the test when evidence is replaced, or deleted without being older than `--keep-for`."""

    def __init__(self, clock):
        super().__init__()
        self.clock, self.is_pruning = clock, False
        self.offences = []

    def write(self, name, data):
        if name in self.files and name.startswith(("log-", "chain/", "archive/draft")):
            self.offences.append(f"{name} was replaced")
        super().write(name, data)

    def delete(self, name):
        if name in self.files and name.startswith(("log-", "chain/")):
            newest = self.newest_entry.get(name) or self.newest_unrecorded_entry(name)
            if not self.is_pruning or newest > self.clock.wall() - KEEP_SECONDS * SECOND:
                self.offences.append(f"{name} was deleted")
        super().delete(name)

    def newest_unrecorded_entry(self, name):
        """A kill or a copy can leave a log's file without its record. Only its own entries tell its age."""
        if name.startswith("chain/"):
            return math.inf
        entries = parse_entries(self.files[name]) if name.endswith(".entries") else []
        return max((entry.log_time for entry in entries), default=0)

    @property
    def newest_entry(self):
        """By the name of each file that any record has named: the time of its interval's last entry."""
        stored, named = ArchiveContents(), {}
        for name in self.names("chain"):
            for step in decode(name, self.files[f"chain/{name}"], ArchiveRecord).steps:
                if not isinstance(step, IntervalsPruned):
                    stored.apply(step)
        for each in stored.intervals():
            named |= dict.fromkeys((file.name for file in each.stored_files), each.end.log_time)
        return named


class Run:
    def __init__(self, world, seed):
        self.world, self.draw = world, random.Random(seed)
        self.store = GuardedStore(world.client_environment.clock)
        self.volume = Volume(self.store.files)
        self.others = [Volume()]
        self.sent = 0
        self.job = self.task = None
        self.start()

    def start(self):
        self.store.left, self.store.is_pruning = math.inf, self.draw.random() < 0.4
        pace = JournalPace(spare_records=self.draw.choice([0, 60]), drafts_max=3, record_us=20 * SECOND)
        keep_for = KEEP_SECONDS if self.store.is_pruning else None
        self.job = archiver(self.world, self.store, follow=True, pace=pace, keep_for=keep_for)
        self.task = self.world.client_process.spawn(self.job.run())
        catch_up(self.world, self.job)

    def stop(self):
        self.task.cancel()
        self.world.until(self.task.done, 60)
        assert self.task.cancelled()

    def mount(self, volume):
        self.volume, self.store.files = volume, volume.files

    def send(self):
        count = self.draw.randrange(1, 4)
        work(self.world, count, size=self.draw.choice([100, 6_000]))
        self.sent += count
        self.world.run(self.draw.choice([0, 5, 15]))

    def kill(self):
        self.store.left = self.draw.randrange(6)
        self.send()
        self.world.run(5)
        self.store.left = 0
        self.stop()
        self.judge(self.store.files)
        self.start()

    def swap(self):
        self.others.append(self.volume)
        self.mount(self.others.pop(self.draw.randrange(len(self.others) - 1)))
        if not self.store.files:
            self.send()
            self.world.run(6)
            assert not self.store.files, "a running archiver begins no new archive"
            self.stop()
            self.start()

    def copy(self):
        """Folder by folder, in the order of names, while the archiver runs. Swapping to it is a rollback."""
        copied = Volume(digests=list(self.volume.digests))
        for folder in ("archive", "audits", "chain", "locks", "log-0", "log-1", "pruned"):
            for name in (f"{folder}/{each}" for each in self.store.names(folder)):
                if self.draw.random() < 0.1:
                    self.send()
                with suppress(KeyError):
                    copied.files[name] = self.store.files[name]
        self.judge(copied.files, copied.digests)
        self.others.append(copied)

    def spoil_head(self):
        heads = [each.files.get(HEAD) for each in self.others if not each.files.keys() - self.store.files.keys()]
        self.store.files.pop(HEAD, None)
        if head := self.draw.choice([None, b"damaged", *heads]):
            self.store.files[HEAD] = head

    def judge(self, files, digests=()):
        report = audit(DyingStore(files), extends=digests[-1] if digests else None)
        assert report.verdict == "passed", report.finding_lines()
        return report

    def check(self):
        catch_up(self.world, self.job)
        report = self.judge(self.store.files, self.volume.digests)
        assert report.messages == self.sent or not report.is_whole
        for other in self.others:
            if other.digests and other.digests[-1] not in self.chain_digests():
                assert audit(DyingStore(self.store.files), extends=other.digests[-1]).verdict == "failed"
        self.volume.digests.append(report.digest)

    def chain_digests(self):
        return {digest_of(data) for name, data in self.store.files.items() if name.startswith("chain/")}

    def outwait_keep_for(self):
        """No body outlasts `--keep-for` on any volume, whatever a kill or a copy has left there."""
        self.world.run(2 * KEEP_SECONDS)
        for volume in (self.volume, *self.others):
            store = DyingStore(volume.files)
            archive(self.world, store, keep_for=KEEP_SECONDS)
            assert [name for name, data in store.files.items() if BODY_START in data] == []
            assert audit(store).verdict == "passed"

    def damage_each_file(self, files_max):
        """Also with saved results. Only the head, a notice, and files that are not evidence may go unnoticed."""
        self.stop()
        archive(self.world, self.store)
        intact = DyingStore(self.store.files)
        whole = audit(intact)
        named = {file.name for each in contents(intact).intervals() for file in each.stored_files}
        names = sorted(intact.files)
        for name in self.draw.sample(names, min(files_max, len(names))):
            damaged = deepcopy(intact)
            data = bytearray(damaged.files.pop(name))
            if data and self.draw.random() < 0.5:
                data[self.draw.randrange(len(data))] ^= 1 << self.draw.randrange(8)
                damaged.files[name] = bytes(data)
            report = audit(damaged)
            if name in named or name.startswith("chain/"):
                assert report.verdict != "passed", name
            else:
                assert (report.verdict, report.messages) == ("passed", whole.messages), name


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 101))])
def test_no_evidence_is_deleted_and_no_damaged_archive_passes(seed):
    with ServerCluster("n1", groups=1, seed=seed, tuning=SMALL) as world:
        work(world, 0, partitions=1)
        run = Run(world, seed)
        actions = [run.kill, run.swap, run.copy, run.spoil_head] * 3
        run.draw.shuffle(actions)
        for action in actions:
            run.send()
            action()
            run.send()
            run.check()
        run.damage_each_file(20)
        assert run.store.offences == []
        run.outwait_keep_for()
