"""`Jobs.check` for a worker that may use the application's auxiliary logs, but not create them."""

import re
import shlex
from contextlib import closing

import pytest
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.embedded import Node
from raftq.jobs import Jobs, current

PASSWORD = "a-long-password"


@pytest.mark.parametrize("keys", [None, {"shop.default": bytes(32)}], ids=["plain", "encrypted"])
def test_progress_and_flows_work_once_the_notes_are_followed(tmp_path, keys):
    with (
        Node(data=tmp_path, admin_password=PASSWORD) as node,
        node.client() as admin,
        closing(Jobs(url_of(node, "admin"), queue_prefix="shop.", encryption_keys=keys)) as jobs,
    ):

        @jobs.task(name="copy", keep_result=True)
        def copy():
            current().report(7)

        job = copy.enqueue()
        admin.create_user("worker", password=PASSWORD)
        admin.grant("worker", ["send", "receive"], queues="shop.*")
        as_worker = url_of(node, "worker")
        assert jobs.check().findings == [], "an administrator's worker creates the logs itself"
        notes = jobs.check(url=as_worker).findings
        logs = [note.queue.removeprefix("shop.raftq-") for note in notes]
        assert logs == ["aborts", "failures", "progress", "journal", "flows"]
        for note in notes:
            [command] = re.findall("`raftq (.*)`", note.remedy)
            arguments = [*shlex.split(command), "--url", url_of(node, "admin")]
            assert CliRunner().invoke(app, arguments).exit_code == 0
        admin.grant("worker", ["manage"], queues="shop.raftq-journal")
        assert jobs.check(url=as_worker).findings == []
        with jobs.flow() as flow:
            flow.add(copy)
        jobs.worker(burst=True, url=as_worker).run()
        assert job.progress().done == 7
        assert flow.job.status().state == "acked"


def url_of(node, user):
    return node.url.replace("://", f"://{user}:{PASSWORD}@")
