"""`raftq bench applications`: measures the CPU cost of SQS requests, transactions and event stores."""

import tempfile
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.base.env import loop
from raftq.bench.applications import event_saves, sqs, transactions
from raftq.bench.applications.turns import ApplicationBenchPlan
from raftq.bench.brokers.elasticmq import ElasticMQ
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.registry import provide
from raftq.bench.clusters import cluster
from raftq.cli.bench.reporter import reporting
from raftq.cli.framework.options import JsonOption
from raftq.cli.framework.output import print_note


class Workload(StrEnum):
    """The measurements that `--only` selects."""

    SQS = sqs.CASE
    TRANSACTIONS = transactions.CASE
    EVENTS = event_saves.CASE


_MEASURE: Final = {
    Workload.SQS: sqs.measure,
    Workload.TRANSACTIONS: transactions.measure,
    Workload.EVENTS: event_saves.measure,
}


def applications(
    messages: Annotated[int, typer.Option(min=64, max=1_000_000, help="Messages in each turn.")] = 2_560,
    rounds: Annotated[int, typer.Option(min=1, max=1_000, help="Rounds of each workload.")] = 5,
    only: Annotated[list[Workload] | None, typer.Option(help="Run only this workload. Repeat for more.")] = None,
    peers: Annotated[bool, typer.Option(help="Also measure ElasticMQ and SQLite.")] = True,
    install: Annotated[bool, typer.Option(help="Fetch ElasticMQ with Maven if it is missing.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Measure the CPU of a message through SQS, in a transaction, and in an event store.

    sqs-singles: single requests of 16 senders and 16 workers, beside ElasticMQ, which needs Java.
    transactions: a transaction for each message from 64 tasks, beside a plain send and ack.
    event-saves: saves of the eventsourcing library from 16 threads, beside its SQLite module.

    Three local nodes are started. Each workload takes turns with what it is compared with, and
    each turn checks its result. What is not installed is reported as not measured.

        raftq bench applications --install
        raftq bench applications --only transactions --rounds 3 --json
    """
    chosen = [workload for workload in Workload if not only or workload in only]
    if install and peers and Workload.SQS in chosen:
        provide([ElasticMQ], install=True, announce=print_note)
    pairs = [workload for workload in chosen if peers or workload is Workload.TRANSACTIONS]
    with reporting((len(chosen) + len(pairs)) * rounds, as_json=as_json) as reporter:
        plan = ApplicationBenchPlan(
            messages=messages, rounds=rounds, has_peers=peers, begin=reporter.begin, add=reporter.add
        )
        loop.run(_measure(chosen, plan))


async def _measure(workloads: list[Workload], plan: ApplicationBenchPlan) -> None:
    plan.begin("starting the nodes")
    with tempfile.TemporaryDirectory(prefix="raftq-applications-") as directory:
        async with cluster(Raftq()) as nodes:
            await nodes.until_balanced()
            for workload in workloads:
                await _MEASURE[workload](nodes, Path(directory), plan)
