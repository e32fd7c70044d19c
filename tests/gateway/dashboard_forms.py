"""Every form of the dashboard: what it needs, how to fill it in, what it asks, and what it changes."""

from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import Any, NamedTuple
from uuid import uuid4

from dashboard_support import LOGIN
from gateway_support import create, until

import raftq
from raftq.base.security.scram import is_session_token
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.jobs import Jobs

QUEUE, USER = "/ui/queues/{name}", "/ui/users/{name}"
PASSWORD = "another long password"
TWICE = {"password": PASSWORD, "repeated": PASSWORD}


class Subject:
    """The queue or user of one test. Its methods build it, and `state` reads it as a client does."""

    def __init__(self, site):
        self.site, self.admin, self.name = site, site.admin, "q" + uuid4().hex[:12]
        self.job = ""

    def nothing(self):
        pass

    def topic(self):
        """A log with three messages, of which the subscription c has rejected the first."""
        self.admin.create_queue(self.name, partitions=1, retain="log", retain_seconds="7d")
        for each in "ac":
            self.admin.subscribe(self.name, each)
        self.admin.unsubscribe(self.name, "default")
        self.admin.send_many(self.name, [b"x"] * 3)
        [first] = self.admin.receive(self.name, subscription="c", max_messages=1, wait=20)
        first.nack(reject=True)
        until(lambda: self.state()["c.dead"])

    def paused_topic(self):
        self.topic()
        self.admin.pause_queue(self.name)

    def paused_subscriptions(self):
        self.topic()
        for each in "ac":
            self.admin.pause_queue(self.name, subscription=each)

    def standby(self):
        async def follow():
            async with raftq.AsyncClient(self.site.url, **LOGIN) as client:
                call, origin = (ClusterRequests(client).call, {"source": "0" * 32, "source_queue": 1, "run": 1})
                queue = (await call(ops.CREATE_STANDBY(name=self.name, config={}, **origin)))["standby"]["queue"]
                where = {"group": queue["partitions"][0]["group"], "queue": queue["id"], "partition": 0}
                await call(ops.FOLLOW_PARTITION(move=1, source_queue=1, committed=0, **where))
                ends = {str(queue["id"]): [0]}
                await call(ops.COMMIT_STANDBYS(run=1, generation=queue["id"], cut_at=queue["id"], ends=ends))

        self.site.run(follow())

    def dead_letter_queue(self, count=2):
        source = f"{self.name}-source"
        with suppress(raftq.QueueNotFound):
            self.admin.update_queue(source, dead_letter_queue=None)
            self.admin.delete_queue(source, force=True)
        create(self.site.admin_sqs, self.name)
        self.admin.create_queue(source, partitions=1, dead_letter_queue=self.name)
        self.admin.send_many(source, [b"x"] * count)
        self.admin.nack(self.admin.receive(source, max_messages=count, wait=20), reject=True)
        until(lambda: self.state()["default.ready"] == count)

    def slow_redrive(self):
        self.dead_letter_queue(100)
        arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"
        self.site.admin_sqs.start_message_move_task(SourceArn=arn, MaxNumberOfMessagesPerSecond=1)

    def jobs(self, **outcome):
        """Two jobs, each of which a worker has ended with this outcome."""
        with closing(Jobs(self.site.url, **LOGIN)) as jobs:
            task = jobs.task(name="shop.charge", queue=self.name)(lambda: None)
            self.job, _ = task.enqueue().id, task.enqueue()
        for _ in range(2 if outcome else 0):
            self.admin.nack(self.admin.receive(self.name, max_messages=1, wait=20), **outcome)

    def dead_jobs(self):
        self.jobs(reject=True)

    def retrying_jobs(self):
        self.jobs(delay=900)

    def user(self):
        self.admin.create_user(self.name, LOGIN["password"])
        self.admin.grant(self.name, ["send"], queues="orders")
        self.admin.create_token(self.name)
        self.admin.create_access_key(self.name)

    def state(self):
        return self._of_queue() | self._of_user()

    def _of_queue(self):
        try:
            queue = self.admin.get_queue(self.name)
        except raftq.QueueNotFound:
            return {"queue": None}
        [stats] = self.admin.queue_stats(self.name)
        state = {"queue": True, "standby": stats.is_standby, **queue.options}
        state.pop("labels", None)
        for name, each in stats.subscriptions.items():
            state |= {f"{name}.{field}": getattr(each, field) for field in ("ready", "delayed", "dead")}
            if not stats.is_standby:
                policy = self.admin.describe_queue(self.name, subscription=name).policy
                state |= {f"{name}.{option}": value for option, value in policy.items() if value}
        if stats.dead_letter_sources:
            arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"
            moves = self.site.admin_sqs.list_message_move_tasks(SourceArn=arn, MaxResults=10).get("Results", [])
            state["moves"] = [each["Status"] for each in moves]
            if {"RUNNING", "CANCELLING", "CANCELLED"} & {*state["moves"]}:
                return {"moves": state["moves"]}
        return state

    def _of_user(self):
        user = next((each for each in self.admin.list_users() if each.name == self.name), None)
        if user is None:
            return {"user": None}
        return {
            "user": True,
            "grants": sorted(each.permission for each in user.grants),
            "tokens": sum(not is_session_token(each.id) for each in self.admin.list_tokens(self.name)),
            "keys": len(self.admin.list_access_keys(self.name)),
            "has_new_password": self._logs_in(PASSWORD),
        }

    def _logs_in(self, password):
        with suppress(raftq.AuthenticationFailed), raftq.Client(self.site.url, user=self.name, password=password) as it:
            return bool(it.whoami())
        return False


class Form(NamedTuple):
    """`wrong` has a field, a value that it refuses, and the start of the reason."""

    build: Callable[[Subject], None]
    page: str
    changes: dict[str, Any]
    """All that differs in `Subject.state` afterwards."""
    typed: Mapping[str, str] = {}
    wrong: tuple[str, str, str] | None = None
    asks: str = ""
    """The words on the page whose button makes the change."""
    after: str = ""
    """The form that leads to this one."""


def _in_c(tab):
    return f"{QUEUE}{tab}?subscription=c"


_JOBS, _JOB = "/ui/jobs/list?queue={name}&task=shop.charge", "/ui/jobs/job?id={job}"
_OWN = _in_c("/subscription")
_CONFIRM, _MISTYPED = {"confirm": "{name}"}, ("confirm", "other", "Type {name} to confirm")
_DIFFERING = ("repeated", "something else", "The two passwords differ")
EVERYTHING = ...
"""In `changes`: what was created or deleted makes all else differ too."""

FORMS = {
    "/ui/create": Form(
        Subject.nothing,
        "/ui/create",
        {"queue": True, "delivery_rate": 5, EVERYTHING: True},
        {"queue": "{name}", "delivery_rate": "5/s", "delivery_burst": "9"},
        ("delivery_rate", "", 'Delivery burst needs a "Delivery rate"'),
    ),
    f"{QUEUE}/edit": Form(
        Subject.topic,
        _in_c("/edit"),
        {"retain_seconds": 3600, "partitions": 2},
        {"retain_seconds": "1h", "partitions": "2"},
        ("retain_seconds", "7", "Log retention time"),
        "is final: they cannot be lowered .* for only 1 hour. Of its 3 retained messages, 0 are older",
    ),
    f"{QUEUE}/pause": Form(Subject.topic, _in_c(""), {"paused": True}, asks="Pause all subscriptions"),
    f"{QUEUE}/resume": Form(Subject.paused_topic, _in_c(""), {"paused": None}, asks="Resume all subscriptions"),
    f"{QUEUE}/promote": Form(Subject.standby, QUEUE, {"standby": False}, asks="Promote {name}\\? .* for good"),
    f"{QUEUE}/purge": Form(
        Subject.topic, _in_c("/purge"), {"c.ready": 0}, _CONFIRM, _MISTYPED, r"subscription c of {name}\? .*\(now 2\)"
    ),
    f"{QUEUE}/delete": Form(
        Subject.topic,
        _in_c("/delete"),
        {"queue": None, EVERYTHING: True},
        _CONFIRM,
        _MISTYPED,
        r"Delete {name}\? .* 3 retained messages .* 1 dead letter",
    ),
    f"{QUEUE}/send": Form(
        Subject.topic,
        _in_c("/send"),
        {"a.ready": 4, "c.ready": 3},
        {"body": "\n two\nlines </textarea> 👩🏽‍💻", "key": "k", "attributes": "type=paid"},
        ("delay", "soon", "Delay"),
    ),
    f"{QUEUE}/cancel": Form(
        Subject.topic,
        _in_c("/messages") + "&id=0:2",
        {"a.ready": 2, "c.ready": 1},
        asks=r"Cancel the message 0:2 of {name}\?",
    ),
    f"{QUEUE}/redrive": Form(
        Subject.topic, _in_c("/dead"), {"c.dead": 0, "c.ready": 3}, asks="1 dead letter in the subscription c of {name}"
    ),
    f"{QUEUE}/move": Form(
        Subject.dead_letter_queue,
        f"{QUEUE}/move",
        {"default.ready": 0, "moves": ["COMPLETED"]},
        {"rate": "100"},
        ("destination", "missing", "Destination: there is no such queue"),
        "Move 2 messages from {name} to .*{name}-source",
    ),
    f"{QUEUE}/move/one": Form(
        Subject.dead_letter_queue,
        f"{QUEUE}/messages?id=0:0",
        {"default.ready": 1},
        asks="Redrive the message 0:0 of {name}",
    ),
    f"{QUEUE}/move/cancel": Form(Subject.slow_redrive, f"{QUEUE}/move", {"moves": ["CANCELLED"]}),
    f"{QUEUE}/subscription/options": Form(
        Subject.topic,
        _OWN,
        {"c.max_in_flight": 4},
        {"max_in_flight": "4"},
        ("backoff", "-1s", "First retry delay"),
    ),
    f"{QUEUE}/subscription/pause": Form(Subject.topic, _in_c(""), {"c.paused": True}, asks="Pause c"),
    f"{QUEUE}/subscription/resume": Form(Subject.paused_subscriptions, _in_c(""), {"c.paused": None}, asks="Resume c"),
    f"{QUEUE}/subscription/skip": Form(
        Subject.topic,
        _OWN,
        {"c.ready": 1, "c.dead": 2},
        {"message": "0/1"},
        ("message", "no id", ""),
        "Skip the message 0:1 in the subscription c of {name}",
    ),
    f"{QUEUE}/subscription/redeliver": Form(
        Subject.topic, _OWN, {"c.ready": 3, "c.dead": 0}, {"message": "0/0"}, ("message", "0/99", "")
    ),
    f"{QUEUE}/subscription/seek/preview": Form(Subject.topic, _OWN, {}, {"to": "latest"}, ("to", "somewhere", "")),
    f"{QUEUE}/subscription/seek": Form(
        Subject.topic,
        _OWN,
        {"c.ready": 0},
        asks="From latest, .* skip 2 unfinished messages",
        after=f"{QUEUE}/subscription/seek/preview",
    ),
    "/ui/jobs/retry": Form(
        Subject.dead_jobs, _JOBS, {"default.ready": 2, "default.dead": 0}, asks="2 dead jobs of shop.charge in {name}"
    ),
    "/ui/jobs/cancel": Form(Subject.jobs, _JOBS, {"default.ready": 0}, asks="2 waiting jobs of shop.charge in {name}"),
    "/ui/jobs/run": Form(
        Subject.retrying_jobs,
        _JOBS,
        {"default.ready": 2, "default.delayed": 0},
        asks="2 retrying jobs of shop.charge in {name}",
    ),
    "/ui/jobs/job/run": Form(
        Subject.retrying_jobs, _JOB, {"default.ready": 1, "default.delayed": 1}, asks="Run the job {job} of shop.charge"
    ),
    "/ui/jobs/job/abort": Form(Subject.jobs, _JOB, {"default.ready": 1}, asks="Abort the job {job} of shop.charge"),
    "/ui/jobs/job/retry": Form(Subject.dead_jobs, _JOB, {"default.ready": 1, "default.dead": 1}),
    "/ui/jobs/job/cancel": Form(Subject.jobs, _JOB, {"default.ready": 1}, asks="Cancel the job {job} of shop.charge"),
    "/ui/users": Form(
        Subject.nothing,
        "/ui/users",
        {"user": True, "has_new_password": True, EVERYTHING: True},
        {"user": "{name}", **TWICE},
        _DIFFERING,
    ),
    f"{USER}/delete": Form(
        Subject.user, USER, {"user": None, EVERYTHING: True}, _CONFIRM, _MISTYPED, "their 1 token and 1 access key"
    ),
    f"{USER}/grant": Form(
        Subject.user,
        USER,
        {"grants": ["audit", "receive", "send"]},
        {"receive": "on", "audit": "on", "queues": "orders"},
        ("queues", "no such/pattern", ""),
    ),
    f"{USER}/revoke": Form(Subject.user, USER, {"grants": []}, asks="Revoke send on orders from {name}"),
    f"{USER}/password": Form(Subject.user, USER, {"has_new_password": True}, TWICE, _DIFFERING),
    f"{USER}/tokens": Form(
        Subject.user, USER, {"tokens": 2}, {"expires_in": "1d"}, ("expires_in", "soon", "Expires in")
    ),
    f"{USER}/tokens/revoke": Form(Subject.user, USER, {"tokens": 0}, asks=r"Revoke the token rqt_\w+ of {name}"),
    f"{USER}/keys": Form(Subject.user, USER, {"keys": 2}),
    f"{USER}/keys/delete": Form(Subject.user, USER, {"keys": 0}, asks=r"Delete the access key \w+ of {name}"),
    "/ui/account": Form(
        Subject.user,
        "/ui/account",
        {"has_new_password": True},
        {"current": LOGIN["password"], **TWICE},
        ("current", "not the password", "The current password is wrong"),
    ),
}
"""By the route to which each one posts."""
