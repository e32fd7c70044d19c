"""The result of `raftq cluster check`: its risks, rendered as lines of text or as JSON.

A risk is reported from a threshold on, and comes with the shell command that removes it. Where an alert covers the
same thing, it has the same threshold.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, Final, Literal, NamedTuple

from raftq.base.limits import LOG_TIME_ALARM_US, SECOND
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command

SHOWN_MAX: Final = 10
"""How many risks of one rule get a line each, and how many names one sentence lists."""

CERTIFICATE_WARNING_SECONDS: Final = 14 * 86_400
BACKUP_OLD_SECONDS: Final = 36 * 3_600
DISK_LOW_BYTES: Final = 2**30
CLOCK_ERROR_US: Final = LOG_TIME_ALARM_US

UNCONSUMED_SECONDS: Final = 600
"""How long messages may wait for a consumer that comes and goes."""

REFUSED_LOGINS: Final = 3
"""Fewer refusals in a row may be a mistyped password."""

RESTART: Final = "sudo systemctl restart raftq"


class Risk(NamedTuple):
    """What is wrong and what to do, and the shell command that does it."""

    text: str
    remedy: str


class Finding(NamedTuple):
    """A risk, a note, or something unchecked or examined. Only a risk has a `remedy`."""

    name: str
    text: str
    remedy: str = ""


class Survival(NamedTuple):
    """Whether every group would keep its quorum after losing any one of these; None if that is unknown."""

    node: bool | None
    host: bool | None
    rack: bool | None


class ReportLine(NamedTuple):
    """One line below the verdict."""

    kind: Literal["risk", "unchecked", "note"]
    finding: Finding


@dataclass(frozen=True)
class FitnessReport:
    """The result of a check. `verdict` is `survives` as a sentence."""

    verdict: str
    survives: Survival
    risks: list[Finding]
    ignored: list[Finding]
    unchecked: list[Finding]
    notes: list[Finding]
    examined: list[Finding]

    def lines(self) -> Iterator[ReportLine]:
        """Yield the lines between the verdict and the summary. They are few, however large the cluster is."""
        for name, group in groupby(self.risks, key=lambda risk: risk.name):
            risks = list(group)
            yield from (ReportLine("risk", risk) for risk in risks[:SHOWN_MAX])
            if rest := len(risks[SHOWN_MAX:]):
                text = f"And {rest} more, which `raftq cluster check --json` lists."
                yield ReportLine("risk", Finding(name, text))
        for reason in dict.fromkeys(each.text for each in self.unchecked):
            names = ", ".join(each.name for each in self.unchecked if each.text == reason)
            yield ReportLine("unchecked", Finding(names, reason))
        yield from (ReportLine("note", note) for note in self.notes)

    @property
    def scope(self) -> str:
        """What was examined, as a sentence."""
        return f"Examined: {'; '.join(each.text for each in self.examined) or 'nothing'}."

    @property
    def summary(self) -> str:
        parts = [counted(len(self.risks), "risk")]
        if self.ignored:
            parts.append(f"{len(self.ignored)} ignored")
        if self.unchecked:
            parts.append(f"{len(self.unchecked)} unchecked")
        return ", ".join(parts) + "."

    def as_json(self) -> dict[str, Any]:
        return {
            "verdict": self.verdict,
            "survives": self.survives._asdict(),
            "risks": [each._asdict() for each in self.risks],
            "ignored": [each._asdict() for each in self.ignored],
            "unchecked": [{"name": each.name, "text": each.text} for each in self.unchecked],
            "notes": [{"name": each.name, "text": each.text} for each in self.notes],
            "examined": [{"name": each.name, "text": each.text} for each in self.examined],
        }


def time_text(micros: int) -> str:
    return f"{datetime.fromtimestamp(micros // SECOND, UTC):%Y-%m-%d %H:%M} UTC"


def variable(name: str) -> str:
    """Return a shell word for a value that only the operator knows. The shell refuses it while it is unset."""
    return f'"${{{name}:?}}"'


class Remedies(NamedTuple):
    """Writes commands for one cluster."""

    connection: tuple[str, ...] = ()
    """The command-line options needed to connect to the cluster, except those set in the environment."""

    def raftq(self, command: str, *names: str) -> str:
        """Return a command line. `command` is shell text, and `names` are quoted, as users chose them."""
        return raftq_command(command, *names, options=self.connection)
