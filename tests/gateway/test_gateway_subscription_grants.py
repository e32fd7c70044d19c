"""A user with grants on `orders~billing` only: every SQS action and dashboard route, and the commands."""

import json
import os
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from dashboard_support import LOGIN, Visitor
from gateway_support import Site, attributes_of, bodies, delete, failures, receive, refused, until
from starlette.routing import Route

import raftq
from raftq.base.queue_options import labels_of
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.endpoint import OPERATIONS
from raftq.gateway.ui.routes import Dashboard

ARN = "arn:aws:sqs:us-east-1:000000000000:"
OK, DENIED, UNSUPPORTED = "ok", "AccessDenied", "UnsupportedOperation"
INVALID, MISSING = "InvalidParameterValue", "ResourceNotFoundException"
OWN, ALL, NONE = (OK, DENIED, DENIED), (OK, OK, OK), (UNSUPPORTED, UNSUPPORTED, DENIED)

ACTIONS = {
    "AddPermission": NONE,
    "CancelMessageMoveTask": (MISSING, MISSING, MISSING),
    "ChangeMessageVisibility": OWN,
    "ChangeMessageVisibilityBatch": OWN,
    "CreateQueue": (OK, DENIED, OK),  # For a queue that exists, it only returns the URL.
    "DeleteMessage": OWN,
    "DeleteMessageBatch": OWN,
    "DeleteQueue": OWN,
    "GetQueueAttributes": (OK, DENIED, OK),
    "GetQueueUrl": (OK, DENIED, OK),
    "ListDeadLetterSourceQueues": (UNSUPPORTED, UNSUPPORTED, OK),
    "ListMessageMoveTasks": (OK, DENIED, OK),
    "ListQueueTags": (UNSUPPORTED, UNSUPPORTED, OK),
    "ListQueues": ALL,
    "PurgeQueue": OWN,
    "ReceiveMessage": OWN,
    "RemovePermission": NONE,
    "SendMessage": NONE,
    "SendMessageBatch": NONE,
    "SetQueueAttributes": NONE,
    "StartMessageMoveTask": (OK, DENIED, INVALID),
    "TagQueue": NONE,
    "UntagQueue": NONE,
}
"""The outcome on the user's subscription, on another, and on the plain name."""

ROUTES = {
    ("GET", 200, 200, 200): "/ui /ui/ /ui/cluster /ui/account /ui/login",
    ("GET", 200, 403, 200): "QUEUE QUEUE/move QUEUE/subscription QUEUE/dead QUEUE/purge",
    ("GET", 403, 403, 403): """/ui/create QUEUE/messages QUEUE/send QUEUE/history QUEUE/edit
        QUEUE/delete /ui/jobs /ui/jobs/list /ui/jobs/job /ui/users USER""",
    ("GET", 404, 404, 404): "/ui/{path:path}",
    ("POST", 303, 403, 403): """QUEUE/subscription/options QUEUE/subscription/pause QUEUE/subscription/resume
        QUEUE/subscription/skip QUEUE/subscription/redeliver QUEUE/redrive QUEUE/purge""",
    ("POST", 403, 403, 403): """/ui/create QUEUE/edit QUEUE/pause QUEUE/resume QUEUE/promote
        QUEUE/delete QUEUE/send QUEUE/cancel QUEUE/move QUEUE/move/one /ui/jobs/retry /ui/jobs/cancel
        /ui/jobs/run /ui/jobs/job/run /ui/jobs/job/abort
        /ui/jobs/job/retry /ui/jobs/job/cancel /ui/users USER/delete USER/grant USER/revoke
        USER/password USER/tokens USER/tokens/revoke USER/keys USER/keys/delete""",
    ("POST", 400, 403, 403): "QUEUE/subscription/seek QUEUE/subscription/seek/preview",
    ("POST", 400, 400, 400): "QUEUE/move/cancel",
}
"""By method, and by the status for the user's subscription, for another, and for none."""
OF_THE_LOGIN = {("POST", "/ui/login"), ("POST", "/ui/logout"), ("POST", "/ui/account")}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        site.endpoint = site.gateway(client_options=LOGIN)
        with raftq.Client(site.url, **LOGIN) as site.admin:
            key = site.admin.create_access_key("admin")
            site.admin_sqs = site.sqs(site.endpoint, key.id, key.secret)
            site.admin.create_user("other")
            yield site


class Topic:
    """A queue and a user of one name. Each subscription has a dead letter and two ready messages."""

    def __init__(self, site):
        self.site, self.name = site, uuid4().hex
        admin, name = site.admin, self.name
        admin.create_queue(name)
        for each in ("billing", "shipping"):
            admin.subscribe(name, each)
        admin.send_many(name, [b"poison", b"one", b"two"])
        for each in ("billing", "shipping", "default"):
            admin.nack(admin.receive(name, subscription=each, max_messages=1), reject=True)
        admin.create_user(name)
        self.own = f"{name}~billing"
        admin.grant(name, ["receive", "manage"], self.own)
        key = admin.create_access_key(name)
        self.sqs = site.sqs(site.endpoint, key.id, key.secret)
        self.token = admin.create_token(name).secret

    def of_others(self):
        found = self.site.admin.describe_queue(self.name).subscriptions
        return found["shipping"], found["default"]

    def denials(self):
        """The user's, once the audit trail has caught up with a later act."""
        marker = uuid4().hex
        self.site.admin.create_user(marker)

        def trail():
            return [each.body for each in self.site.admin.reader("__audit", follow=False)]

        until(lambda: any(marker.encode() in each for each in trail()))
        records = map(json.loads, trail())
        return [it for it in records if it["outcome"] == "denied" and it["user"] == self.name]


@pytest.fixture
def topic(site):
    return Topic(site)


def outcome_of(sqs, action, name, handle):
    values = {
        "QueueUrl": name, "QueueName": name, "SourceArn": ARN + name, "TaskHandle": f"move:1:{name}",
        "ReceiptHandle": handle, "VisibilityTimeout": 0, "MessageBody": "x", "Id": "1",
        "Label": "given", "AWSAccountIds": ["other"], "Actions": ["SendMessage"],
        "Attributes": {"DelaySeconds": "1"}, "Tags": {"a": "b"}, "TagKeys": ["a"],
    }  # fmt: skip
    shape = sqs.meta.service_model.operation_model(action).input_shape
    if entries := shape.members.get("Entries"):
        values["Entries"] = [{key: values[key] for key in entries.member.members if key in values}]
    try:
        reply = getattr(sqs, xform_name(action))(**{key: values[key] for key in shape.required_members})
    except ClientError as error:
        return error.response["Error"]["Code"].rpartition(".")[2]
    return reply["Failed"][0]["Code"] if reply.get("Failed") else OK


@pytest.mark.parametrize("action", sorted(OPERATIONS))
def test_every_sqs_action_has_its_verdict(site, topic, action):
    site.admin_sqs.add_permission(QueueUrl=topic.name, Label="given", AWSAccountIds=["other"], Actions=["SendMessage"])
    names = topic.own, f"{topic.name}~shipping", topic.name
    handles = {name: receive(site.admin_sqs, name, 1)[0]["ReceiptHandle"] for name in names}
    before = topic.of_others()
    outcomes = tuple(outcome_of(topic.sqs, action, name, handles[name]) for name in names)
    assert outcomes == ACTIONS[action]
    assert topic.of_others() == before


def test_every_dashboard_route_has_its_verdict(site, topic):
    verdicts = {
        (method, path.replace("QUEUE", "/ui/queues/{name}").replace("USER", "/ui/users/{name}")): codes
        for (method, *codes), paths in ROUTES.items()
        for path in paths.split()
    }
    settings = Settings(url=site.url, port=0)
    routes = [it for it in Dashboard(settings, GatewayClients(settings)).routes() if isinstance(it, Route)]
    assert {(min(it.methods), it.path) for it in routes} == verdicts.keys() | OF_THE_LOGIN

    visitor, before = Visitor(site.endpoint).log_in(password=topic.token), topic.of_others()
    form = {
        "queue": topic.name, "partition": 0, "offset": 0, "body": "x", "id": f"{topic.name}/0/0",
        "user": "new", "receive": "on", "permission": "send", "queues": "q", "task": "t",
        "password": LOGIN["password"], "visibility_timeout": "77", "message": "0/1",
    }  # fmt: skip
    special = {
        "/ui/create": {"queue": "new"},
        "/ui/users/{name}/tokens/revoke": {"id": site.admin.create_token("other").id},
    }

    def status(method, path, subscription):
        name = "other" if "users" in path else topic.name
        url = path.replace("{name}", name)
        chosen = {"subscription": subscription} if subscription else {}
        if method == "POST":
            visitor.get("/ui/account")
            return visitor.post(url, confirm=name, **form | special.get(path, {}), **chosen).status
        return visitor.get(f"{url}?{urlencode({'queue': topic.name, 'id': form['id']} | chosen)}").status

    found = {route: [status(*route, it) for it in ("billing", "shipping", None)] for route in verdicts}
    assert found == verdicts
    assert topic.of_others() == before


@pytest.mark.parametrize("visibility", [0, 60])
def test_the_handle_of_another_subscription_is_invalid_in_the_own(site, topic, visibility):
    held = receive(site.admin_sqs, f"{topic.name}~shipping", 1, VisibilityTimeout=visibility)
    assert failures(delete(topic.sqs, topic.own, held)) == {"0": "ReceiptHandleIsInvalid"}
    assert topic.of_others()[0].depth == 2


def test_an_sqs_service_and_its_operator_cause_no_denial(site, topic):
    sqs, visitor = topic.sqs, Visitor(site.endpoint).log_in(password=topic.token)
    assert "subscription billing" in visitor.read(f"/ui/queues/{topic.name}")
    letters = visitor.read(f"/ui/queues/{topic.name}/dead")
    assert "poison" in letters
    assert "Redrive all" in letters
    assert "Create queue" not in visitor.read("/ui")

    assert len(sqs.list_queues()["QueueUrls"]) == 1
    url = sqs.get_queue_url(QueueName=topic.own)["QueueUrl"]
    assert attributes_of(sqs, url)["ApproximateNumberOfMessages"] == "2"
    with refused(INVALID):
        sqs.start_message_move_task(SourceArn=ARN + topic.own, DestinationArn=ARN + topic.name)
    sqs.start_message_move_task(SourceArn=ARN + topic.own)
    [task] = sqs.list_message_move_tasks(SourceArn=ARN + topic.own)["Results"]
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"]) == ("COMPLETED", 1)
    messages = receive(sqs, url)
    assert sorted(bodies(messages)) == ["one", "poison", "two"]
    assert len(delete(sqs, url, messages)["Successful"]) == 3
    assert receive(sqs, url, WaitTimeSeconds=1) == []
    assert topic.denials() == []
    with refused(DENIED):
        receive(sqs, topic.name)
    assert topic.denials()


def test_a_purge_takes_dead_letters_only_under_a_grant_on_the_subscription(site, topic):
    before = topic.of_others()
    for sqs, left in (site.admin_sqs, 1), (topic.sqs, 0):
        sqs.purge_queue(QueueUrl=topic.own)
        assert site.admin.describe_queue(topic.name).subscriptions["billing"].dead == left
    assert topic.of_others() == before


def test_an_sqs_queue_with_only_a_delivery_limit_leaves_letters_to_their_service(site, topic):
    name = f"{topic.name}-sqs"
    own = f"{name}~billing"
    site.admin_sqs.create_queue(QueueName=name)
    site.admin.update_queue(name, delivery_limit=1)
    site.admin.grant(topic.name, ["receive", "manage"], own)
    topic.sqs.create_queue(QueueName=own)
    site.admin.send(name, b"poison")
    for _ in range(2):
        receive(topic.sqs, own, VisibilityTimeout=0)
    until(lambda: site.admin.describe_queue(name).subscriptions["billing"].dead == 1)
    topic.sqs.start_message_move_task(SourceArn=ARN + own)
    assert bodies(receive(topic.sqs, own)) == ["poison"]


def test_the_way_back_from_a_dead_letter_queue_names_its_grants_up_front(site, topic):
    admin, start, dead = site.admin, topic.sqs.start_message_move_task, f"{topic.name}-dead"
    admin.create_queue(dead)
    admin.update_queue(topic.name, dead_letter_queue=dead)
    until(lambda: admin.describe_queue(dead).ready == 3)
    until(lambda: not admin.describe_queue(topic.name).subscriptions["billing"].dead)
    with pytest.raises(ClientError, match=f"receive and manage on {dead}, and send on"):
        start(SourceArn=ARN + topic.own)
    admin.grant(topic.name, ["receive", "manage"], dead)
    with refused(DENIED):
        start(SourceArn=ARN + dead)
    with refused(INVALID):
        start(SourceArn=ARN + dead, DestinationArn=ARN + topic.own)
    admin.grant(topic.name, ["send"], topic.name)
    start(SourceArn=ARN + dead)
    until(lambda: admin.describe_queue(dead).counts.depth == 0)
    assert sorted(bodies(receive(topic.sqs, topic.own))) == ["one", "poison", "two"]


def test_the_records_of_redrives_take_few_labels(site, topic):
    for number in range(8):
        site.admin.subscribe(topic.name, f"s{number}")
        site.admin_sqs.start_message_move_task(SourceArn=f"{ARN}{topic.name}~s{number}")
    assert len(labels_of(site.admin.get_queue(topic.name).config)) == 5
    assert site.admin_sqs.list_message_move_tasks(SourceArn=f"{ARN}{topic.name}~s7")["Results"]


def test_removing_a_policy_revokes_its_grant_and_no_other(site, topic):
    def grants():
        return next(each.grants for each in site.admin.list_users() if each.name == topic.name)

    site.admin.grant(topic.name, ["receive"], "*~mail")
    before, statement = grants(), {"QueueUrl": topic.name, "Label": "all"}
    site.admin_sqs.add_permission(**statement, AWSAccountIds=[topic.name], Actions=["*"])
    assert grants() != before
    site.admin_sqs.remove_permission(**statement)
    assert grants() == before


def test_a_worker_and_the_commands_cause_no_denial(site, topic, tmp_path):
    def run(line, token=topic.token):
        environment = os.environ | {"RAFTQ_URL": site.url, "RAFTQ_TOKEN": token}
        done = subprocess.run(
            [sys.executable, "-m", "raftq", *line.split()],
            env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    as_admin = site.admin.create_token("admin").secret
    run(f"user grant {topic.name} receive --queues {topic.own}", as_admin)
    own, before = f"{topic.name} -s billing", topic.of_others()
    assert "poison" in run(f"dead peek {own}")
    assert "redrove 1" in run(f"dead redrive {own} 0/0")
    assert "billing" in run(f"queue describe {topic.name}")
    assert run(f"receive {own} -n 1")
    (tmp_path / "service.py").write_text("def handle(message):\n    print('handled')\n")
    assert run(f"worker service:handle --burst -q {own}").count("handled\n") == 2
    assert topic.of_others() == before
    assert topic.denials() == []
