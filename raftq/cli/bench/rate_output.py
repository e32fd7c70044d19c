"""Prints the trials and the result of `raftq bench load --find-rate`."""

from typing import Final

from raftq.bench.load.find_rate import FoundRate, RateGoal, Trial, p99_ms
from raftq.cli.bench import load_output
from raftq.cli.framework.output import print_json, print_text
from raftq.errors import RaftqError

_LINE: Final = "{:>10} {:>10} {:>10} {:>9} {:>13} {:>10}  {}"
_HEADINGS: Final = "rate", "sent/s", "received/s", "p99 ms", "busiest node", "generator", "result"


def _condition(goal: RateGoal) -> str:
    latency = "" if goal.p99 is None else f"a p99 of at most {goal.p99 * 1_000:g} ms and "
    return f"{latency}no growing backlog"


def print_goal(goal: RateGoal, *, as_json: bool) -> None:
    show = load_output.printer(as_json=as_json)
    seconds = goal.workload.warm_up + goal.workload.seconds
    show(f"Finding the highest rate with {_condition(goal)}, in trials of {seconds:g} s")
    show(_LINE.format(*_HEADINGS))


def print_trial(trial: Trial, *, as_json: bool) -> None:
    report = trial.report
    busiest = max((node.busy for node in trial.nodes), default=None)
    line = _LINE.format(
        f"{trial.rate:,}",
        f"{report.sent_per_second:,.0f}",
        f"{report.received_per_second:,.0f}",
        load_output.milliseconds(p99_ms(report)),
        "-" if busiest is None else f"{busiest:.0%}",
        f"{report.generator_share:.0%}",
        trial.verdict,
    )
    load_output.printer(as_json=as_json)(line)


def print_found(found: FoundRate, url: str | None, *, as_json: bool) -> None:
    limit = found.bottleneck
    if as_json:
        search = {
            "rate": found.rate,
            "limited_by": limit.kind if limit else None,
            "limiting_node": limit.node if limit else None,
            "limit": limit.text if limit else None,
            "trials": [trial.row() for trial in found.trials],
        }
        print_json(search | load_output.report_row(found.report, url))
        return
    load_output.print_figures(found.report)
    if found.rate is not None:
        print_text(f"Highest rate with {_condition(found.goal)}: {found.rate:,} messages per second.")
    if limit is not None:
        print_text(f"Limited by {limit.text}.")


def fail_without_rate(found: FoundRate) -> None:
    """Fail the command if no rate held. Raises: RaftqError."""
    if found.rate is None:
        lowest = found.trials[-1].rate
        raise RaftqError(f"not even {lowest} messages per second had {_condition(found.goal)}")
