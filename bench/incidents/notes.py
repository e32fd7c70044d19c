"""What senders and workers write down themselves, and its sums. None of it comes from the log."""

import json
import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

Note = dict[str, Any]

FILE_NAME: Final = "notes.jsonl"
_OUTCOMES: Final = ("success", "failure", "postponed")


def write(directory: Path, event: str, **fields: object) -> None:
    """Append a note in one write, so that processes can share the file and a kill loses nothing."""
    line = json.dumps({"event": event, "time": time.time(), **fields}) + "\n"
    descriptor = os.open(directory / FILE_NAME, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        os.write(descriptor, line.encode())
    finally:
        os.close(descriptor)


def read(directory: Path) -> list[Note]:
    """Return the notes in their order, without a last line that is still being written."""
    lines = (directory / FILE_NAME).read_text().split("\n")[:-1]
    return [json.loads(line) for line in lines]


def of(notes: Iterable[Note], **wanted: object) -> list[Note]:
    """Return the notes that have these values."""
    return [note for note in notes if wanted.items() <= note.items()]


def sum_attempts(notes: Sequence[Note]) -> dict[str, Any]:
    """Count the starts and their outcomes. An unfinished attempt was killed, or ran at the end."""
    counts = Counter(note["event"] for note in notes)
    failures = of(notes, event="failure")
    return {
        "starts": counts["start"],
        "successes": counts["success"],
        "failures": counts["failure"],
        "postponed": counts["postponed"],
        "unfinished_attempts": counts["start"] - sum(counts[each] for each in _OUTCOMES),
        "errors": dict(Counter(note["error"] for note in failures)),
        "failures_by_customer": dict(Counter(note["customer"] for note in failures)),
    }


def sum_jobs(sends: Sequence[Note], attempts: Sequence[Note], *, slo: float, ended_at: float) -> dict[str, Any]:
    """Sum up what became of these jobs.

    A wait lasts from the send to the first start, or else to the end of the play, even if it expired.
    """
    by_job: dict[int, list[Note]] = defaultdict(list)
    for note in attempts:
        by_job[note["number"]].append(note)
    own = [note for send in sends for note in by_job[send["number"]]]
    starts = [of(by_job[send["number"]], event="start") for send in sends]
    waits = [
        (started[0]["time"] if started else ended_at) - send["time"]
        for send, started in zip(sends, starts, strict=True)
    ]
    succeeded = {note["number"] for note in of(own, event="success")}
    return {
        "sent": len(sends),
        "sent_later_than_slo": sum(send["held_seconds"] > slo for send in sends),
        "never_started": starts.count([]),
        "never_succeeded": len(sends) - len(succeeded),
        "waited_beyond_slo": sum(wait > slo for wait in waits),
        "median_wait_seconds": _median(waits),
        "longest_wait_seconds": round(max(waits, default=0.0), 2),
        "median_run_seconds": _median([note["seconds"] for note in own if "seconds" in note]),
        "most_starts_of_one_job": max(map(len, starts), default=0),
        **sum_attempts(own),
    }


def sum_phases(
    sends: Sequence[Note],
    attempts: Sequence[Note],
    phases: Mapping[str, tuple[float, float]],
    *,
    slo: float,
    ended_at: float,
) -> dict[str, Any]:
    """Sum up the jobs that were sent in each phase, which is a range of times."""
    return {
        name: sum_jobs([send for send in sends if since <= send["time"] < until], attempts, slo=slo, ended_at=ended_at)
        for name, (since, until) in phases.items()
    }


def _median(values: Sequence[float]) -> float | None:
    return round(sorted(values)[len(values) // 2], 2) if values else None
