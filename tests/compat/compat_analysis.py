"""Analyzes an archive with `--tables`, under a umask of 002 and without a JVM, and pickles the report."""

import os
import pickle
import sys
from contextlib import nullcontext
from pathlib import Path

from raftq.spark.analysis import analyze

if __name__ == "__main__":
    root = Path(sys.argv[1])
    os.umask(0o002)
    analyze._own_session = lambda _master: nullcontext()
    report = analyze.analyze(root / "archive", tables=root / "tables", slo=1)
    (root / "report").write_bytes(pickle.dumps((report, report.to_map())))
