"""Prints the progress and report of the pre-deploy check, for `raftq worker` and Django's `raftq_worker`."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, TimeElapsedColumn
from rich.progress import Progress as Bars

from raftq.base.addresses import DEFAULT_PORT
from raftq.base.connection_variables import URL_VARIABLE
from raftq.base.text.display import escape
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import with_options
from raftq.client.internal.setting_checks import parse_url
from raftq.jobs.checking.gather import Progress
from raftq.jobs.core.findings import CheckReport

_JSON_KEYS: Final = {"problem": "problems", "unchecked": "unchecked", "note": "notes"}
_COMMAND: Final = re.compile(r"`(raftq [^`]*)`")
_JOBS_PER_LINE: Final = 100_000


@contextmanager
def showing_progress() -> Iterator[Progress]:
    """Show a bar on standard error if that is a terminal, and otherwise a line now and then."""
    console = Console(stderr=True)
    if console.is_terminal:
        columns = "Reading jobs", BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
        with Bars(*columns, console=console, transient=True) as bars:
            bar = bars.add_task("", total=None)
            yield lambda read, total: bars.update(bar, completed=read, total=total)
        return
    shown = 0

    def show_line(read: int, total: int) -> None:
        nonlocal shown
        if read >= shown + _JOBS_PER_LINE:
            shown = read
            console.print(f"reading jobs: {read / total:.0%}")

    yield show_line


def for_cluster(report: CheckReport, url: str | None) -> CheckReport:
    """Add `--url`, without the login, to each command that would reach another cluster when pasted."""
    if url is None or url == os.environ.get(URL_VARIABLE, f"raftq://127.0.0.1:{DEFAULT_PORT}"):
        return report
    address = parse_url(url).public_url

    def completed(text: str) -> str:
        return _COMMAND.sub(lambda found: f"`{with_options(found[1], ['--url', address])}`", text)

    findings = [each._replace(text=completed(each.text), remedy=completed(each.remedy)) for each in report.findings]
    return replace(report, findings=findings)


def report_lines(report: CheckReport) -> Iterator[str]:
    for kind in _JSON_KEYS:
        for finding in report.findings:
            if finding.kind == kind:
                yield escape(f"{kind}: {finding.text}.")
                if finding.remedy:
                    yield escape(f"    {finding.remedy}.")
    verdict = counted(len(report.problems), "problem") if report.problems else "No problem found"
    if unchecked := sum(each.kind == "unchecked" for each in report.findings):
        verdict += f", {unchecked} unchecked"
    total = counted(report.jobs_total, "job", grouped=True)
    yield f"Read {report.jobs_read:,} of {total}. {verdict}."


def report_json(report: CheckReport) -> dict[str, Any]:
    findings = {
        key: [each._asdict() for each in report.findings if each.kind == kind] for kind, key in _JSON_KEYS.items()
    }
    return {**findings, "jobs_read": report.jobs_read, "jobs_total": report.jobs_total}
