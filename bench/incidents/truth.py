"""What really happened in a play, against which a report can be checked. Times are Unix seconds."""

import inspect
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from bench.incidents import notes
from bench.incidents.incident import SLO_SECONDS, Application, Incident
from bench.incidents.stage import Stage


def subscriptions_of(application: Application) -> list[str]:
    """Return each as QUEUE/SUBSCRIPTION."""
    return sorted(
        {f"{task.queue.name}/{subscription}" for task in application.tasks for subscription in task.queue.subscriptions}
    )


async def truth_of(incident: Incident, neighbours: Application, stage: Stage, *, ended_at: float) -> dict[str, Any]:
    """Return the content of truth.json. Only `left` comes from the node."""
    written = notes.read(stage.directory)
    started_at = stage.began_at + incident.start
    repaired_at = stage.began_at + incident.repair
    phases = {
        "all": (stage.began_at, ended_at),
        "sent_before": (stage.began_at, started_at),
        "sent_during": (started_at, repaired_at),
        "sent_after": (repaired_at, ended_at),
    }
    own = subscriptions_of(incident)
    others = subscriptions_of(neighbours)
    tasks: dict[str, dict[str, Any]] = {name: {} for name in own + others}
    for task in incident.tasks + neighbours.tasks:
        sends = notes.of(written, event="send", task=task.name)
        for subscription in task.queue.subscriptions:
            attempts = notes.of(written, subscription=subscription)
            tasks[f"{task.queue.name}/{subscription}"][task.name] = notes.sum_phases(
                sends, attempts, phases, slo=SLO_SECONDS, ended_at=ended_at
            )
    culprit = {kind: names for kind, names in asdict(incident.culprit).items() if names}
    actions = notes.of(written, event="action")
    return {
        "source": {
            "title": incident.title,
            "address": incident.address,
            "summary": " ".join((inspect.getdoc(incident) or "").split()),
        },
        "cause": incident.cause,
        "culprit": culprit or None,
        "slo_seconds": SLO_SECONDS,
        "began_at": stage.began_at,
        "incident_at": started_at,
        "repaired_at": None if incident.fault_seconds is None else repaired_at,
        "ended_at": ended_at,
        # More than a second or two means that the machine was too busy to play the script.
        "longest_lag_seconds": max((note.get("lag_seconds", 0.0) for note in written), default=0.0),
        "affected": [name for name in own if name not in incident.unharmed],
        "healthy": [*incident.unharmed, *others],
        "kills": len(notes.of(actions, action="kill")),
        "actions": actions,
        "workers": _workers(stage, written),
        "tasks": tasks,
        "left": {name: await _left(stage, name) for name in tasks},
    }


def _workers(stage: Stage, written: Sequence[notes.Note]) -> dict[str, Any]:
    return {
        worker.name: {
            "pid": worker.process.pid,
            "queues": [queue.name for queue in worker.pool.queues],
            "slots": worker.pool.slots,
            "exit_status": worker.process.poll(),
            **notes.sum_attempts(notes.of(written, worker=worker.name)),
        }
        for worker in stage.workers
    }


async def _left(stage: Stage, name: str) -> dict[str, int]:
    queue, subscription = name.split("/")
    found = await stage.client.describe_queue(queue, subscription=subscription)
    return {"ready": found.ready, "in_flight": found.in_flight, "delayed": found.delayed, "dead": found.dead}
