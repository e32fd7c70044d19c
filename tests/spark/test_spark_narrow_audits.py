"""`raftq audit --queue` and `--since`: what they read, and faults inside and outside their scope. No JVM runs."""

import json
import re
import shlex
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_compacted import Leader, Replica
from spark_replicas import flip
from support.archive_workload import Workload, save_both
from support.archive_world import archive
from support.server_moves import groups_of, move
from support.server_offline import save
from support.server_world import ServerCluster
from typer.testing import CliRunner

import raftq
from raftq.archive.group_writer import IntervalSizes
from raftq.archive.repository import ArchiveRepository
from raftq.cli.main import app
from raftq.embedded import Node, runtime
from raftq.log.host.tuning import Tuning
from raftq.log.storage.file_access import PlainFile
from raftq.log.storage.group_log import Sizes
from raftq.past.recorded_log import utc
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.audit_report import FINDINGS_MAX, Scope
from raftq.spark.audits.tally import FindingTally, violation
from raftq.spark.logs import node_source
from raftq.spark.logs.read_plan import plan
from raftq.spark.run import audit

GUIDE = Path(__file__).parents[2] / "docs" / "audit" / "audit.md"
SHORT = Tuning(snapshot_entries=20, sizes=Sizes(4096, 4096, 0))
QUEUES = ["orders", "mail", "neighbor"]
"""The first and the last share group 1."""
EARLY, LATE = 40, 6
QUICK = {"machine_entries_max": 0}
"""That audit starts a process for each node."""


def body(queue, number):
    return f"<{queue} {number}>".encode()


async def work(client, numbers):
    for number in numbers:
        for queue in QUEUES:
            await client.send(queue, body(queue, number))
        await client.ack(await client.receive("orders", wait=5))


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    async def begin(client):
        for queue in QUEUES:
            await client.create_queue(queue, partitions=1)
        assert [await groups_of(client, queue) for queue in QUEUES] == [[1], [2], [2]]
        await move(client, "neighbor", group=1)
        await work(client, range(EARLY))

    root = tmp_path_factory.mktemp("narrow")
    with ServerCluster("n1", "n2", "n3", groups=2, tuning=SHORT) as world:
        world.carry_out(begin, ledger=root / "ledger")
        world.run(2)
        since = utc(world.client_environment.clock.wall())
        world.run(2)
        world.carry_out(lambda client: work(client, range(EARLY, EARLY + LATE)), ledger=root / "ledger")
        world.run(2)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=20))
        save_both(world, store, root)
    return root, since


@pytest.fixture(params=["data", "archive"])
def site(request, recorded, tmp_path):
    root, since = recorded
    shutil.copytree(root, tmp_path, dirs_exist_ok=True)
    return SimpleNamespace(source=tmp_path / request.param, ledger=tmp_path / "ledger", since=since)


only_directories = pytest.mark.parametrize("site", ["data"], indirect=True)


@pytest.fixture(autouse=True)
def simulated_time_has_passed(monkeypatch):
    """An archive proves nothing beyond the auditor's clock."""
    monkeypatch.setattr(
        "raftq.spark.audits.archives.archive_audit.RealClock", lambda: SimpleNamespace(wall=lambda: 2**62)
    )


def audited(site, **options):
    return audit(site.source, ledger=site.ledger, ledger_is_complete=True, full=True, **QUICK | options)


@pytest.fixture
def bytes_read(monkeypatch):
    """By group, from local and remote files and from archives."""
    counts = Counter()

    def count(owner, method, name_of):
        original = getattr(owner, method)

        def counting(self, *arguments):
            data = original(self, *arguments)
            for group in re.findall(r"(?:group|log)-(\d+)/", name_of(self, *arguments)):
                counts[int(group)] += len(data)
            return data

        monkeypatch.setattr(owner, method, counting)

    count(PlainFile, "read", lambda file, *_: file.path)
    count(node_source._RemoteFile, "read", lambda file, *_: file.path)
    count(ArchiveRepository, "verified_bytes", lambda _, file: file.name)
    return counts


def damage(site, queue, number):
    """Flip a bit in the file that has a message, on one node or in the archive."""
    if site.source.name == "data":
        files = sorted(site.source.glob("n1/group-*/segment-*.log"))
        [path] = [each for each in files if body(queue, number) in each.read_bytes()]
        flip(path, body(queue, number))
    else:
        files = sorted(site.source.glob(f"log-{QUEUES.index(queue) % 2 + 1}/*.entries"), key=interval_number)
        path = files[0 if number < EARLY else -1]
        path.write_bytes(path.read_bytes()[:-1] + b"?")


def interval_number(path):
    return int(path.name.partition("-")[0])


def change_row(site, queue, number, change):
    """Replace the ledger's row of a send with the rows that `change` makes of it."""
    rows = [json.loads(line) for line in site.ledger.read_text().splitlines()]
    wanted = rows.index([row for row in rows if "queue" in row][number * len(QUEUES) + QUEUES.index(queue)])
    rows[wanted : wanted + 1] = change(rows[wanted])
    site.ledger.write_text("".join(json.dumps(row) + "\n" for row in rows))


def alter(site, queue, number):
    change_row(site, queue, number, lambda row: [row | {"digest": 1}])


def omit(site, queue, number):
    change_row(site, queue, number, lambda _: [])


def test_a_queue_is_audited_by_its_groups_alone(site, bytes_read):
    report = audited(site, queues="orders")
    assert bytes_read[1]
    assert not bytes_read[2]
    sent = EARLY + LATE
    assert report.summary_line().startswith(f"passed for queue orders: {sent} messages")
    assert report.summary_line().endswith(f"; {2 * sent} rows of the ledger outside the scope")
    assert not any("other queues" in line for line in report.finding_lines())
    result = report.to_map()
    assert result["scope"] == {"queues": ["orders"], "groups": [1], "since": None, "until": None}
    assert not result["is_whole"]
    assert {row["queue_name"] for row in result["balance"] + result["activity"]} == {"orders"}
    assert all(line.startswith("proven for queue orders from") for line in report.proven_lines())


def test_since_leaves_older_files_unread(site, bytes_read):
    audited(site)
    whole = bytes_read.total()
    bytes_read.clear()
    report = audited(site, since=site.since)
    assert bytes_read.total() < whole / 2
    assert report.summary_line().startswith(f"passed since {site.since}: ")
    assert not report.is_whole
    [acknowledged] = [each for each in report.audits if each.name == "acknowledged"]
    assert 3 * LATE <= acknowledged.figures["present"] == 3 * (EARLY + LATE) - report.outside_rows < 3 * EARLY
    assert not any("compacted" in line for line in report.finding_lines())


@pytest.mark.parametrize("fault", [damage, alter, omit])
@pytest.mark.parametrize(
    ("queue", "number", "verdicts"),
    [
        ("orders", 1, ["failed", "passed", "passed"]),
        ("mail", EARLY + 1, ["passed", "failed", "passed"]),
        ("orders", EARLY + 1, ["failed", "failed", "failed"]),
    ],
)
def test_a_fault_fails_only_the_scopes_that_have_it(site, fault, queue, number, verdicts):
    fault(site, queue, number)
    scopes = [{"queues": ["orders"]}, {"since": site.since}, {"queues": ["orders"], "since": site.since}]
    assert [audited(site, **scope).verdict for scope in scopes] == verdicts


def test_the_ledger_of_a_queue_that_shares_the_group_is_left_out(site):
    alter(site, "neighbor", 1)
    assert audited(site, queues="orders").verdict == "passed"
    assert audited(site, queues=["orders", "neighbor"]).summary_line().startswith("failed for queues orders, neighbor:")


def test_violations_of_a_queue_that_shares_the_group_are_counted_in_a_note():
    task = FindingTally()
    task.extend(violation("offsets", 1, 2, 0, offset, "theirs") for offset in range(FINDINGS_MAX + 5))
    task.add(violation("offsets", 1, 1, 0, 0, "ours"))
    joined = FindingTally()
    joined.merge(task)
    summary = joined.summary("offsets", 0, Scope({1: "orders"}))
    assert (summary.violations, summary.notes) == (1, 1)
    assert [each.detail for each in summary.findings] == [
        "ours",
        "105 violations in other queues; audit without --queue for details",
    ]


@only_directories
def test_a_lost_message_is_not_excused_by_an_old_index(site):
    change_row(site, "orders", 1, lambda row: [row, row | {"base_offset": EARLY + LATE}])
    assert "(acknowledged)" in " ".join(audited(site, since=site.since).finding_lines())
    assert audited(site, since=site.since, only=["offsets"]).verdict == "failed"


def test_a_ledger_without_a_row_in_the_scope_proves_nothing(site):
    lines = site.ledger.read_text().splitlines(keepends=True)
    site.ledger.write_text("".join(lines[:2]))
    for scope in {"queues": "mail"}, {"since": site.since}:
        assert audit(site.source, ledger=site.ledger, **scope | QUICK).verdict == "incomplete"


def test_a_missing_group_matters_only_to_its_queues(site):
    for path in (*site.source.glob("n1/group-2"), *site.source.glob("log-2")):
        shutil.rmtree(path)
    assert [audited(site, queues=queue).verdict for queue in ("orders", "mail")] == ["passed", "incomplete"]


@only_directories
def test_a_majority_of_the_metadata_must_say_where_the_queue_is(site):
    for node, verdict in ("n1", "passed"), ("n2", "incomplete"):
        shutil.rmtree(site.source / node / "group-0")
        assert audited(site, queues="orders").verdict == verdict


@only_directories
def test_a_lost_segment_matters_only_within_the_time(site):
    segments = sorted(site.source.glob("n1/group-1/segment-*.log"))
    segments[1].unlink()
    assert [audited(site, since=since).verdict for since in (None, site.since)] == ["failed", "passed"]
    segments[-2].unlink()
    assert audited(site, since=site.since).verdict == "failed"


@only_directories
def test_a_damaged_snapshot_is_no_place_to_begin(site):
    for path in site.source.glob("n1/group-1/snapshot-*"):
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    damage(site, "orders", 1)
    assert audited(site, since=site.since).verdict == "failed"


@pytest.mark.parametrize(("offset", "verdict"), [(6, "passed"), (7, "failed"), (5, "failed")])
def test_offsets_go_on_from_the_snapshot(tmp_path, offset, verdict):
    leader = Leader()
    since = leader.send().log_time + 1
    leader.noop()
    super(Leader, leader).add(leader.command([b"next"], offset=offset))
    Replica(tmp_path / "n1", leader, snapshots=[-2]).end()
    assert audit(tmp_path, since=utc(since), only=["offsets"], allow_partial=True).verdict == verdict


def test_no_scope_of_a_sound_cluster_raises_an_alarm(tmp_path):
    """Partitions move, moves are cancelled, and a queue is recreated."""
    tuning = replace(SHORT, snapshot_entries=10)
    with ServerCluster("n1", groups=3, tuning=tuning) as world:
        world.carry_out(Workload(seed=1).run, ledger=tmp_path / "ledger")
        world.run(3)
        save(world, tmp_path / "data")
    site = SimpleNamespace(source=tmp_path / "data", ledger=tmp_path / "ledger")
    times = sorted({each.meta.log_time + 1 for one in plan([site.source]) for each in one.replica.snapshots})
    assert len(times) > 10
    for number, since in enumerate(times):
        report = audited(site, since=utc(since), queues=[None, "orders", "mail"][number % 3])
        assert report.verdict == "passed" or report.has_checked_no_row, report.finding_lines()
        assert not any("VIOLATION" in line or "other queues" in line for line in report.finding_lines())
    assert len(audited(site, queues="mail").scope.queues) == 3


@only_directories
def test_what_cannot_work_is_refused(site):
    with pytest.raises(raftq.QueueNotFound, match="they have: mail, neighbor, orders"):
        audited(site, queues="oders")
    assert audit(site.source, since="2999-01-01", **QUICK).verdict == "incomplete"
    with pytest.raises(raftq.InvalidArgument, match="need a log archive"):
        audited(site, until="1h")


def test_the_guides_example_fetches_only_its_part_of_a_running_cluster(tmp_path, monkeypatch, bytes_read):
    monkeypatch.setattr(runtime, "read_tuning", lambda *_, **__: SHORT)
    monkeypatch.chdir(tmp_path)
    [example] = re.findall(r"^raftq (audit .*--queue.*)", GUIDE.read_text(), re.MULTILINE)
    with Node("n1", data="data", groups=2, listen="127.0.0.1:0") as node:
        with raftq.Client(node.url, ledger="ledger.jsonl") as client:
            for queue in QUEUES[:2]:
                client.create_queue(queue, partitions=1)
                for _ in range(50):
                    client.send(queue, bytes(range(256)) * 8)
            client.send("orders", b"late")
        words = shlex.split(example.replace("raftq://10.0.0.1:7400", node.url))
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 0, result.output
        assert re.search(r"passed for queue orders since \S+: 51 messages", result.stdout)
        whole = bytes_read.pop(1)
        report = audit(url=node.url, queues="orders", since="0.001s")
    assert report.verdict == "passed", report.finding_lines()
    assert bytes_read[1] < whole / 2
    assert not bytes_read[2]
