"""The stored data of a release from 0.2.0 on: two clusters, a Spark checkpoint, an export and backups.

Everything in them exists twice, in a snapshot and only in the log. From 0.4.0 on, there are also the
clusters of `compat_registry.py` and `compat_patches.py`, and from 0.5.0 on the files of `compat_kept.py` and
`compat_results.py`. Release 0.6.0 adds those of `compat_singles.py` and `compat_outbox.py`,
0.7.0 those of `compat_saved_tables.py`, and 0.8.0 that of `compat_deep.py`. Under the release, with Java:

    python compat_archive.py ARCHIVE
"""

import asyncio
import json
import sys
import tarfile
import tempfile
import time
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import compat_deep
import compat_features
import compat_kept
import compat_patches
import compat_recovered
import compat_registry
import compat_saved_tables
import compat_singles
from compat_processes import HERE, clock_set_to, run_django, run_script
from compat_services import services
from compat_site import PASSWORD, Site, command, drain, numbered
from compat_tracebacks import TREE, relative_tracebacks

import raftq
from raftq.embedded import Node
from raftq.host import identity as identities
from raftq.limits import FEATURE_LEVEL
from raftq.metadata import MetadataMachine
from raftq.past.verify import entries_of, read_directory
from raftq.queue.machine import QueueMachine
from raftq.storage import small_file

try:
    from raftq.log_replay import Replay
except ImportError:  # Earlier releases run this script too.
    from raftq.past.replay import Replay

PHASES = ("snapshot", "log")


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


def _fill_interrupted_mirror(site, name):
    """Stops a mirror between copying and releasing, where release 0.2.0 has two holds."""
    site.east.create_queue(name)
    site.east.send_many(name, numbered(range(4)), keys=b"k")
    with mock.patch("raftq.AsyncClient.unsubscribe", side_effect=raftq.Busy("interrupted")):
        assert site.mirror(name, "--once", statuses=(1,))["error"] == "Busy"
    site.east.send_many(name, numbered(range(4, 8)), keys=b"k")
    drain(site.east, name, 8)


def _fill(spark, site, root, phase):
    _fill_spark(spark, site, root, phase)
    if FEATURE_LEVEL == 2:
        _fill_interrupted_mirror(site, f"interrupted-{phase}")
    if FEATURE_LEVEL >= 4:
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
            if FEATURE_LEVEL >= 5:
                run_results(TREE, "fill", east.url, root)
            if FEATURE_LEVEL >= 6:
                run_outbox(TREE, "fill", east.url, root)
            if FEATURE_LEVEL >= 3:
                _back_up(site)
        east.kill()
        west.kill()
    if FEATURE_LEVEL >= 4:
        sharded = compat_registry.fill(root / "registry")
        groups |= {f"registry/{name}": {0: own[0]} for name, own in sharded.items()}
        compat_patches.fill(root / "patched")
    if FEATURE_LEVEL >= 5:
        kept["aged"] = compat_kept.fill(root / "aged")
    if FEATURE_LEVEL >= 6:
        for name, options in compat_singles.NODE_OPTIONS.items():
            kept[name] = compat_singles.fill(root / name, **options)
    if FEATURE_LEVEL >= 7:
        kept["analyzed"] = compat_saved_tables.fill(spark, root / "analyzed")
    if FEATURE_LEVEL >= 8:
        deep_group, kept["deep"] = compat_deep.fill(root / "deep")
        groups["deep"] = {1: deep_group}
    if FEATURE_LEVEL >= 9:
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


if __name__ == "__main__":
    from raftq.spark.session import session
    from raftq.spark.source import register

    print(raftq.__file__)
    with (
        tempfile.TemporaryDirectory() as directory,
        session(app_name="compat", master="local[1]", memory="1g", short_job=True) as running,
    ):
        register(running)
        # Log time never runs backwards, so the data must be older than any clock that opens it.
        with clock_set_to(time.time_ns() - 3 * 365 * 86_400 * 10**9), relative_tracebacks():
            _write(running, Path(directory))
        _check_has_no_paths(Path(directory))
        with tarfile.open(sys.argv[1], "x:xz") as target:
            for entry in sorted(Path(directory).iterdir()):
                target.add(entry, entry.name, filter=_anonymous)
