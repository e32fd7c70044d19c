"""`Finding`: one mismatch between an application and its cluster.

A starting worker logs findings as warnings. The pre-deploy check (`Jobs.check`, `--check`) returns them in the public
`CheckReport`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from raftq.worker.worker_log import log

Kind = Literal["problem", "unchecked", "note"]


class Finding(NamedTuple):
    """One result of comparing an application with its cluster.

    Attributes:
        kind: "problem", "unchecked" or "note". Only a problem fails a check.
        name: A stable identifier for programs, such as "unknown_task".
        queue: The name in the cluster of the queue that it is about.
        text: What was found. Its wording may change.
        remedy: What to do, with commands in backticks; it may be empty.
    """

    kind: Kind
    name: str
    queue: str
    text: str
    remedy: str = ""


def warn_of(findings: Iterable[Finding]) -> None:
    """Log each finding with its own format string, because error trackers group records by their format."""
    for finding in findings:
        log.warning(f"{finding.text}. {finding.remedy}" if finding.remedy else finding.text)


@dataclass(frozen=True, kw_only=True)
class CheckReport:
    """The result of `Jobs.check`.

    Attributes:
        findings: The problems, the notes, and what is unchecked.
        jobs_read: How many unfinished jobs were compared with their tasks.
        jobs_total: How many unfinished jobs the user could count when the check began.
    """

    findings: list[Finding]
    jobs_read: int
    jobs_total: int

    @property
    def problems(self) -> list[Finding]:
        """The findings that should stop a deploy."""
        return [each for each in self.findings if each.kind == "problem"]
