"""Uses what release 0.8.0 added, in the form of `compat_services.py`."""

import enum
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

from compat_processes import WAIT_SECONDS, wait_for
from compat_site import DAY, command, drain, numbered, refuses, settle, take

from raftq.jobs import JobFailed, Jobs, current

ROWS = 5


def _send_types(client, queue, round_name):
    for kind in ("paid", "refunded"):
        client.send(queue, f"{round_name} {kind}".encode(), headers={"type": kind})


def fill_refiltered(site, name):
    """Leaves a backlog from before and after a change of the filter."""
    client = site.east
    client.create_queue(name)
    client.subscribe(name, "billing", filter={"type": "paid"})
    client.unsubscribe(name, "default")
    _send_types(client, name, "first")
    client.update_subscription(name, "billing", filter={"type": "refunded"})
    _send_types(client, name, "second")


def check_refiltered(site, name, _):
    client = site.east
    _send_types(client, name, "third")
    client.update_subscription(name, "billing", filter={"type": "paid"})
    _send_types(client, name, "fourth")
    messages = take(client, name, 4, subscription="billing")
    bodies = [message.body for message in messages]
    assert bodies == [b"first paid", b"second refunded", b"third refunded", b"fourth paid"], bodies
    client.ack(messages)
    assert not client.receive(name, subscription="billing")


def fill_urgent(site, name):
    """Leaves an urgent key behind ordinary ones that a receive has already scanned."""
    site.east.create_queue(name, ordering="key", priorities=2)
    site.east.send_many(name, numbered(range(10)), keys=numbered(range(10)), priority=0)
    assert settle(site.east, name, 1) == [b"0"]
    site.east.send(name, b"urgent", key=b"free", priority=1)


def check_urgent(site, name, _):
    assert settle(site.east, name, 1) == [b"urgent"]
    assert drain(site.east, name, 9) == numbered(range(1, 10))


def _application(url, name, *, is_fixed):
    """A `Jobs` and its tasks, before or after a deploy. `calls` lists what they are given.

    Before the deploy, `copy` and `resize` have a fault. The deploy also renumbers `Size`.
    """
    jobs = Jobs(url, queue_prefix=f"{name}.", timeout=WAIT_SECONDS)
    calls = []
    sizes = enum.Enum("Size", "LARGE SMALL" if is_fixed else "SMALL LARGE")

    @jobs.task(name="note")
    def note(text: str) -> None:
        calls.append(text)

    @jobs.task(name="copy", backoff="1h")
    def copy() -> None:
        job = current()
        for row in range(job.progress.cursor if job.progress else 0, ROWS):
            if row == 2 and not is_fixed:
                raise ConnectionError("the database is down")
            calls.append(row)
            job.report(row + 1, of=ROWS, cursor=row + 1)

    @jobs.task(name="resize", reject_on=ValueError)
    def resize(photo: str) -> str:
        if photo == "raw" and not is_fixed:
            raise ValueError("unknown format")
        calls.append(photo)
        return f"small-{photo}"

    @jobs.task(name="publish", queue="albums")
    def publish() -> list[str]:
        return [job.result() for job in current().previous]

    @jobs.task(name="scale")
    def scale(path: Path, size: sizes) -> None:
        calls.append((path, size.name))

    tasks = {"note": note, "copy": copy, "resize": resize, "publish": publish, "scale": scale}
    return SimpleNamespace(jobs=jobs, calls=calls, sizes=sizes, **tasks)


def _work(app):
    app.jobs.worker("default", burst=True, concurrency=1).run()


def fill_woken(site, name):
    """Leaves a scheduled job that was made ready, and one that still waits. Returns the id of that."""
    app = _application(site.east_url, name, is_fixed=False)
    with closing(app.jobs):
        assert app.note.using(delay=DAY).enqueue("woken").run_now()
        return app.note.using(delay=DAY).enqueue("scheduled").id


def check_woken(site, name, scheduled_id):
    app = _application(site.east_url, name, is_fixed=True)
    with closing(app.jobs):
        scheduled = app.jobs.get(scheduled_id)
        assert scheduled.status().state == "delayed"
        assert scheduled.run_now()
        _work(app)
        assert app.calls == ["woken", "scheduled"], app.calls


def fill_progress(site, name):
    """Leaves a retrying job that has copied two rows. Returns its id."""
    app = _application(site.east_url, name, is_fixed=False)
    with closing(app.jobs):
        job = app.copy.enqueue()
        _work(app)
        return job.id


def check_progress(site, name, job_id):
    app = _application(site.east_url, name, is_fixed=True)
    with closing(app.jobs):
        job = app.jobs.get(job_id)
        assert (job.progress().done, job.progress().of) == (2, ROWS)
        assert job.run_now()
        _work(app)
        assert app.calls == [2, 3, 4], app.calls


def fill_aborted(site, name):
    """Leaves an abort of a job that is in flight, as to a worker that has crashed."""
    app = _application(site.east_url, name, is_fixed=False)
    with closing(app.jobs):
        job = app.note.enqueue("aborted")
        [lease] = site.east.lease(f"{name}.default", wait=30, visibility_timeout=DAY)
        assert not job.abort(timeout=0)
        app.note.enqueue("wanted")
        return {"id": job.id, "handle": lease.handle}


def check_aborted(site, name, kept):
    app = _application(site.east_url, name, is_fixed=True)
    with closing(app.jobs):
        assert site.east.set_lease_timeouts(f"{name}.default", [(kept["handle"], 0)]) == ["ok"]
        _work(app)
        assert app.calls == ["wanted"], app.calls
        assert app.jobs.get(kept["id"]).abort(timeout=WAIT_SECONDS)


def fill_flows(site, name):
    """Leaves a flow in its second step, a dead one, and one that has not begun. Returns their ids."""
    app = _application(site.east_url, name, is_fixed=False)

    def start(*photos):
        with app.jobs.flow() as flow:
            for photo in photos:
                flow.add(app.resize, photo)
            flow.then(app.publish)
        return flow.job

    def has_come_to_rest():
        _work(app)
        return dead.status().state == "dead" and halfway.progress().done == 2

    with closing(app.jobs):
        halfway = start("a", "b")
        dead = start("c", "raw")
        wait_for("the first steps", has_come_to_rest)
        return {"halfway": halfway.id, "dead": dead.id, "new": start("d").id}


def check_flows(site, name, ids):
    app = _application(site.east_url, name, is_fixed=True)
    with closing(app.jobs):
        flows = {label: app.jobs.get(job_id) for label, job_id in ids.items()}

        def have_ended():
            app.jobs.worker(burst=True).run()
            return all(flow.status().state == "acked" for flow in flows.values())

        assert refuses(JobFailed, lambda: flows["dead"].result(timeout=WAIT_SECONDS))
        command(site.east_url, "job", "retry", ids["dead"])
        wait_for("the flows", have_ended)
        results = [flow.result(timeout=WAIT_SECONDS) for flow in flows.values()]
        assert results == [["small-a", "small-b"], ["small-c", "small-raw"], ["small-d"]], results
        assert sorted(app.calls) == ["d", "raw"], app.calls


def fill_shaped(site, name):
    """Leaves a call in the extended format, with the names of its enum's members."""
    app = _application(site.east_url, name, is_fixed=False)
    with closing(app.jobs):
        app.scale.enqueue(Path("photos/a.jpg"), app.sizes.SMALL)


def check_shaped(site, name, _):
    app = _application(site.east_url, name, is_fixed=True)
    with closing(app.jobs):
        assert not app.jobs.check("default").problems
        _work(app)
        assert app.calls == [(Path("photos/a.jpg"), "SMALL")], app.calls


def fill_schedules(site, name):
    """Leaves a worker's note about a schedule."""
    app = _application(site.east_url, name, is_fixed=False)
    with closing(app.jobs):
        app.jobs.task(name="report", cron="0 6 29 2 *", timezone="Europe/Berlin")(lambda: None)
        _work(app)


def check_schedules(site, name, _):
    [found] = command(site.east_url, "job", "schedules", f"{name}.default")
    timing = (found["task"], found["cron"], found["timezone"])
    assert timing == ("report", "0 6 29 2 *", "Europe/Berlin"), found


EIGHTH_SERVICES = {
    "refiltered": (fill_refiltered, check_refiltered),
    "urgent": (fill_urgent, check_urgent),
    "woken": (fill_woken, check_woken),
    "progress": (fill_progress, check_progress),
    "aborted": (fill_aborted, check_aborted),
    "flows": (fill_flows, check_flows),
    "shaped": (fill_shaped, check_shaped),
    "schedules": (fill_schedules, check_schedules),
}
