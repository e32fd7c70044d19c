"""The CPU time, peak memory and peak scratch space of `raftq analyze`, over all its processes. Linux only.

    python -m bench.analyze DIRECTORY [--checkout PATH] [ANALYZE OPTIONS]

DIRECTORY is a source, such as the archive that `python -m bench.attempts` writes. It also prints the counts
of the report, to be compared with the true ones. Scratch space is the size of the files in Spark's local
directory, which are its caches and shuffles. --checkout measures the raftq in another directory.
"""

import argparse
import json
import os
import sys
import tempfile
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.audit import ROOT, SAMPLE_SECONDS, run_sampled


def scratch_bytes(temporary: Path) -> int:
    size = 0
    # Spark deletes files and folders while they are counted.
    with suppress(FileNotFoundError):
        for path in temporary.glob("raftq-spark-*/local/blockmgr-*/*/*"):
            size += path.stat().st_size
    return size


def peak_scratch_bytes(temporary: Path, running: Future[Any]) -> int:
    peak = 0
    while wait([running], SAMPLE_SECONDS).not_done:
        peak = max(peak, scratch_bytes(temporary))
    return peak


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--checkout", type=Path, default=ROOT)
    arguments, options = parser.parse_known_args()
    source = str(arguments.directory.resolve())
    command = [sys.executable, "-m", "raftq", "analyze", source, "--json", *options]
    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor(1) as thread:
        os.environ["TMPDIR"] = temporary
        running = thread.submit(run_sampled, command, arguments.checkout)
        scratch = peak_scratch_bytes(Path(temporary), running)
    report, costs = running.result()
    counts = {name: sum(queue[name] for queue in report["queues"]) for name in ("messages", "attempts", "failed")}
    print(json.dumps(counts | costs | {"peak_scratch_bytes": scratch}))


if __name__ == "__main__":
    main()
