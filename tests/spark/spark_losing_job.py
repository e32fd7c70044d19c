"""A driver for test_spark_pipeline.py. It runs each job twice, and kills its executor the second time."""

import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pyarrow.dataset

import raftq
from raftq.spark.analysis.analyze import analyze
from raftq.spark.export_audit import audit_tasks as export_audit
from raftq.spark.export_audit import row_comparison
from raftq.spark.ledger import Ledgers
from raftq.spark.pipeline import export
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.run import audit, audit_with
from raftq.spark.session import session
from raftq.spark.shuffle import Shuffle

MASTER, DIRECTORY, URL = sys.argv[1], Path(sys.argv[2]), sys.argv[3]


def own_executor(_=None):
    """The process id of the JVM that runs this task: the parent of its Python daemon."""
    pid = int(subprocess.check_output(["ps", "-o", "ppid=", "-p", str(os.getppid())]))
    assert b"ExecutorBackend" in subprocess.check_output(["ps", "-wwo", "args=", "-p", str(pid)])
    return pid


def kill(pid, job):
    (DIRECTORY / f"killed-in-{job}").touch()
    os.kill(pid, signal.SIGKILL)


def lose_executor(spark, job):
    """The cluster gets another message too, which a repeated read must not see."""
    [pid] = spark.sparkContext.parallelize([0], 1).map(own_executor).collect()
    kill(pid, job)
    with raftq.Client(URL) as client:
        client.send("q0", b"late")


def audits(spark):
    """Only the driver can read one ledger from the start, and the other after the loss."""

    def add_and_rotate(ledgers, path):
        add(ledgers, path)
        if Path(path) == before:
            before.unlink()

    def lose_and_reduce(*arguments):
        if meanwhile.exists():
            meanwhile.unlink()
            lose_executor(spark, "audit")
        return reduce(*arguments)

    def summary(report):
        assert report.verdict == "passed", report
        [compared] = [each for each in report.audits if each.name == "acknowledged"]
        return [report.messages, repr(replace(compared, seconds=0))]

    before, meanwhile = sorted(DIRECTORY.glob("rotated-*.jsonl"))
    add = Ledgers.add
    reduce = Shuffle.reduce
    yield summary(audit(url=URL, ledger=[before, meanwhile], engine="in-process"))
    with patch.object(Ledgers, "add", add_and_rotate), patch.object(Shuffle, "reduce", lose_and_reduce):
        yield summary(audit_with(spark, url=URL, ledger=[before, meanwhile]))


async def dying_export(*arguments, **options):
    """The executor dies when one file has its name and another has not."""

    def die_or_commit(temporary, final):
        if any(temporary.parent.rglob("*.parquet")) and not (DIRECTORY / "killed-in-export").exists():
            kill(own_executor(), "export")
            os._exit(1)
        commit(temporary, final)

    commit = export_files._commit
    with patch.object(export_files, "_commit", die_or_commit):
        return await export._export(*arguments, **options)


def exports(spark):
    def run(root):
        report = export.export(URL, root, spark=spark)
        names = sorted(str(path.relative_to(root)) for path in root.rglob("*"))
        rows = pyarrow.dataset.dataset(root, partitioning="hive").to_table().to_pylist()
        return [report.messages, report.skipped, names, sorted(map(repr, rows))]

    yield run(DIRECTORY / "undisturbed")
    with patch.object(export, "_export", dying_export):
        yield run(DIRECTORY / "disturbed")


def dying_comparison(*arguments):
    """The executor dies when one task has returned its evidence, and another is about to."""
    evidence = row_comparison.compare(*arguments)
    if (DIRECTORY / "compared").exists() and not (DIRECTORY / "killed-in-proof").exists():
        kill(own_executor(), "proof")
        os._exit(1)
    (DIRECTORY / "compared").touch()
    return evidence


def export_audits(spark):
    def run():
        report = export_audit.audit_export(root, URL, spark=spark)
        assert (report.verdict, report.engine) == ("failed", "spark")
        assert report.figures["missing"] == lost == whole.figures["matched"] - report.figures["matched"]
        return replace(report, seconds=0).to_map()

    root = DIRECTORY / "undisturbed"
    whole = export_audit.audit_export(root, URL, spark=spark)
    assert whole.verdict == "passed"
    deleted = min(root.rglob("*.parquet"))
    lost = pyarrow.dataset.dataset(deleted).count_rows()
    deleted.unlink()
    yield run()
    with patch.object(export_audit, "compare", dying_comparison):
        yield run()


def analyses(job, source, spark, **options):
    def lose_before_last_step(text, *_):
        if text == steps[-1] and not (DIRECTORY / f"killed-in-{job}").exists():
            lose_executor(spark, job)

    def run(progress):
        report = analyze(source, spark=spark, progress=progress, **options)
        assert report.queues
        return replace(report, intervals_replayed=0).to_map()

    steps = []
    yield run(lambda text, *_: steps.append(text))
    yield run(lose_before_last_step)


if __name__ == "__main__":
    with session(app_name="losing", master=MASTER, short_job=True) as running:
        jobs = {
            "audit": audits,
            "export": exports,
            "proof": export_audits,
            "analysis": partial(analyses, "analysis", URL, until=time.time()),
            "tables": partial(analyses, "tables", DIRECTORY / "archive", tables=DIRECTORY / "tables"),
        }
        for name, runs in jobs.items():
            (DIRECTORY / f"{name}.json").write_text(json.dumps(list(runs(running))))
