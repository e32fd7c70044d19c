"""The public `CheckReport`: the result of the pre-deploy check (`Jobs.check`, `--check`)."""

from dataclasses import dataclass

from raftq.jobs.core.findings import Finding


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
