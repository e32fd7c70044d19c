"""An application without a prefix names a plain tenant's queue, whose messages its worker cannot compare."""

import asyncio
import json
import secrets
from contextlib import closing

import pytest
from jobs_album import failure_of
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded.launcher.processes import Processes
from raftq.jobs import Jobs, current

pytestmark = pytest.mark.cluster

PASSWORD = "a-long-password"
SECRET = "no account for ann"
SHOP_KEYS = dict.fromkeys(["default", "raftq-flows", "raftq-journal", "raftq-results"], bytes(32))
SENT = {"type": "sent", "is_complete": True, "jobs": {"batches": [None], "rows": [[0, 0, 0, 0]]}}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    nodes = Processes(1, data=tmp_path_factory.mktemp("nodes"), admin_password=PASSWORD)
    try:
        asyncio.run(nodes.start())
        yield f"raftq://{nodes.addresses['n1'].clients}"
    finally:
        nodes.kill_all()


@pytest.fixture
def admin(url):
    keys = SHOP_KEYS | {"vault": bytes(range(32))}
    with raftq.Client(url, user="admin", password=PASSWORD, encryption_keys=keys) as admin:
        admin.create_queue("raftq-flows", encrypted=True)
        for log in "raftq-journal", "raftq-results":
            admin.create_queue(log, retain="log", index_keys=True, encrypted=True)
        yield admin
        for queue in admin.list_queues():
            admin.delete_queue(queue.name, force=True)


def forge_flow(admin, queue, *records, **fields):
    """Store a flow whose only member is the queue's first message, and return the flow's id."""
    token = secrets.token_hex(16)
    for record in records:
        admin.send("raftq-journal", json.dumps(record).encode(), key=token.encode())
    call = {"queue": queue, "body": json.dumps({"task": "pay", "id": "guess"})}
    plan = {"format": 1, "step_sizes": [1], "calls": [call], **fields}
    body = json.dumps({"task": "raftq.flow", "id": token, "plan": plan})
    return f"raftq-flows:0:{admin.send('raftq-flows', body.encode()).offset}:{token}"


@pytest.mark.parametrize("reader", ["tool", "worker"])
def test_an_abort_without_the_key_leaves_an_encrypted_message(url, admin, reader, caplog):
    admin.create_queue("vault", encrypted=True)
    receipt = admin.send("vault", b"an order")
    token = admin.create_token("admin").secret
    if reader == "tool":
        keys = ",".join(f"{name}={key.hex()}" for name, key in SHOP_KEYS.items())
        variables = {"RAFTQ_URL": url, "RAFTQ_TOKEN": token, "RAFTQ_ENCRYPTION_KEYS": keys}
        flow = forge_flow(admin, "vault", SENT)
        output = CliRunner().invoke(app, ["job", "abort", flow], env=variables).output
        assert admin.message_status("vault", receipt)[0].state == "ready"
        assert "give its key, or label it" in " ".join(output.split())
        assert admin.describe_queue("raftq-journal").partitions[0].next_offset == 1
        return
    forge_flow(admin, "vault", SENT, {"type": "aborted"})
    with closing(Jobs(url, token=token, encryption_keys=SHOP_KEYS)) as jobs:
        jobs.task(name="own")(lambda: None)
        with working(jobs):
            until(lambda: "give its key" in caplog.text or not admin.describe_queue("vault").depth)
    assert admin.message_status("vault", receipt)[0].state == "ready"


def test_on_failure_gets_no_error_from_a_worker_that_may_send_everywhere(url, admin):
    admin.create_queue("orders")
    admin.send("orders", b"an order")
    admin.receive("orders", wait=30)[0].nack(reject=True, reason=SECRET)
    admin.create_user("worker")
    admin.grant("worker", ["send"], queues="*")
    for pattern in "default", "raftq-*":
        admin.grant("worker", ["receive", "manage"], queues=pattern)
    on_failure = {"queue": "default", "body": json.dumps({"task": "tell", "id": "told"})}
    flow = forge_flow(admin, "orders", SENT, on_failure=on_failure)
    errors = []
    token = admin.create_token("worker").secret
    with closing(Jobs(url, token=token, encryption_keys=SHOP_KEYS)) as jobs:
        jobs.task(name="tell")(lambda: errors.append(current().failure.error))
        with working(jobs):
            failure_of(jobs.get(flow))
            [error] = until(lambda: errors)
    assert "step 1 has failed" in error
    assert SECRET not in error
