"""Uses what release 0.6.0 added, in the form of `compat_services.py`."""

from contextlib import closing
from types import SimpleNamespace

from compat_processes import WAIT_SECONDS, wait_for
from compat_site import DAY, drain

from raftq.jobs import JobFailed, Jobs

DELETED = b"a deleted value"
SUPERSEDED = b"a superseded value"


def _values(client, log):
    return [(message.offset, message.body) for message in client.reader(log, follow=False)]


def fill_removed(site, name):
    """Leaves a log whose only batch has a deleted key and a superseded value between two current ones."""
    client = site.east
    options = {"audit_retention": 0, "compression": "none"}
    client.create_queue(name, index_keys=True, keep_last=1, forget_keys=True, **options)
    bodies = [b"quiet", DELETED * 200, SUPERSEDED * 200, b"current"]
    client.send_many(name, bodies, keys=[b"quiet", b"deleted", b"busy", b"busy"])
    assert client.delete_key(name, b"deleted") == 1
    wait_for("keep_last", lambda: len(_values(client, name)) == 2)
    return client.read_key(name, b"busy").version


def check_removed(site, name, version):
    client = site.east
    assert _values(client, name) == [(0, b"quiet"), (3, b"current")]
    assert not client.read_key(name, b"deleted").messages
    [receipt] = client.append(name, [b"next"], keys=b"busy", expected_versions={b"busy": version})
    expected = [(0, b"quiet"), (receipt.offset, b"next")]
    wait_for("keep_last", lambda: _values(client, name) == expected)


def fill_cancelled(site, name):
    site.east.create_queue(name)
    unwanted, _ = site.east.send_many(name, [b"unwanted", b"wanted"])
    assert site.east.cancel(name, unwanted, ready=True) == 1


def check_cancelled(site, name, _):
    assert drain(site.east, name, 1) == [b"wanted"]
    assert site.east.describe_queue(name).discarded == 1


def _application(url, name):
    """A `Jobs` and its tasks. `calls` lists what they are given."""
    jobs = Jobs(url, queue_prefix=f"{name}.", timeout=WAIT_SECONDS)
    calls = []

    @jobs.task(name="divide", keep_result=True, reject_on=ZeroDivisionError)
    def divide(dividend, divisor):
        calls.append(dividend)
        return {"quotient": dividend / divisor}

    @jobs.task(name="mail", queue="mails", key="user-{user}", dedup_id="{user}-{subject}")
    def mail(user, subject):
        calls.append(subject)

    return SimpleNamespace(jobs=jobs, divide=divide, mail=mail, calls=calls)


def fill_jobs(site, name):
    """Leaves a job in each state, and returns their ids."""
    app = _application(site.east_url, name)
    with closing(app.jobs):
        made = {"succeeded": app.divide.enqueue(1, divisor=2), "failed": app.divide.enqueue(2, 0)}
        app.jobs.worker(burst=True).run()
        made["waiting"] = app.divide.enqueue(3, divisor=2)
        made["urgent"] = app.divide.using(priority=50).enqueue(4, 2)
        made["delayed"] = app.divide.using(delay=DAY).enqueue(5, 2)
        made["cancelled"] = app.divide.enqueue(6, 2)
        assert made["cancelled"].cancel()
        made["mail"] = app.mail.enqueue(7, subject="café")
        return {label: job.id for label, job in made.items()}


def _failure(job):
    try:
        job.result(timeout=WAIT_SECONDS)
    except JobFailed as error:
        return error
    raise AssertionError(f"the job {job.id} has succeeded")


def check_jobs(site, name, ids):
    app = _application(site.east_url, name)
    with closing(app.jobs):
        found = {label: app.jobs.get(job_id) for label, job_id in ids.items()}
        states = [job.status().state for job in found.values()]
        assert states == ["acked", "dead", "ready", "ready", "delayed", "discarded", "ready"], states
        assert found["succeeded"].result(timeout=WAIT_SECONDS) == {"quotient": 0.5}
        assert "ZeroDivisionError" in _failure(found["failed"]).traceback
        assert _failure(found["cancelled"]).reason == "cancelled"
        assert app.mail.enqueue(user=7, subject="café").id == ids["mail"]
        for queue in ("default", "mails"):
            app.jobs.worker(queue, burst=True, concurrency=1).run()
        assert app.calls == [4, 3, "café"], app.calls
        assert found["waiting"].result(timeout=WAIT_SECONDS) == {"quotient": 1.5}
        assert found["mail"].result(timeout=WAIT_SECONDS) is None
        assert found["delayed"].cancel()


SIXTH_SERVICES = {
    "removed": (fill_removed, check_removed),
    "cancelled": (fill_cancelled, check_cancelled),
    "tasks": (fill_jobs, check_jobs),
}
