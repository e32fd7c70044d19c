"""A button of the dashboard that is refused changes nothing."""

from contextlib import closing

import pytest
from dashboard_support import LOGIN, Visitor, words
from gateway_support import Site

import raftq
from raftq.jobs import Jobs

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        yield site


@pytest.fixture(scope="module")
def endpoint(site):
    return site.gateway(client_options=LOGIN)


def stored(admin, prefix):
    names = [each.name for each in admin.list_queues() if each.name.startswith(prefix)]
    return {
        each.name: (each.depth, each.dead, each.partitions[0].next_offset) for each in map(admin.describe_queue, names)
    }


@pytest.mark.parametrize(
    ("name", "path", "withheld", "state"),
    [
        ("abort", "/ui/jobs/job/abort", "receive default", "discarded"),
        ("one", "/ui/jobs/job/retry", "manage raftq-flows", "ready"),
        ("all", "/ui/jobs/retry", "send raftq-journal", "ready"),
    ],
)
def test_a_refused_button_leaves_a_flow_as_it_is(site, endpoint, name, path, withheld, state):
    prefix = name + "."
    with raftq.Client(site.url, **LOGIN) as admin, closing(Jobs(site.url, queue_prefix=prefix, **LOGIN)) as jobs:
        invert = jobs.task(name="invert", reject_on=ZeroDivisionError)(lambda number: 1 / number)
        jobs.task(name="other", queue="other")(lambda: None)
        with jobs.flow() as flow:
            flow.add(invert, 0)
        jobs.worker("other", burst=True).run()
        while name != "abort" and flow.job.status().state != "dead":
            jobs.worker(burst=True).run()
        admin.create_user(name, password=LOGIN["password"])
        for queue in "default", "raftq-flows", "raftq-journal":
            admin.grant(name, ["send", "receive", "manage"], queues=prefix + queue)
        permission, queue = withheld.split()
        admin.revoke(name, [permission], queues=prefix + queue)
        visitor = Visitor(endpoint).log_in(user=name, password=LOGIN["password"])
        fields = {"id": flow.job.id, "queue": prefix + "raftq-flows", "task": "raftq.flow"}

        before = stored(admin, prefix)
        refused = visitor.post(path, **fields)
        assert f"{permission} on {prefix}{queue}" in words(refused.text)
        assert (refused.status, stored(admin, prefix)) == (403, before)

        admin.grant(name, [permission], queues=prefix + queue)
        visitor.do(path, **fields)
        assert flow.job.status().state == state
