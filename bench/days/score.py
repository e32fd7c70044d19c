"""Scores the findings of `raftq analyze` on generated days, in one Spark session.

    python -m bench.days.score FIRST_SEED [--seeds 200] [--days 1] [--no-spark]

Two of every five seeds are healthy, and the others take the kinds of incident in turn. A day's events go
through the pairing, roll-ups and findings of the product. An incident is scored if at least ten of the jobs
that were due in it, or within an SLO of it, were late. It is right if the report's first finding overlaps it,
has its cause first, and names its task or key, or none if it had none. Incidents with fewer late jobs are
counted apart, as "few late".
"""

import argparse
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from bench.days.fleet import EPOCH, Fleet, micros
from bench.days.plans import DAY, INCIDENTS, MAIN_QUEUE, SLO, Incident, QueuePlan, plan
from raftq.base.limits import SECOND
from raftq.past.log_events import LogEvent
from raftq.spark.analysis import event_tables, pairing, queries
from raftq.spark.analysis.aggregates import Aggregates, LimitsChange, QueueLimits, Stretch
from raftq.spark.analysis.analysis_report import make_report
from raftq.spark.analysis.causes import episode_evidence as causes
from raftq.spark.analysis.problems import Problem
from raftq.spark.analysis.wait_table import AnalysisScope
from raftq.spark.datasets import dataset_of
from raftq.spark.session import session

_LATE_MIN: Final = 10
_CAUSES: Final = {
    "failing dependency": causes.JOBS_FAILED,
    "slow task": causes.JOBS_SLOWED,
    "all twice as slow": causes.JOBS_SLOWED,
    "burst": causes.ARRIVALS_ROSE,
    "half the fleet lost": causes.CONSUMERS_GONE,
    "whole fleet lost": causes.CONSUMERS_GONE,
    "hot key": causes.HOT_KEY,
    "pause": causes.PAUSED,
    "cluster down": causes.CLUSTER_DOWN,
}


class Played(NamedTuple):
    """`late` counts the incident's late jobs by the model's own clock."""

    aggregates: Aggregates
    incident: Incident | None
    late: int


class Result(NamedTuple):
    """`mark` is "right", "harmless", or what was wrong."""

    seed: int
    kind: str
    mark: str


def incident_of(seed: int) -> str | None:
    return None if seed % 5 < 2 else INCIDENTS[seed % len(INCIDENTS)]


def play(plans: Sequence[QueuePlan], *, seed: int, seconds: float = DAY, slo: int = SLO) -> Played:
    """Play the plans in the model, and aggregate their events in this process."""
    names = {queue: each.name for queue, each in enumerate(plans, 1)}
    fleets = {queue: Fleet(plans[queue - 1], queue=queue, seed=seed, until=seconds) for queue in names}
    excerpt = event_tables.joined(_excerpt(queue, fleet) for queue, fleet in fleets.items() if fleet.events)
    periods = pairing.periods_of(excerpt, names=names, restatements=[], since=0)
    incident = plans[0].incident
    stretches = {}
    late = 0
    if incident is not None:
        stretches[incident.kind] = [Stretch(EPOCH + incident.start, EPOCH + incident.stop)]
        late = sum(
            (message.finished or seconds) - message.due > slo
            for message in fleets[1].messages
            if incident.start - slo <= message.due < incident.stop + slo
        )
    end = micros(seconds)
    aggregates = queries.aggregate(
        dataset_of(None, [periods]),
        AnalysisScope(since=micros(0), until=end, complete_until=end, slo=slo * SECOND),
        pauses={MAIN_QUEUE: stretches.get("pause", [])},
        logs={each.name for each in plans if not each.workers},
    )
    by_key = [LimitsChange(EPOCH, QueueLimits(is_ordered_by_key=True))]
    aggregates = replace(
        aggregates,
        outages=stretches.get("cluster down", []),
        limits={each.name: by_key for each in plans if any(job.key for job in each.jobs)},
        # Each fleet numbers its own sessions, as a group does.
        groups={name: frozenset([queue]) for queue, name in names.items()},
    )
    return Played(aggregates, incident, late)


def _excerpt(queue: int, fleet: Fleet) -> event_tables.EventTables:
    events = dict(zip(LogEvent._fields, zip(*fleet.events, strict=True), strict=True))
    events |= {"group": events["queue"], "position": events["index"]}
    events["is_given_back"] = tuple(index in fleet.given_back for index in events["index"])
    # The model requeues only what a lost worker held.
    events["is_lost"] = tuple(kind == "requeued" for kind in events["event"])
    messages = [
        {
            "queue": queue,
            "partition": 0,
            "offset": message.offset,
            "sent_at": micros(message.job.sent),
            "key": message.job.key,
            "task": message.job.task or None,
        }
        for message in fleet.messages
    ]
    return event_tables.EventTables(
        events=pa.Table.from_pydict(events, event_tables.EVENTS),
        messages=pa.Table.from_pylist(messages, event_tables.MESSAGES),
    )


def mark(played: Played) -> str:
    findings = make_report("generated", played.aggregates).findings
    if played.incident is None:
        return "false finding" if findings else "right"
    if not played.late:
        return "harmless"
    found = _mark_of_finding(findings[0], played.incident) if findings else "no finding"
    return found if played.late >= _LATE_MIN else f"few late, {found}"


def _mark_of_finding(finding: Problem, incident: Incident) -> str:
    found = Stretch((finding.start or 0) - EPOCH, (finding.stop or 0) - EPOCH)
    if not found.overlap(Stretch(incident.start, incident.stop + SLO)):
        return "another finding first"
    if list(finding.causes[:1]) != [_CAUSES[incident.kind]]:
        return "wrong cause" if finding.causes else "no cause"
    is_blamed = finding.key == incident.key if incident.key else finding.task == incident.task
    return "right" if is_blamed else "wrong task or key"


def _score(days: int, seed: int) -> Iterator[tuple[int, Result]]:
    kind = incident_of(seed)
    played = play(plan(seed, kind, days=days), seed=seed, seconds=days * DAY)
    yield seed, Result(seed, kind or "healthy", mark(played))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first_seed", type=int)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--days", type=int, default=1, help="days of each seed, with one incident at most")
    parser.add_argument("--no-spark", action="store_true", help="work in this process")
    arguments = parser.parse_args()
    seeds = range(arguments.first_seed, arguments.first_seed + arguments.seeds)
    with nullcontext() if arguments.no_spark else session(app_name="score", master="local[2]", short_job=True) as spark:
        results = dataset_of(spark, seeds, tasks=2).map(partial(_score, arguments.days)).collect()
    for kind in ("healthy", *INCIDENTS):
        print(f"{kind}: {dict(Counter(each.mark for each in results if each.kind == kind))}")
    for result in results:
        if result.mark not in {"right", "harmless"}:
            print(f"seed {result.seed}, {result.kind}: {result.mark}")


if __name__ == "__main__":
    # Spark's workers find functions by the name of their module, which must not be __main__.
    from bench.days import score  # noqa: PLW0406

    score.main()
