"""Uses what release 0.9.0 added, and the rules of feature level 9, in the form of `compat_services.py`."""

from contextlib import closing

from compat_processes import WAIT_SECONDS, wait_for
from compat_site import DAY, drain, numbered, settle, take

from raftq.jobs import Jobs


def fill_spared(site, name):
    """Leaves a redriven letter below a log's floor."""
    client = site.east
    client.create_queue(name, retain="log")
    client.send_many(name, [b"redriven", b"trimmed", b"kept"])
    client.nack(take(client, name, 1), reject=True)
    client.trim(name, before=1, force=True)
    assert client.redrive(name).count == 1


def check_spared(site, name, _):
    site.east.trim(name, before=2, force=True)
    assert drain(site.east, name, 2) == [b"redriven", b"kept"]


def fill_floor(site, name):
    """Leaves a trimmed dead letter in a queue that is no longer a log."""
    client = site.east
    client.create_queue(name, retain="log", index_keys=True)
    client.send_many(name, [b"trimmed", b"kept"], keys=b"k")
    client.nack(take(client, name, 1), reject=True)
    client.trim(name, before=1, force=True)
    client.update_queue(name, retain="until_settled")


def check_floor(site, name, _):
    assert [each.body for each in site.east.read_key(name, b"k").messages] == [b"kept"]
    assert [each.body for each in site.east.dead_letters(name)] == [b"trimmed"]


def _resend(site, name):
    site.mirror(name, "--resend")


def fill_resent(site, name):
    """Leaves a promoted queue, to which a message that its standby never got has been sent again."""
    site.east.create_queue(name)
    site.east.send_many(name, numbered(range(2)))
    site.mirror(name, "--standby", "--once")
    site.east.send(name, b"2")
    site.west.cluster.promote(name)
    _resend(site, name)
    assert settle(site.west, name, 1) == [b"0"]


def check_resent(site, name, _):
    _resend(site, name)
    assert drain(site.west, name, 2) == [b"1", b"2"]


def _jobs(site, name):
    return Jobs(site.east_url, queue_prefix=f"{name}.", timeout=WAIT_SECONDS)


def fill_parameters(site, name):
    """Leaves a call that names the other parameters of its task. Returns its id."""
    with closing(_jobs(site, name)) as jobs:
        task = jobs.task(name="mail", keep_result=True, backoff=DAY)(lambda user, subject="": [user, subject])
        return task.enqueue("ada").id


def check_parameters(site, name, job_id):
    """The job waits under a deploy that would pass its argument to the other parameter."""
    with closing(_jobs(site, name)) as jobs:
        jobs.task(name="mail", keep_result=True)(lambda subject: subject)
        assert jobs.check("default").problems
    with closing(_jobs(site, name)) as jobs:
        jobs.task(name="mail", keep_result=True)(lambda user, subject="": [user, subject])
        jobs.worker(burst=True).run()
        wait_for("the job", lambda: jobs.get(job_id).status().state == "acked")
        assert jobs.get(job_id).result(timeout=WAIT_SECONDS) == ["ada", ""]


NINTH_SERVICES = {
    "spared": (fill_spared, check_spared),
    "floor": (fill_floor, check_floor),
    "resent": (fill_resent, check_resent),
    "parameters": (fill_parameters, check_parameters),
}
