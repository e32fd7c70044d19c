"""Writes and unpacks the stored data of a release.

`data-COMMIT.tar.xz` has two clusters, a Spark checkpoint, an export and backups, with everything twice: in a
snapshot, and only in the log. It also has a directory for each of the modules that `_write` calls, from the release
on that their docstrings name. `cases-COMMIT.tar.xz` has a ledger, pickled receipts, the survivors of a cluster, and
the cases of `test_compat_cases.py`. With the release as `PYTHONPATH`, and with Java:

    python compat_archive.py COMMIT

Commit 5b921ce9d has the scripts that wrote the files of the releases up to 0.9.0.
"""

import asyncio
import json
import sys
import tarfile
import tempfile
import time
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import compat_deep
import compat_features
import compat_kept
import compat_patches
import compat_receipts
import compat_recovered
import compat_registry
import compat_saved_tables
import compat_singles
import compat_survivors
from compat_processes import HERE, clock_set_to, run_django, run_script
from compat_services import services
from compat_site import DAY, PASSWORD, Site, command, numbered
from compat_tracebacks import TREE, relative_tracebacks

import raftq
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.embedded import Node
from raftq.log.host import identity as identities
from raftq.log.log_replay import Replay
from raftq.log.storage import small_file
from raftq.past.verify import entries_of, read_directory

PHASES = ("snapshot", "log")
MINUTE_NANOS = 60 * 10**9
LEDGER_BODIES = numbered(range(60))


class PackedFile(NamedTuple):
    name: str
    size: int
    start: bytes
    """All that follows is zeros."""


@cache
def _files_in(archive):
    files = []
    with tarfile.open(archive) as packed:
        for member in filter(tarfile.TarInfo.isfile, packed):
            content = packed.extractfile(member).read()
            files.append(PackedFile(member.name, member.size, content.rstrip(b"\0")))
    return files


def unpack(archive, root):
    """An archive has up to 100 MB, mostly the zeros at the ends of logs. Those become holes."""
    for file in _files_in(archive):
        path = root / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as unpacked:
            unpacked.write(file.start)
            unpacked.truncate(file.size)


def soon_after(notes):
    """A context whose wall clock is a minute past the time at which the data was stored."""
    return clock_set_to(notes["stopped_at_ns"] + MINUTE_NANOS)


def log_levels(node):
    return {group.machine.level for group in list(node.server.host.groups.values())}


def replayed(data, group, index):
    """The group's state machine after a replay from the first entry."""
    identity = identities.decode(small_file.decode((data / "node").read_bytes(), "node"))
    first = QueueMachine() if group else MetadataMachine(identity.cluster, identity.first_members())
    replay = Replay(first, 0, 0)
    for found in entries_of(read_directory(data / f"group-{group}")):
        if replay.index < index:
            replay.apply(found.entry)
    assert replay.index == index
    return replay.machine


@contextmanager
def clusters(root, **options):
    """The nodes of `east` and `west`, on the directories of those names."""
    with (
        Node(data=root / "east", groups=2, **options) as east,
        Node(data=root / "west", admin_password=PASSWORD, **options) as west,
    ):
        east.ready()
        west.ready()
        yield east, west


def queue_features(action, url, phase):
    """Runs `fill` or `check` of `compat_features`."""

    async def main():
        async with compat_features.connect(url) as client:
            await action(client, f"{phase}-")

    asyncio.run(main())


def run_results(tree, action, url, root):
    """Runs `compat_results.py` with the wall clock of this process."""
    run_script(tree, "compat_results.py", action, url, time.time_ns(), root / "results")


def run_outbox(tree, action, url, root):
    """Runs `compat_outbox.py` with the wall clock of this process."""
    run_script(tree, "compat_outbox.py", action, url, time.time_ns(), root / "outbox")


@contextmanager
def _mounted(spark, root):
    """Yields a URL for `root` that is the same wherever the archive is unpacked.

    A checkpoint's location is part of its stream's identity, so a copy at another path would repeat a micro-batch.
    """
    settings = {"fs.viewfs.mounttable.archive.link./root": root.as_uri(), "fs.viewfs.impl.disable.cache": "true"}
    for name, value in settings.items():
        spark.conf.set(name, value)
    try:
        yield "viewfs://archive/root"
    finally:
        for name in settings:
            spark.conf.unset(name)


def stream(spark, url, root, phase):
    """Copies `spark-in` to `spark-out` in micro-batches of ten messages."""
    options = {"format": "raftq", "servers": url}
    rows = spark.readStream.load(queue=f"spark-in-{phase}", maxOffsetsPerTrigger=10, **options)
    writer = rows.select("key", "body").writeStream.trigger(availableNow=True)
    with _mounted(spark, root) as mount:
        options["checkpointLocation"] = f"{mount}/checkpoint-{phase}"
        writer.start(queue=f"spark-out-{phase}", **options).awaitTermination()


def _fill_spark(spark, site, root, phase):
    """Leaves the second micro-batch published but not committed, as when a driver is killed."""
    from raftq.spark.pipeline.export import export

    for name in ("in", "out"):
        site.east.create_queue(f"spark-{name}-{phase}", partitions=2, retain="log")
    bodies = numbered(range(20))
    site.east.send_many(f"spark-in-{phase}", bodies, keys=bodies, headers={"n": 1})
    stream(spark, site.east_url, root, phase)
    for name in ("1", ".1.crc"):
        (root / f"checkpoint-{phase}" / "commits" / name).unlink()
    export(site.east_url, root / f"export-{phase}", queues=[f"spark-in-{phase}"], spark=spark)


def _fill(spark, site, root, phase):
    _fill_spark(spark, site, root, phase)
    run_django(TREE, "enqueue", site.east_url, f"django-{phase}-")
    pairs = services(FEATURE_LEVEL)
    kept = {name: fill(site, f"{name}-{phase}") for name, (fill, _) in pairs.items()}
    queue_features(compat_features.fill, site.east_url, phase)
    return kept


def _back_up(site):
    """Adds a backup of everything to each cluster's directory. The users are encrypted."""
    passphrase = site.root / "passphrase"
    passphrase.write_text(PASSWORD)
    for name, url in (("east", site.east_url), ("west", site.west_admin_url)):
        directory = site.root / f"backup-{name}"
        command(url, "backup", "create", directory, "--passphrase-file", passphrase)


def _write(spark, root):
    with clusters(root) as (east, west):
        groups = {node.data.name: node.server.host.groups for node in (east, west)}
        with Site(east.url, west.url, root) as site:
            kept = {"snapshot": _fill(spark, site, root, "snapshot")}
            for group in (*groups["east"].values(), *groups["west"].values()):
                group.snapshotter.take_soon()
            for client in (site.east, site.west):  # A snapshot starts at the next entry.
                client.create_queue("boundary", partitions=8)
            site.east.update_queue("snapshot-alone", visibility_timeout=45)
            kept["log"] = _fill(spark, site, root, "log")
            run_results(TREE, "fill", east.url, root)
            run_outbox(TREE, "fill", east.url, root)
            _back_up(site)
        east.kill()
        west.kill()
    sharded = compat_registry.fill(root / "registry")
    groups |= {f"registry/{name}": {0: own[0]} for name, own in sharded.items()}
    compat_patches.fill(root / "patched")
    kept["aged"] = compat_kept.fill(root / "aged")
    for name, options in compat_singles.NODE_OPTIONS.items():
        kept[name] = compat_singles.fill(root / name, **options)
    kept["analyzed"] = compat_saved_tables.fill(spark, root / "analyzed")
    deep_group, kept["deep"] = compat_deep.fill(root / "deep")
    groups["deep"] = {1: deep_group}
    compat_recovered.fill(root / "recovered")
    digests = {
        name: {n: [group.applied_index, group.machine.digest().hex()] for n, group in own.items()}
        for name, own in groups.items()
    }
    notes = {"stopped_at_ns": time.time_ns(), "digests": digests, "kept": kept}
    (root / "notes.json").write_text(json.dumps(notes))


def _check_has_no_paths(root):
    for file in filter(Path.is_file, root.rglob("*")):
        content = file.read_bytes()
        for path in (root, HERE, TREE, Path(sys.prefix)):
            assert bytes(path) not in content, f"{file} names {path}"


def _anonymous(member):
    member.uname = member.gname = ""
    return member


def _write_cases(root):
    compat_receipts.write(root / "receipts.pickle")
    (root / "survivors").mkdir()
    compat_survivors.write(root / "survivors")
    (root / "ledger").mkdir()
    with Node(data=root / "ledger/node") as node, node.client(ledger=root / "ledger/ledger") as client:
        client.create_queue("orders", partitions=2)
        client.send_many("orders", LEDGER_BODIES, keys=LEDGER_BODIES)
        client.send("orders", b"single")
    (root / "notes.json").write_text(json.dumps({"ledger": {"stopped_at_ns": time.time_ns()}}))


def _pack(archive, write):
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        # Log time never runs backwards, so the data must be older than any clock that opens it.
        with clock_set_to(time.time_ns() - 3 * 365 * DAY * 10**9), relative_tracebacks():
            write(root)
        _check_has_no_paths(root)
        with tarfile.open(archive, "x:xz") as target:
            for entry in sorted(root.iterdir()):
                target.add(entry, entry.name, filter=_anonymous)


if __name__ == "__main__":
    from raftq.spark.session import session
    from raftq.spark.source import register

    print(raftq.__file__)
    _pack(HERE / f"cases-{sys.argv[1]}.tar.xz", _write_cases)
    with session(app_name="compat", master="local[1]", memory="1g", short_job=True) as running:
        register(running)
        _pack(HERE / f"data-{sys.argv[1]}.tar.xz", partial(_write, running))
