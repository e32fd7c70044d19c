"""The application whose jobs with ids release 0.7.0 has left waiting."""

import enum
from functools import wraps

from raftq.jobs import Jobs

Action = enum.IntEnum("Action", "CREATE REMIND")


def with_session(function):
    return wraps(function)(lambda *args: function("session", *args))


class Application:
    def __init__(self, url):
        self.jobs = jobs = Jobs(url)

        @with_session
        def mail(session, user, action: Action, language=None): ...

        self.mail = jobs.task(name="mail", dedup_id=lambda user, action: f"{user}-{action.value}-None")(mail)
        self.sync = jobs.task(name="sync", unique="{user}")(lambda user: None)
        self.total = jobs.task(name="total", key="user-{user}", unique="{user}")(lambda user: None)

    def enqueue_all(self, user):
        sent = [
            self.mail.enqueue(user, Action.REMIND),
            self.sync.enqueue(user),
            self.total.enqueue(user),
            self.sync.using(delay="1d").enqueue(f"{user} later"),
        ]
        return [job.id for job in sent]
