"""The data that the releases from 0.2.0 on wrote (`compat_archive.py`) opens whole, and its users can continue."""

import asyncio
import json
import time
from contextlib import contextmanager
from functools import cache

import compat_aged
import compat_deep
import compat_features
import compat_kept
import compat_recovered
import compat_registry
import compat_saved_tables
import compat_singles
import pytest
from compat_archive import (
    MINUTE_NANOS,
    PHASES,
    clusters,
    log_levels,
    queue_features,
    replayed,
    run_outbox,
    run_results,
    soon_after,
    stream,
    unpack,
)
from compat_eighth_services import check_flows, check_progress, check_refiltered, check_woken
from compat_ninth_services import check_floor, check_spared
from compat_patches import EVENTS, PINNED, is_only_in_a_patch
from compat_processes import (
    CURRENT,
    EIGHTH,
    FIFTH,
    FOURTH,
    HERE,
    LEVELS,
    NINTH,
    RELEASES,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    run_django,
    since,
)
from compat_services import check_mirror, check_users, services
from compat_seventh_services import check_filters, check_grants, check_returned
from compat_site import PASSWORD, Site, command, drain, numbered
from compat_sixth_services import check_removed
from compat_third_services import check_paused, check_tenant
from support.waiting import until

import raftq
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.copies.backup import credentials
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.embedded import Node


@pytest.fixture(params=since(SECOND))
def commit(request):
    return request.param


@pytest.fixture
def notes(commit, tmp_path):
    """Unpacks the data into `tmp_path`; returns the time of the stop, digests, secrets and handles."""
    unpack(HERE / f"data-{commit}.tar.xz", tmp_path)
    return json.loads((tmp_path / "notes.json").read_text())


def soak_if(condition):
    return pytest.mark.soak if condition else ()


def releases_from(first, *, unmarked=()):
    """Runs a test for each release from `first` on, but outside `soak` only for the last and `unmarked`."""
    usual = (*unmarked, RELEASES[-1])
    commits = [pytest.param(each, marks=soak_if(each not in usual)) for each in since(first)]
    return pytest.mark.parametrize("commit", commits)


def levels_of_east(commit, usual):
    """Indexed logs, subscriptions that expire, removals, filters and woken jobs have raised the logs that hold them."""
    if commit in since(EIGHTH):
        return {usual, 6, 8}
    if commit in since(SEVENTH):
        return {usual, 6, 7}
    if commit in since(SIXTH):
        return {usual, 6}
    return {usual, 5} if commit in since(FIFTH) else {usual}


def levels_of_west(commit, usual):
    """Grants on a subscription have raised the metadata log."""
    return {usual, 7} if commit in since(SEVENTH) else {usual}


def test_released_entries_replay_to_the_released_digests(commit, notes, tmp_path):
    sharded = ["registry/home", "registry/a", "registry/b"] if commit in since(FOURTH) else []
    counts = {"east": 5, "west": 2} | dict.fromkeys(sharded, 1)
    if commit in since(EIGHTH):
        counts["deep"] = 1
    assert {name: len(groups) for name, groups in notes["digests"].items()} == counts
    for name, groups in notes["digests"].items():
        found = set()
        for group, (index, digest) in groups.items():
            machine = replayed(tmp_path / name, int(group), index)
            found.add(machine.level)
            assert machine.digest().hex() == digest
            machine.restore(machine.snapshot())
            assert machine.digest().hex() == digest
        if commit in since(NINTH):
            assert found == {LEVELS[commit]}
        elif name in sharded:
            assert found == {4}
        elif name == "deep":
            assert found == {8}
        elif name == "east":
            assert found == levels_of_east(commit, min(LEVELS[commit], 3))
        else:
            assert found == levels_of_west(commit, min(LEVELS[commit], 3))


def test_every_feature_continues_from_snapshots_and_logs(commit, notes, tmp_path):
    assert sum(len([*tmp_path.glob(f"{name}/*/snapshot-*")]) for name in ("east", "west")) == 6
    with (
        soon_after(notes),
        clusters(tmp_path) as (east, west),
        Site(east.url, west.url, tmp_path) as site,
    ):
        for phase in PHASES:
            queue_features(compat_features.check, east.url, phase)
            for name, (_, check) in services(LEVELS[commit]).items():
                check(site, f"{name}-{phase}", notes["kept"][phase][name])
            if commit == SECOND:
                check_mirror(site, f"interrupted-{phase}", None)
        assert log_levels(east) == log_levels(west) == {LOWEST_LIVE_LEVEL}


@pytest.mark.parametrize("commit", since(FOURTH))
def test_queued_django_tasks_run(notes, tmp_path):
    with soon_after(notes), clusters(tmp_path) as (east, _):
        run_django(CURRENT, "work", east.url, *(f"django-{phase}-" for phase in PHASES))


@pytest.mark.parametrize("commit", since(FIFTH))
def test_django_results_are_read_and_completed(notes, tmp_path):
    with soon_after(notes), clusters(tmp_path) as (east, _):
        run_results(CURRENT, "check", east.url, tmp_path)


@pytest.mark.parametrize("commit", since(SIXTH))
def test_the_rows_of_an_outbox_run_once(notes, tmp_path):
    with soon_after(notes), clusters(tmp_path) as (east, _):
        run_outbox(CURRENT, "check", east.url, tmp_path)


@pytest.mark.parametrize("name", compat_singles.NODE_OPTIONS)
@pytest.mark.parametrize("commit", since(SIXTH))
def test_split_batches_and_removed_keys_are_read_and_restored(notes, tmp_path, name):
    data = tmp_path / name / "node"
    assert compat_singles.is_split(data)
    with (
        soon_after(notes),
        Node(data=data, **compat_singles.NODE_OPTIONS[name]) as node,
    ):
        compat_singles.check(node, notes["kept"][name])
    with Node(data=tmp_path / "new", groups=1) as node:
        command(node.url, "backup", "restore", tmp_path / name / "backup")
        compat_singles.check(node, notes["kept"][name])


@pytest.mark.parametrize("commit", since(EIGHTH))
def test_deep_and_scattered_backlogs_continue(notes, tmp_path):
    with (
        soon_after(notes),
        Node(data=tmp_path / "deep") as node,
        node.client(timeout=60) as client,
    ):
        compat_deep.check(client, notes["kept"]["deep"])


@pytest.mark.parametrize("commit", since(NINTH))
def test_a_message_that_a_recovery_has_lost_can_be_sent_again(notes, tmp_path):
    with soon_after(notes), Node(data=tmp_path / "recovered") as node, node.client(timeout=60) as client:
        compat_recovered.check(client)


@pytest.mark.usefixtures("notes")
@pytest.mark.parametrize("commit", since(FOURTH))
def test_a_sharded_registry_hands_its_records_over(tmp_path):
    assert len([*tmp_path.glob("registry/*/group-0/snapshot-*")]) == 3
    with (
        compat_registry.running(tmp_path / "registry") as nodes,
        raftq.FederatedClient(compat_registry.url_of("b"), timeout=60) as client,
    ):
        compat_registry.check_queues(client)
        [left] = client.remove_shard("a")
        assert left["records"] == len(compat_registry.QUEUES)
        until(lambda: [log_levels(node) for node in nodes.values()] == [{LOWEST_LIVE_LEVEL}] * 3)


@pytest.mark.usefixtures("notes")
@releases_from(FOURTH, unmarked=[FOURTH])
def test_a_lost_shard_is_rebuilt_from_the_released_notes(tmp_path):
    with (
        compat_registry.running(tmp_path / "registry", ("home", "a")),
        raftq.FederatedClient(
            compat_registry.url_of("home"), timeout=60, cluster_options={"b": {"timeout": 0.2}}
        ) as client,
    ):
        client.remove_shard("b", force=True)
        compat_registry.check_queues(client)


@pytest.mark.usefixtures("notes")
@pytest.mark.parametrize("commit", since(FOURTH))
def test_messages_are_read_from_repaired_and_packed_patches(tmp_path):
    for body in EVENTS[20], PINNED[3]:
        assert is_only_in_a_patch(tmp_path / "patched", body)
    with (
        compat_registry.running(tmp_path, ["patched"], peer_listen="127.0.0.1:0") as nodes,
        nodes["patched"].client(timeout=60) as client,
    ):
        assert [each.body for each in client.reader("events", follow=False)] == EVENTS
        assert drain(client, "pinned", len(PINNED)) == PINNED
        assert not any(group["holes"] for group in client.status()["groups"])


@releases_from(SECOND, unmarked=[SECOND])
def test_mirrors_continue_after_their_target_has_forgotten_them(commit, notes, tmp_path):
    assert time.time_ns() - notes["stopped_at_ns"] > 30 * 24 * 60 * MINUTE_NANOS
    with clusters(tmp_path) as (east, west), Site(east.url, west.url, tmp_path) as site:
        check_mirror(site, "mirror-snapshot", None)
        check_mirror(site, "interrupted-log" if commit == SECOND else "mirror-log", None)


def partitions_by_name(node):
    with node.client(timeout=60) as client:
        queues = client.list_queues()
    machine = node.server.host.groups[1].machine
    return {each.name: next(iter(machine.partitions_of(each.id))) for each in queues}


def check_folded(node):
    partitions = partitions_by_name(node)
    for kind in compat_aged.KINDS:
        assert len(partitions[f"aged-{kind}"].bounds.folded) == 2, "one range follows each dead letter"


@pytest.mark.parametrize("commit", since(FIFTH))
def test_kept_files_folded_queues_and_key_indexes_are_read_whole(commit, notes, tmp_path):
    group = tmp_path / "aged" / "node" / "group-1"
    letters = compat_aged.DEAD[:1] if commit == NINTH else compat_aged.DEAD  # Its oldest segment has second ones.
    for body in (*letters, *compat_aged.EVENTS, b"packed"):
        holders = {each.suffix for each in group.iterdir() if body in each.read_bytes()}
        assert holders == {".kept"}, body
    index_files = {each: each.read_bytes() for each in group.glob("keys-*")}
    assert index_files
    with (
        soon_after(notes),
        Node(data=group.parent) as node,
        node.client(timeout=60) as client,
    ):
        check_folded(node)
        compat_kept.check(client, notes["kept"]["aged"])
        assert not any(each.get("is_incomplete") for each in client.status()["groups"])
        assert {each: each.read_bytes() for each in index_files} == index_files


@pytest.mark.parametrize("commit", since(FIFTH))
def test_a_backup_of_folded_and_indexed_queues_is_restored(notes, tmp_path):
    with Node(data=tmp_path / "new", groups=1) as node, node.client(timeout=60) as client:
        command(node.url, "backup", "restore", tmp_path / "aged" / "backup")
        check_folded(node)
        compat_kept.check(client, notes["kept"]["aged"])


@pytest.mark.parametrize("commit", since(FIFTH))
def test_a_log_archive_is_audited_read_and_continued(commit, notes, tmp_path):
    pytest.importorskip("pyspark", reason="needs the spark extra")
    archive = tmp_path / "aged" / "archive"

    def proven(*options):
        [report] = command("", "audit", archive, *options)
        [span] = report["archive"]["proven"]
        return span

    def history(offset):
        arguments = ("aged-keyed", "--offset", offset, "--data", archive)
        return [each["what"] for each in command("", "queue", "history", *arguments)]

    released = proven()
    assert released == proven("--full") == notes["kept"]["aged"]["proven"]
    # The node has folded the second of these messages, so only the archive knows its outcome.
    assert history(0) == ["published", "delivered", "rejected", "dead"]
    assert history(2) == ["published", "delivered", "acknowledged"]
    with (
        soon_after(notes),
        Node(data=tmp_path / "aged" / "node") as node,
        node.client(timeout=60) as client,
    ):
        compat_kept.check(client, notes["kept"]["aged"])
        [copied] = command(node.url, "archive", archive)
    assert copied["entries"] > copied["gaps"] == 0
    continued = proven()
    chained = ("--extends", notes["kept"]["aged"]["digest"]) if commit in since(SIXTH) else ()
    assert continued == proven("--full", *chained)
    assert continued["since"] == released["since"]
    assert continued["until"] > released["until"]
    assert history(0)[4:] == ["redriven", "delivered", "acknowledged"]


@releases_from(THIRD, unmarked=[THIRD, FIFTH, SIXTH, SEVENTH, EIGHTH])
def test_backups_restore_every_feature_into_new_clusters(commit, notes, tmp_path, monkeypatch):
    """Releases 0.3.0 and 0.4.0 wrote backups in the same format."""
    # A key is costly to derive, and both commands need the same.
    monkeypatch.setattr(credentials, "derive_key", cache(credentials.derive_key))
    passphrase = ("--passphrase-file", tmp_path / "passphrase")
    with soon_after(notes), clusters(tmp_path / "new") as (east, west), Site(east.url, west.url, tmp_path) as site:
        for name, url in (("east", east.url), ("west", site.west_admin_url)):
            command(url, "backup", "verify", tmp_path / f"backup-{name}", *passphrase)
            command(url, "backup", "restore", tmp_path / f"backup-{name}", "--if-expired", "shift", *passphrase)
        for phase in PHASES:
            queue_features(compat_features.check, east.url, phase)
            check_users(site, f"users-{phase}", notes["kept"][phase]["users"])
            check_paused(site, f"paused-{phase}", None)
            if commit in since(SIXTH):
                check_removed(site, f"removed-{phase}", notes["kept"][phase]["removed"])
            if commit in since(SEVENTH):
                check_filters(site, f"filters-{phase}", None)
                check_grants(site, f"grants-{phase}", None)
                check_returned(site, f"returned-{phase}", None)
            if commit in since(EIGHTH):
                kept = notes["kept"][phase]
                check_tenant(site, f"tenant-{phase}", None)
                check_refiltered(site, f"refiltered-{phase}", None)
                check_woken(site, f"woken-{phase}", kept["woken"])
                check_progress(site, f"progress-{phase}", kept["progress"])
                check_flows(site, f"flows-{phase}", kept["flows"])
            if commit in since(NINTH):
                check_spared(site, f"spared-{phase}", None)
                check_floor(site, f"floor-{phase}", None)


@pytest.mark.parametrize("commit", [SEVENTH])
@pytest.mark.usefixtures("notes")
def test_a_backup_without_creators_is_restored_with_a_warning(tmp_path):
    async def restore_tenant(url):
        repository = BackupRepository(DirectoryStore(tmp_path / "backup-west"))
        async with raftq.AsyncClient(url, user="admin", password=PASSWORD) as client:
            result = await restore(client, repository, repository.manifest(), names={"tenant-log": "tenant-log"})
            return result.warnings, await client.list_queues()

    with Node(data=tmp_path / "new", admin_password=PASSWORD) as node:
        node.ready()
        warnings, queues = asyncio.run(restore_tenant(node.url))
    assert "records no creators" in str(warnings)
    assert [each.creator for each in queues if each.name == "tenant-log"] == ["admin"]


@pytest.mark.parametrize("commit", [THIRD])
def test_a_new_backup_reuses_the_released_files(notes, tmp_path):
    directory = tmp_path / "backup-east"
    released = set(directory.glob("objects/*"))
    with soon_after(notes), clusters(tmp_path) as (east, _):
        [made] = command(east.url, "backup", "create", directory)
        [whole] = command(east.url, "backup", "create", tmp_path / "empty")
        assert made["written_bytes"] < whole["written_bytes"]
        assert len(command(east.url, "backup", "list", directory)) == 4
        command(east.url, "backup", "prune", directory, "--keep", 1)
        [kept] = command(east.url, "backup", "list", directory)
        assert kept["backup"] == made["backup"]
        assert released & set(directory.glob("objects/*"))
        command(east.url, "backup", "verify", directory)


@contextmanager
def with_five_more_messages(notes, root, queue):
    """Yields the node `east`, whose queue had twenty."""
    with soon_after(notes), clusters(root) as (east, _):
        with east.client(timeout=60) as client:
            client.send_many(queue, numbered(range(20, 25)), keys=numbered(range(20, 25)))
        yield east


@pytest.mark.spark
@pytest.mark.together("spark")
@pytest.mark.campaign("phase")
@pytest.mark.parametrize("phase", PHASES)
@releases_from(SECOND)
def test_a_stream_continues(spark, notes, tmp_path, phase):
    """All releases wrote the same checkpoints. `test_spark_sink.py` has the producer names of 0.2.0."""
    from raftq.spark.source import register

    register(spark)
    with with_five_more_messages(notes, tmp_path, f"spark-in-{phase}") as east, east.client(timeout=60) as client:
        stream(spark, east.url, tmp_path, phase)
        copied = [
            int(message.body)
            for partition in range(2)
            for message in client.reader(f"spark-out-{phase}", partition=partition, follow=False)
        ]
    assert sorted(copied) == list(range(25))


@pytest.mark.spark
@pytest.mark.together("spark")
@pytest.mark.campaign("phase")
@pytest.mark.parametrize("phase", PHASES)
@releases_from(SECOND, unmarked=[SECOND, FIFTH])
def test_an_export_continues(spark, notes, tmp_path, phase):
    """Releases 0.3.0 to 0.5.0 wrote exports in the same format."""
    import pyarrow.parquet as pq

    from raftq.spark.export_audit.audit_tasks import audit_export
    from raftq.spark.pipeline.export import export

    source, exported = f"spark-in-{phase}", tmp_path / f"export-{phase}"
    with with_five_more_messages(notes, tmp_path, source) as east:
        [report] = export(east.url, exported, queues=[source], spark=spark).queues
        proof = audit_export(exported, east.url)
    assert (report.messages, report.total_messages) == (5, 25)
    assert (proof.verdict, proof.figures["matched"]) == ("passed", 25)
    bodies = pq.read_table(exported, columns=["body"])["body"].to_pylist()
    assert sorted(map(int, bodies)) == list(range(25))


@pytest.mark.parametrize("commit", since(SEVENTH))
@pytest.mark.usefixtures("notes")
def test_saved_tables_give_the_report_of_a_replay(spark, commit, tmp_path):
    import pyarrow.parquet as pq

    root = tmp_path / "analyzed"
    expected, intervals = compat_saved_tables.analyze(spark, root, "new tables")
    for table in ("events", "messages"):
        released = pq.read_table(root / "tables" / table)
        current = pq.read_table(root / "new tables" / table)
        assert released.num_rows
        assert set(released.schema) <= set(current.schema)
    report, replayed_intervals = compat_saved_tables.analyze(spark, root, "tables")
    assert report == expected
    # The tables of 0.7.0 and 0.8.0 lack filtered messages and blocked sends, so they are made again, once.
    assert replayed_intervals == (0 if commit in since(NINTH) else intervals)
    _, replayed_again = compat_saved_tables.analyze(spark, root, "tables")
    assert replayed_again == 0 < intervals
