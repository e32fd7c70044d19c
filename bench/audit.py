"""The CPU time and peak memory of `raftq audit`, over all its processes. Linux only.

    python -m bench.audit DIRECTORY [--jobs N] [--per-batch N] [--checkout PATH] [AUDIT OPTIONS]

Unless DIRECTORY exists, it gets three replicas of one group and a ledger, written with the tests' helpers.
Each job is one message of 100 B with its own publish, delivery, ack and ledger row. --checkout measures
the raftq in another directory. Other options go to the audit, such as --master 'local[1]'.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, TextIO

import psutil

from raftq.base.limits import SEGMENT_BYTES_MAX, SNAPSHOT_EVERY_ENTRIES
from raftq.bench.brokers.broker_processes import has_ended, processes_in
from raftq.client.ledger import digest_of, header_line
from raftq.log.log_replay import Replay
from raftq.log.raft.entry import COMMANDS, Command, Entry, build
from raftq.log.raft.ready import SnapshotMeta

ROOT = Path(__file__).resolve().parent.parent
BODY = bytes(100)
SAMPLE_SECONDS = 0.25


def job_entries(helpers: Any, leader: Any, jobs: int, width: int, ledger: TextIO) -> Iterator[Entry]:
    commands, queue = helpers.commands, helpers.QUEUE
    session, last = leader.replies[0].session, leader.last

    def following(command: Command) -> Entry:
        nonlocal last
        place = {"index": last.index + 1, "term": last.term, "log_time": last.log_time + 1000}
        last = entry = build(previous_chain=last.chain, kind=COMMANDS, commands=[command], **place)
        return entry

    row = {"queue": queue, "partition": 0, "count": 1, "producer": 5, "digest": digest_of([BODY])}
    for turn, first in enumerate(range(0, jobs, width), 1):
        numbers = range(first, first + width)
        yield following(leader.command([BODY] * width, producer=5, sequence=first))
        row |= {"group": 1, "index": last.index, "chain": last.chain.hex()}
        ledger.writelines(json.dumps(row | {"base_offset": n, "sequence": n}) + "\n" for n in numbers)
        receive, ack = ((session, 0, n, n) for n in (2 * turn - 1, 2 * turn))
        taker = commands.DeliverRequest(*receive, queue, "default", width)
        yield following(Command(commands.encode_deliver([taker])))
        acked = queue, 0, "default", turn, first, numbers.stop
        yield following(Command(commands.encode_ack(ack, [acked])))


def write(directory: Path, jobs: int, width: int) -> None:
    sys.path.append(str(ROOT / "tests/spark"))
    helpers = import_module("spark_compacted")
    leader = helpers.Leader(partitions=1)
    last = leader.add(Command(helpers.commands.encode_open_session()))
    replay = Replay(leader.machine, last.index, last.log_time)
    writers = [helpers.Writer(directory / f"n{n}", segment_bytes=SEGMENT_BYTES_MAX) for n in "123"]
    for writer in writers:
        writer.write(leader.entries)
    with (directory / "ledger").open("w") as ledger:
        ledger.write(header_line(""))
        for entry in job_entries(helpers, leader, jobs, width, ledger):
            replay.apply(entry)
            for writer in writers:
                writer.write([entry], commit=last)
                if not entry.index % SNAPSHOT_EVERY_ENTRIES:
                    place = entry.index, entry.term, entry.chain, entry.log_time
                    file = writer.log.begin_snapshot(SnapshotMeta(*place, helpers.MEMBERS), list)
                    for piece in leader.machine.snapshot():
                        file.write(piece)
                    file.finish()
                    writer.disk.complete()
            last = entry
    for writer in writers:
        writer.close(last)


def sample(session: int) -> Iterator[tuple[int, str, float, int]]:
    """The id, kind, CPU seconds and resident bytes of each process in a session."""
    for _, process in processes_in({session}):
        with suppress(psutil.Error):
            kind = "driver" if process.pid == session else "jvm" if "java" in process.name() else "workers"
            times = process.cpu_times()
            yield process.pid, kind, times.user + times.system, process.memory_info().rss


def run_sampled(command: list[str], checkout: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """The JSON that a command prints, and the CPU time and peak memory of each kind of its processes."""
    kinds = "driver", "jvm", "workers"
    used: dict[int, tuple[str, float]] = {}
    peaks = dict.fromkeys(kinds, 0)
    with tempfile.TemporaryFile() as output:
        child = subprocess.Popen(command, cwd=checkout, stdout=output, start_new_session=True)
        is_running = True
        while is_running:
            # The last sample is of the ended child, which has all its CPU time until it is waited for.
            is_running = not has_ended(child.pid)
            found = list(sample(child.pid))
            used |= {pid: (kind, seconds) for pid, kind, seconds, _ in found}
            for kind in kinds:
                peaks[kind] = max(peaks[kind], sum(f[3] for f in found if f[1] == kind) >> 20)
            time.sleep(SAMPLE_SECONDS)
        child.wait()
        output.seek(0)
        report = json.load(output)
    return report, {
        "cpu_seconds": {k: round(sum(s for of, s in used.values() if of == k), 1) for k in kinds},
        "peak_mib": peaks,
    }


def measure(directory: Path, checkout: Path, options: list[str]) -> dict[str, Any]:
    command = [sys.executable, "-m", "raftq", "audit", str(directory), "--json", "--allow-partial"]
    command += ["--ledger", str(directory / "ledger"), *options]
    report, costs = run_sampled(command, checkout)
    return {
        **{name: report[name] for name in ("verdict", "messages", "seconds")},
        **costs,
        "checked": {each["name"]: each["checked"] for each in report["audits"]},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--per-batch", type=int, default=1, help="jobs that share all but their rows")
    parser.add_argument("--checkout", type=Path, default=ROOT)
    arguments, options = parser.parse_known_args()
    directory = arguments.directory.resolve()
    if not directory.exists():
        write(directory, arguments.jobs, arguments.per_batch)
    print(json.dumps(measure(directory, arguments.checkout, options)))


if __name__ == "__main__":
    main()
