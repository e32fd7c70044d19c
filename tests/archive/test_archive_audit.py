"""The audit of a simulated cluster's log archive, without a JVM: saved results, damage and gaps."""

import re
from copy import deepcopy

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit, planned
from support.archive_world import archive, contents, finish, intervals, work
from support.recovery_world import Disaster
from support.server_world import ServerCluster
from support.small_segments import SMALL

from raftq.archive.format import HEAD, NEWEST_PRUNE
from raftq.archive.source import Archive
from raftq.archive.writer import IntervalSizes
from raftq.copies.backup import credentials
from raftq.errors import AuthenticationFailed
from raftq.past.lives import history
from raftq.sim.backups.store import MemoryStore
from raftq.spark.audits.html_report import render_html

TIMES = re.compile(r"gap from 2\S+Z to 2\S+Z")


def states(report, group=1):
    return [each.state for each in report.archive.spans if each.group == group]


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1, tuning=SMALL) as made:
        yield made


@pytest.fixture
def store(world):
    work(world, 30, partitions=1)
    archive(world, store := MemoryStore())
    return store


def test_each_interval_is_read_once(world, store):
    first = audit(store)
    assert (first.verdict, first.messages, first.is_whole) == ("passed", 30, True)
    before, read = {name for name in store.files if name.endswith(".entries")}, []
    work(world, 5)
    archive(world, store)
    store.read = lambda name: read.append(name) or MemoryStore.read(store, name)
    second = audit(store)
    assert before.isdisjoint(read)
    full = audit(store, is_full=True)
    assert before <= set(read)
    assert (second.archive.audited, full.archive.audited) == (1, full.archive.intervals)
    assert [each.checked for each in second.audits] == [each.checked for each in full.audits]
    assert second.balance == full.balance
    [jobs] = (each for each in second.balance if each.queue_name == "jobs")
    assert (jobs.stored, jobs.unchecked, jobs.unexplained) == (35, 0, 0)
    stored = contents(store)
    assert second.proven == [(first.proven[0][0], min(stored.until, stored.written_at))]
    assert "one copy" in second.coverage.notes[0]


def test_a_proof_needs_all_audits_but_balance_and_rules(store):
    named = [
        *("integrity", "offsets", "replicas", "acknowledged", "duplicates", "order"),
        *("released", "moves", "machine", "deliveries", "settled", "transactions"),
    ]
    report = audit(store, only=named)
    assert (report.verdict, [each.name for each in report.audits]) == ("passed", named)
    assert report.proven == audit(store).proven != []
    assert audit(store, only=[*named[1:], "balance", "rules"]).proven == []


@pytest.mark.end_to_end
def test_saved_results_hide_no_removed_or_altered_file(store):
    names = store.files.keys() - {HEAD, NEWEST_PRUNE}
    assert audit(store).verdict == "passed"
    for name in sorted(names):
        copy, data = deepcopy(store), store.files[name]
        copy.files[name] = data[:-9] + bytes([data[-9] ^ 1]) + data[-8:]
        assert audit(copy).verdict == "failed", name
        copy = deepcopy(store)
        del copy.files[name]
        report = audit(copy)
        assert report.verdict == "incomplete", report.finding_lines()
        line = report.coverage.missing[0]
        assert name in line
        assert TIMES.search(line) or name.startswith("chain/")
        assert ("(queues: jobs)" in line) == name.startswith("log-1/")
        copy.files[name] = data
        assert audit(copy).verdict == "passed"


def test_silent_decay_that_a_full_audit_found_stays_found(store):
    store.versions = deepcopy(store).versions
    audit(store)
    store.files[intervals(store, 1)[1].chunks[0].name] = b"decayed"
    assert audit(store, is_full=True).verdict == audit(store).verdict == "failed"


def test_damaged_results_and_a_store_that_takes_none_cost_only_time(store):
    audit(store)
    store.files["audits/1-00000001"] += b"x"
    store.files_max = 0
    report = audit(store)
    assert (report.verdict, report.archive.audited) == ("passed", 1)
    assert "not saved" in report.coverage.notes[-1]


def test_pruning_is_no_gap_even_during_an_audit(world, store):
    world.run(30)
    work(world, 2)
    archive(world, store)
    run = planned(store)
    archive(world, store, keep_for=10)
    for report in (run(), audit(store)):
        assert (report.verdict, report.messages, report.is_whole) == ("passed", 2, False)
    assert len(store.names("audits")) == report.archive.intervals


def test_a_gap_splits_the_proven_span(world):
    work(world, 3, audit_retention=0)
    archive(world, store := MemoryStore())
    work(world, 60, size=4_000)
    world.run(5)
    archive(world, store)
    report = audit(store)
    assert (report.verdict, len(report.proven)) == ("incomplete", 2)
    assert TIMES.search(report.coverage.missing[0])
    assert states(report) == ["audited", "gap", "audited"]
    [jobs] = (each for each in report.balance if each.queue_name == "jobs")
    assert (jobs.stored, jobs.unchecked > 0, jobs.unexplained) == (63, True, 0)
    assert re.fullmatch(r"group 1 +=*\.+=+", report.archive.lines()[2])
    assert 'title="gap: ' in render_html(report)


def test_a_forced_recovery_is_incomplete_and_no_violation():
    store = MemoryStore()
    with Disaster(3) as world:
        world.send()
        world.run(1)
        world.kill("n1")
        for _ in range(2):
            world.send(*[0] * 20)
            archive(world, store)
        assert audit(store).verdict == "passed"
        world.lose("n2", "n3")
        world.recover("n1", [0, 1, 2, 3])
        world.new_client()
        world.send()
        archive(world, store)
    report = audit(store)
    assert (report.verdict, report.messages) == ("incomplete", 6)
    assert "forced recovery" in report.coverage.missing[0]
    assert states(report, world.groups_of_q[0]) == ["audited", "lost", "audited"]


def test_a_message_in_flight_is_followed_through_a_move(monkeypatch):
    async def move(client):
        await client.send("jobs", b"moving")
        held = await client.receive("jobs")
        [group] = world.nodes["n1"].metadata.machine.queue_by_name("jobs").groups
        await client.cluster.move_partition("jobs", 0, 3 - group)
        await client.ack(held)

    with ServerCluster("n1", groups=2, tuning=SMALL) as world:
        work(world, 3, partitions=1)
        world.carry_out(move)
        work(world, 3)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_us=0))
        events = finish(world, history(Archive(store), "jobs", 3))
    assert {"published", "moved", "acknowledged"} <= {each.what for each in events}
    report = audit(store)
    assert (report.verdict, report.messages) == ("passed", 7), report.finding_lines()
    [jobs] = (each for each in report.balance if each.queue_name == "jobs")
    assert (jobs.stored, jobs.acknowledged + jobs.waiting) == (7, 7)
    monkeypatch.setattr("raftq.spark.audits.moves._check_state", lambda key, *_: [key.finding(1, "")])
    report = audit(store)
    assert (states(report).count("failed"), states(report, 2)) == (1, ["audited"])


def test_a_passphrase_adds_the_metadata_log(world, monkeypatch):
    monkeypatch.setitem(credentials._SCRYPT, "n", 2)
    work(world, 1, partitions=1)
    archive(world, store := MemoryStore(), passphrase="right")
    locked, opened = audit(store), audit(store, passphrases=["right"])
    assert locked.verdict == opened.verdict == "passed"
    assert "encrypted" in locked.coverage.notes[-1]
    assert locked.audits[0].checked < opened.audits[0].checked
    with pytest.raises(AuthenticationFailed):
        audit(store, passphrases=["wrong"])
