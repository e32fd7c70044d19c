"""`raftq cluster check`, which says what a cluster would survive, and prints its risks."""

import asyncio
from collections.abc import Collection
from typing import Annotated, Final

import typer

from raftq.checks.assess import RULES, assess
from raftq.checks.fitness_report import FitnessReport, Remedies
from raftq.checks.gather import gather
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DURATION, JsonOption, ServerOptions, choice
from raftq.cli.framework.suggestions import connection_options
from raftq.client.client import AsyncClient

_POLL_SECONDS: Final = 1.0

IgnoreOption = Annotated[
    list[str] | None,
    typer.Option(
        parser=choice(RULES)["parser"],
        metavar="NAME",
        help="Accept the risks with this name, or that it is unchecked. Can be repeated.",
    ),
]
WaitOption = Annotated[float, typer.Option(**DURATION, help="Check again for this long, until the check passes.")]


def check(
    ignore: IgnoreOption = None,
    wait: WaitOption = 0.0,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Say what the cluster would survive now, and print each risk with a command that removes it.

    It changes nothing, and lists what it examined. What it cannot see, for example without the admin permission, is
    listed as unchecked. Exit status: 1 if there is a risk, or one that it could not check, otherwise 0.

    ```
    raftq cluster check
    raftq cluster check --ignore single_copy --ignore no_backup
    raftq cluster check --json | jq -r '.risks[].name'
    ```
    """
    if wait < 0:
        raise typer.BadParameter("--wait cannot be negative")
    remedies = Remedies(tuple(connection_options(servers.url)))
    report = with_client(servers, lambda client: _until_clean(client, remedies, ignore or (), wait))
    if as_json:
        print_json(report.as_json())
    else:
        _show(report)
    if not _has_passed(report):
        raise typer.Exit(1)


def _has_passed(report: FitnessReport) -> bool:
    """Whether every risk was ruled out or ignored. A script must not take an unchecked cluster for a safe one."""
    unchecked_risks = [each for each in report.unchecked if each.name in RULES]
    return not report.risks and not unchecked_risks


async def _until_clean(
    client: AsyncClient, remedies: Remedies, ignore: Collection[str], seconds: float
) -> FitnessReport:
    """Repeat the check until it passes or `seconds` have passed, and return the last report."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while True:
        report = assess(await gather(client, client.timeout), remedies, ignore)
        if _has_passed(report) or loop.time() >= deadline:
            return report
        await asyncio.sleep(_POLL_SECONDS)


def _show(report: FitnessReport) -> None:
    print_text(report.verdict)
    for kind, finding in report.lines():
        print_text(f"{kind} {finding.name}: {finding.text}")
        if finding.remedy:
            print_text(f"    {finding.remedy}")
    print_text(report.scope)
    print_text(report.summary)
