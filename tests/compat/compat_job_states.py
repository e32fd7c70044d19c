"""Asks the readers of a job's state about a given status and given records.

Only the cluster behind a reader is replaced, by `Stored`.
"""

import json
from itertools import chain, product
from types import SimpleNamespace
from typing import NamedTuple

from raftq import MessageStatus, errors
from raftq.contrib.django import task_records as django_records
from raftq.contrib.django import task_results
from raftq.jobs import cluster_backend, outcomes
from raftq.jobs.calls import finding, job_summary
from raftq.jobs.flows import member_outcomes, successes

JOB, COPY, CALL = "default:0:7:call", "default:0:9:call", "call"


class Status(NamedTuple):
    state: str
    reason: str = ""
    error: str = ""
    delivery_count: int = 0


STATUSES = [
    Status("delayed"),
    Status("ready"),
    Status("delayed", "", "the queue's error", 2),
    Status("ready", "", "the queue's error", 2),
    Status("in_flight", "", "", 2),
    Status("acked"),
    Status("acked", "acked_late"),
    Status("dead", "rejected", "the queue's error", 2),
    Status("dead", "delivery_limit", "the queue's error", 2),
    Status("dead", "expired", "the queue's error", 2),
    Status("dead", "forwarded"),
    Status("dead", "purged_dead"),
    Status("discarded", "cancelled"),
    Status("discarded", "purged"),
    Status("unknown"),
]


class Outcome(NamedTuple):
    """A record of `raftq.jobs`. `of` is "job", "copy", or "other" for another call with the job's id."""

    of: str
    state: str
    delivery_count: int

    def encode(self):
        text = " ".join(map(str, self))
        ending = {"reason": "rejected", "error": text, "traceback": text}
        fields = {
            "task": "add",
            "id": COPY if self.of == "copy" else JOB,
            "call_id": "other" if self.of == "other" else CALL,
            "sent_at": 1.0 if self.of == "other" else 2.0,
            "state": self.state,
            "delivery_count": self.delivery_count,
        }
        return json.dumps(fields | (ending if self.state == "dead" else {"value": text})).encode()


class Report(NamedTuple):
    """A record of a Django worker. One that is READY has failed, and expects another attempt."""

    status: str
    delivery_count: int
    is_acked_early: bool

    def encode(self):
        text = " ".join(map(str, self))
        fields = {
            "id": CALL,
            "task": "add",
            "queue_name": "default",
            "priority": 0,
            "run_after": None,
            "args": [],
            "kwargs": {},
            "enqueued_at": 1.0,
            "position": {"queue": "default", "queue_id": 1, "partition": 0, "offset": 7},
            "errors": [["Error", text]] if self.status in {"READY", "FAILED"} else [],
            "return_value": text if self.status == "SUCCESSFUL" else None,
        }
        return json.dumps(fields | self._asdict()).encode()


def _sequences(records, length_max):
    return chain.from_iterable(product(records, repeat=n) for n in range(length_max + 1))


def job_cases():
    """Return each status with each sequence of up to three records."""
    records = [Outcome("job", state, count) for state in ("acked", "dead") for count in (1, 2)]
    records += [Outcome("copy", "acked", 1), Outcome("copy", "dead", 1), Outcome("other", "dead", 3)]
    return list(product(STATUSES, _sequences(records, 3)))


def django_cases():
    """Return each status with the reports of one or two attempts. An attempt ends at most once."""
    kinds = product(("RUNNING", "READY", "SUCCESSFUL", "FAILED"), (1, 2), (False, True))
    sequences = [
        each
        for each in _sequences([Report(*kind) for kind in kinds], 2)
        if each and len({(one.delivery_count, one.status == "RUNNING") for one in each}) == len(each)
    ]
    return list(product(STATUSES, sequences))


class Stored:
    """Stands in for the client, the log of results and the waits of a reader."""

    name = "raftq-results"

    def __init__(self, status, records):
        self._status = status
        self._bodies = [each.encode() for each in records]
        self._key = b"django:call" if records and isinstance(records[0], Report) else b"call"

    async def whoami(self):
        return SimpleNamespace(may=lambda *_: True)

    async def list_queues(self):
        return [SimpleNamespace(name=name, options={}) for name in ("default", self.name)]

    async def message_status(self, *_):
        return [self._status]

    async def status(self, *_):
        return self._status

    async def read(self, _key):
        return self._bodies

    async def read_key(self, _log, key, *, reverse=False, **_):
        bodies = self._bodies if key == self._key else []
        messages = [SimpleNamespace(body=body) for body in bodies]
        return SimpleNamespace(messages=messages[::-1] if reverse else messages)


class Readers:
    """The readers of a job's state. Each returns a state in its own words, then a value or an error."""

    def _status(self, status):
        return MessageStatus(*status)

    def _tracker(self, status, records):
        stored = Stored(self._status(status), records)
        waiting = cluster_backend.ResultWaiters(stored)
        waiting.messages = stored
        job_id, receipt = cluster_backend.JobId.parse(JOB), SimpleNamespace(duplicate=False)
        facts = {"task_name": "add", "keeps_result": True, "is_remote": False, "application": None}
        job = cluster_backend.ClusterJob(stored, stored, waiting, job_id, receipt, call_id=CALL, **facts)
        job._is_latest_copy = True  # The queue holds no copy, and the stand-in cannot be searched.
        return job

    async def status(self, status, records):
        found = await self._tracker(status, records).status()
        return found.state, found.reason

    async def result(self, status, records):
        try:
            ending = await self._tracker(status, records).wait(0)
            return "value", outcomes.result_of(JOB, ending, keeps_result=True, declares_value=True)
        except errors.JobFailed as error:
            return "JobFailed", error.error, error.reason, str(error)
        except (errors.JobNotFound, errors.Timeout) as error:
            return type(error).__name__, str(error)

    async def flow(self, status, records):
        if status.state in {"delayed", "ready", "in_flight"}:
            return ("waits",)
        status = self._status(status)
        are_read = successes.needs_records(status)
        bodies = [each.encode() for each in records if are_read]
        ending = member_outcomes.ending_of(JOB, SimpleNamespace(id=CALL, task="add"), status, bodies)
        is_failure = isinstance(ending, member_outcomes.FailedMember)
        return ("fails", ending.reason) if is_failure else ("goes on", ending.value)

    async def tool(self, status, records):
        """Ask as `raftq job show` and the dashboard do. A job that is "unknown" has no message."""
        detail = job_summary.MessageStateRange(7, 8, **status._asdict(), failures=bool(status.error))
        call, held = job_summary.Call(task="add", id=CALL), SimpleNamespace(message=SimpleNamespace())
        held.message.timestamp = 2.0
        job = job_summary.SeenJob(call, held, job_summary.MessageLocation("default", 0, 7), detail)

        class Finder(finding.JobFinder):
            async def at_id(self, _job_id):
                return None if status.state == "unknown" else job

            async def _after_forwarding(self, *_):
                return None

        try:
            details = await Finder(Stored(status, records)).by_id(job_summary.JobId.parse(JOB))
        except finding.JobNotFound:
            return "unknown", None
        record = details.record
        return details.state, record and (record.result if record.has_result else record.trace)

    async def django(self, status, records):
        latest = None
        for each in records:
            latest = django_records.merged(latest, django_records.decode_record(each.encode()))

        class Store(task_results.ResultStore):
            def result_of(self, record, _name):
                return record

        record = Store(
            "default",
            SimpleNamespace(queue_prefix=""),
            SimpleNamespace(read=lambda _: django_records.TaskRecords(latest, None)),
            lambda _: self._status(status),
        ).get(CALL)
        return record.status, record.return_value, [text for _, text in record.errors]
