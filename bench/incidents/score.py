"""Score the findings of `raftq analyze` on the recordings of `bench.incidents.play`.

    python -m bench.incidents.score recordings

A report is right if its first finding is on an affected subscription and has the incident's cause first, and
no finding touches a healthy one. The findings are printed beside the truth, so that each sentence can be checked.
"""

import argparse
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from raftq.spark.analysis.analysis_report import AnalysisReport
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.causes import episode_evidence
from raftq.spark.session import session

CAUSES: Final = {
    "activepieces": episode_evidence.JOBS_POSTPONED,
    "docs-rs": episode_evidence.JOBS_FAILED,
    "drake": episode_evidence.KEY_BLOCKED,
    "github-actions": episode_evidence.WORKERS_CRASHED,
    "github-webhooks": episode_evidence.ARRIVALS_ROSE,
    "gitlab": episode_evidence.JOBS_SLOWED,
    "keboola": episode_evidence.CONSUMERS_GONE,
    "nextqs": episode_evidence.ARRIVALS_ROSE,
    "onfido": episode_evidence.JOBS_FAILED,
    "wellcome": episode_evidence.CONSUMERS_GONE,
    "wikimedia": episode_evidence.JOBS_FAILED,
    "work-queue": episode_evidence.JOBS_FAILED,
}
"""The cause that each incident's own description amounts to. They are model-labelled."""


def scope_of(truth: Mapping[str, Any]) -> dict[str, Any]:
    """The options of an analysis. It ends with the play, whose workers are frozen while the log is archived."""
    return {"slo": truth["slo_seconds"], "until": truth["ended_at"]}


def mark(name: str, truth: Mapping[str, Any], report: AnalysisReport) -> str:
    """Return "right", or what was wrong."""
    if not report.findings:
        return "no finding"
    parts = [part for finding in report.findings for part in finding.parts or [finding]]
    touched = {f"{part.name}/{part.subscription}" for part in parts}
    if touched - set(truth["affected"]):
        return "a finding on a healthy queue"
    causes = report.findings[0].causes
    if not causes:
        return "no cause"
    return "right" if causes[0] == CAUSES[name] else "wrong cause"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, metavar="DIR")
    directory = parser.parse_args().directory
    recordings = [directory / name for name in CAUSES if (directory / name).is_dir()]
    if not recordings:
        parser.error(f"{directory} has no recording; make some with python -m bench.incidents.play")
    marks = []
    with session(app_name="score", master="local[2]", short_job=True) as spark:
        for recording in recordings:
            truth = json.loads((recording / "truth.json").read_text())
            report = analyze(recording / "archive", spark=spark, **scope_of(truth))
            marks.append(mark(recording.name, truth, report))
            print(f"{recording.name}: {marks[-1]}\n  truth: {truth['cause']}")
            for finding in report.findings:
                print(f"  {finding.label}: {finding.title}. {finding.text}")
    print(f"{marks.count('right')} of {len(marks)} are right")


if __name__ == "__main__":
    main()
