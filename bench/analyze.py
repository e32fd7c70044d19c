"""The CPU time and peak memory of `raftq analyze`, over all its processes. Linux only.

    python -m bench.analyze DIRECTORY [ANALYZE OPTIONS]

DIRECTORY is a source, such as the archive that `python -m bench.attempts` writes. It also prints the counts
of the report, to be compared with the true ones.
"""

import argparse
import json
import sys
from pathlib import Path

from bench.audit import ROOT, run_sampled


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", type=Path)
    arguments, options = parser.parse_known_args()
    source = str(arguments.directory.resolve())
    command = [sys.executable, "-m", "raftq", "analyze", source, "--json", *options]
    report, costs = run_sampled(command, ROOT)
    counts = {
        name: sum(queue[name] for queue in report["queues"])
        for name in ("messages", "attempts", "failed")
    }
    print(json.dumps(counts | costs))


if __name__ == "__main__":
    main()
