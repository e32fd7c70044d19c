"""Signatures, permissions and quotas on a cluster with users."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from botocore.exceptions import ClientError
from gateway_support import Site, attributes_of, bodies, create, delete, http, receive, refused, send, until

import raftq
from raftq.gateway.sqs import authentication
from raftq.gateway.sqs import endpoint as sqs_endpoint

LOGIN = {"user": "admin", "password": "a long test password"}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        site.endpoint = site.gateway(client_options=LOGIN)
        with raftq.Client(site.url, **LOGIN) as site.admin:
            yield site


def new_user(site, *permissions):
    """A user with permissions on the queue of the same name."""
    name = uuid4().hex
    site.admin.create_queue(name)
    site.admin.create_user(name)
    site.admin.grant(name, permissions, queues=name)
    key = site.admin.create_access_key(name)
    return name, key, site.sqs(site.endpoint, key.id, key.secret, region_name="eu-west-1")


def is_polled(client, queue):
    stats = {each.name: each for each in client.queue_stats()}
    return stats[queue].subscriptions["default"].consumers


def code_of(call):
    try:
        call()
    except ClientError as error:
        return error.response["Error"]["Code"]
    return None


def test_users_have_only_their_own_permissions(site):
    name, _, owner = new_user(site, "send", "receive")
    own, _, sender = new_user(site, "send")
    send(owner, name, "x")
    held = receive(owner, name)
    assert held[0]["Attributes"]["SenderId"] == name
    assert [url.rpartition("/")[2] for url in sender.list_queues()["QueueUrls"]] == [own]
    assert code_of(lambda: send(sender, name, "x")) == "AccessDenied"
    site.admin.grant(own, ["send"], queues=name)
    for call in (
        lambda: receive(sender, name),
        lambda: delete(sender, name, held),
        lambda: create(owner, "new"),
        lambda: owner.purge_queue(QueueUrl=name),
        lambda: owner.tag_queue(QueueUrl=name, Tags={"a": "b"}),
        lambda: owner.delete_queue(QueueUrl=name),
    ):
        assert code_of(call) == "AccessDenied"
    assert site.admin.describe_queue(name).counts == raftq.SubscriptionCounts(in_flight=1)


def test_a_sender_finds_its_retry_after_a_change_of_scope(site):
    user, _, sender = new_user(site, "send")
    manager, _, sqs = new_user(site, "manage")
    name, ids = f"{user}.fifo", {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
    site.admin.grant(manager, ["manage"], queues=name)
    site.admin.grant(user, ["send"], queues=name)
    create(sqs, name)
    original = send(sender, name, "x", **ids)["Successful"]
    sqs.set_queue_attributes(QueueUrl=name, Attributes={"DeduplicationScope": "messageGroup"})
    assert send(sender, name, "x", **ids)["Successful"] == original


def test_wrong_expired_and_deleted_keys(site, monkeypatch):
    _, key, sqs = new_user(site, "send")
    assert code_of(sqs.list_queues) is None
    assert code_of(site.sqs(site.endpoint).list_queues) == "InvalidClientTokenId"
    assert code_of(site.sqs(site.endpoint, key.id, "wrong").list_queues) == "SignatureDoesNotMatch"
    with monkeypatch.context() as patch:
        later = SimpleNamespace(time=lambda: time.time() + 1000, monotonic=time.monotonic)
        patch.setattr(sqs_endpoint, "time", later)
        assert code_of(sqs.list_queues) == "SignatureDoesNotMatch"
    site.admin.delete_access_key(key.id)
    assert until(lambda: code_of(sqs.list_queues)) == "InvalidClientTokenId"


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda r: setattr(r, "body", r.body.upper()), "SignatureDoesNotMatch"),
        (lambda r: r.headers.update({"X-Amz-Target": "AmazonSQS.DeleteQueue"}), "SignatureDoesNotMatch"),
        (lambda r: r.headers.update({"Authorization": "Basic eDp5"}), "IncompleteSignature"),
        (lambda r: r.headers.__delitem__("Authorization"), "MissingAuthenticationToken"),
    ],
)
def test_a_request_changed_after_signing_is_refused(site, change, code):
    name, _, sqs = new_user(site, "manage")
    sqs.meta.events.register("before-send", lambda request, **_: change(request))
    with refused(code):
        sqs.list_queue_tags(QueueUrl=name)


def test_signed_forms_and_presigned_urls(site, monkeypatch):
    name, key, _ = new_user(site, "send", "receive")
    old = site.sqs(site.endpoint, key.id, key.secret, query=True)
    assert send(old, name, "a b+é")["Successful"]
    fields = {"QueueUrl": name, "MessageBody": "c d+~/é"}
    url = old.generate_presigned_url("send_message", fields, ExpiresIn=3600, HttpMethod="GET")
    assert http("GET", url).status == 200
    assert bodies(receive(old, name)) == ["a b+é", "c d+~/é"]
    for method, target, body in (
        ("GET", url.replace("SendMessage", "PurgeQueue"), None),
        ("GET", url + "&DelaySeconds=1", None),
        ("GET", url, "DelaySeconds=1"),
        ("POST", url, None),
    ):
        assert "SignatureDoesNotMatch" in http(method, target, body).text
    assert "MissingAuthenticationToken" in http("GET", url.partition("&X-Amz")[0]).text
    for seconds, status in ((3000, 200), (4000, 403)):
        clock = SimpleNamespace(time=lambda s=seconds: time.time() + s, monotonic=time.monotonic)
        monkeypatch.setattr(sqs_endpoint, "time", clock)
        assert http("GET", url).status == status


@pytest.mark.parametrize("query", [False, True])
@pytest.mark.parametrize(
    ("public", "used", "removed"),
    [
        ("https://127.0.0.1:443/", "https://127.0.0.1", ""),
        ("https://127.0.0.1:8443/a/sqs", "https://127.0.0.1:8443/a/sqs", ""),
        ("https://127.0.0.1:8443/a/sqs", "https://127.0.0.1:8443/a/sqs", "/a/sqs"),
        ("http://127.0.0.1/sqs/", "http://127.0.0.1/sqs/", "/sqs"),
    ],
)
def test_signatures_behind_a_proxy(site, public, used, removed, query):
    name, key, _ = new_user(site, "send")
    gateway = site.gateway(client_options=LOGIN, public_url=public)

    def through_proxy(endpoint):
        def forward(request, **_):
            request.url = gateway + (urlsplit(request.url).path.removeprefix(removed) or "/")

        sqs = site.sqs(endpoint, key.id, key.secret, query=query)
        sqs.meta.events.register("before-send", forward)
        return sqs

    sqs = through_proxy(used)
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
    assert url == f"{public.rstrip('/')}/000000000000/{name}"
    assert send(sqs, url, "x")["Successful"]
    assert send(site.sqs(gateway, key.id, key.secret), url, "direct")["Successful"]
    assert code_of(through_proxy("https://127.0.0.1:1").list_queues) == "SignatureDoesNotMatch"


def test_add_permission_grants_and_needs_an_administrator(site):
    queue, _, manager = new_user(site, "manage")
    user, _, sqs = new_user(site, "send")
    key = site.admin.create_access_key("admin")
    admin = site.sqs(site.endpoint, key.id, key.secret)
    statement = {"QueueUrl": queue, "Label": "l", "AWSAccountIds": [user], "Actions": ["*"]}
    with refused("AccessDenied"):
        manager.add_permission(**statement)
    admin.add_permission(**statement)
    send(sqs, queue, "x")
    assert bodies(receive(sqs, queue)) == ["x"]
    admin.remove_permission(QueueUrl=queue, Label="l")
    assert until(lambda: code_of(lambda: receive(sqs, queue))) == "AccessDenied"


def test_a_policy_ends_with_its_queue_and_spares_an_operators_grants(site):
    queue, _, partner = new_user(site, "send")
    key = site.admin.create_access_key("admin")
    admin = site.sqs(site.endpoint, key.id, key.secret)
    statement = {"QueueUrl": queue, "Label": "l", "AWSAccountIds": [queue], "Actions": ["*"]}

    def replace_queue():
        site.admin.delete_queue(queue, force=True)
        site.admin.create_queue(queue)

    for end in (lambda: admin.remove_permission(QueueUrl=queue, Label="l"), replace_queue):
        admin.add_permission(**statement)
        until(lambda: not code_of(lambda: receive(partner, queue)))
        end()
        assert until(lambda: code_of(lambda: receive(partner, queue))) == "AccessDenied"
        [user] = [each for each in site.admin.list_users() if each.name == queue]
        assert user.grants == (("send", queue),)


def test_a_statement_for_users_with_wider_grants_can_be_removed(site):
    queue, _, _ = new_user(site, "manage")
    site.admin.grant(queue, ["receive"], queues=f"{queue}*")
    key = site.admin.create_access_key("admin")
    admin = site.sqs(site.endpoint, key.id, key.secret)
    admin.add_permission(QueueUrl=queue, Label="l", AWSAccountIds=["admin", queue], Actions=["*"])
    admin.remove_permission(QueueUrl=queue, Label="l")
    [user] = [each for each in site.admin.list_users() if each.name == queue]
    assert (user.may("send", queue), user.may("receive", queue)) == (False, True)


def test_a_secured_cluster_shows_no_statement_that_it_does_not_enforce(tmp_path):
    def statement(label, effect):
        principal = {"AWS": "arn:aws:iam::000000000000:user/shop"}
        return {"Sid": label, "Effect": effect, "Principal": principal, "Action": "sqs:SendMessage"}

    def shown(queue):
        policy = attributes_of(sqs, queue).get("Policy")
        return policy and [each["Sid"] for each in json.loads(policy)["Statement"]]

    policies = {
        "mixed": {"Statement": [statement("allow", "Allow"), statement("deny", "Deny")]},
        "denied": {"Statement": statement("deny", "Deny")},
    }
    with closing(Site(tmp_path)) as site:
        sqs = site.sqs(site.gateway())
        for queue, policy in policies.items():
            create(sqs, queue, Policy=policy)
        assert shown("mixed") == ["allow", "deny"]
        with raftq.Client(site.url) as anyone:
            anyone.create_user(LOGIN["user"], password=LOGIN["password"])
        with raftq.Client(site.url, **LOGIN) as admin:
            admin.create_user("shop")
            key = admin.create_access_key("admin")
        sqs = site.sqs(site.gateway(client_options=LOGIN), key.id, key.secret)
        assert (shown("mixed"), shown("denied")) == (["allow"], None)
        with refused("UnsupportedOperation"):  # What Terraform then gets.
            sqs.set_queue_attributes(QueueUrl="mixed", Attributes={"Policy": json.dumps(policies["mixed"])})


def test_a_policy_becomes_grants_or_is_refused(site):
    queue, _, manager = new_user(site, "manage")
    user, _, sqs = new_user(site, "send")
    key = site.admin.create_access_key("admin")
    admin = site.sqs(site.endpoint, key.id, key.secret)
    allow = {
        "Effect": "Allow",
        "Principal": {"AWS": f"arn:aws:iam::000000000000:user/{user}"},
        "Action": ["sqs:SendMessage", "sqs:GetQueueUrl"],
        "Resource": f"arn:aws:sqs:eu-west-1:000000000000:{queue}",
    }

    def set_policy(client, **changes):
        text = json.dumps({"Statement": [allow | changes]})
        return client.set_queue_attributes(QueueUrl=queue, Attributes={"Policy": text})

    for changes in (
        {"Effect": "Deny"},
        {"Condition": {"Bool": {"aws:SecureTransport": "true"}}},
        {"Principal": "*"},
        {"Principal": {"AWS": "*"}},
        {"Principal": {"Service": "sns.amazonaws.com"}},
        {"Action": "sqs:PurgeQueue"},
        {"Resource": allow["Resource"] + "2"},
    ):
        with refused("UnsupportedOperation"):
            set_policy(admin, **changes)
    with refused("InvalidParameterValue"):
        set_policy(admin, Principal={"AWS": "nobody"})
    with refused("AccessDenied"):
        set_policy(manager)
    with refused("UnsupportedOperation"):
        create(admin, queue + "x", Policy={"Statement": allow | {"Effect": "Deny"}})
    assert len(admin.list_queues(QueueNamePrefix=queue)["QueueUrls"]) == 1
    assert "Attributes" not in admin.get_queue_attributes(QueueUrl=queue, AttributeNames=["Policy"])

    assert "x-raftq-warning" not in set_policy(admin)["ResponseMetadata"]["HTTPHeaders"]
    until(lambda: not code_of(lambda: send(sqs, queue, "x")))
    with refused("AccessDenied"):
        manager.set_queue_attributes(QueueUrl=queue, Attributes={"Policy": ""})
    set_policy(admin, Action="sqs:ReceiveMessage")
    assert until(lambda: code_of(lambda: send(sqs, queue, "x"))) == "AccessDenied"
    assert receive(sqs, queue)
    admin.set_queue_attributes(QueueUrl=queue, Attributes={"Policy": ""})
    assert until(lambda: code_of(lambda: receive(sqs, queue))) == "AccessDenied"


def test_a_recreated_user_starts_afresh(site):
    name, _, sqs = new_user(site, "send")
    send(sqs, name, "x")
    site.admin.delete_user(name)
    until(lambda: code_of(lambda: send(sqs, name, "x")))
    site.admin.create_user(name)
    site.admin.grant(name, ["send"], queues=name)
    key = site.admin.create_access_key(name)
    assert send(site.sqs(site.endpoint, key.id, key.secret), name, "y")["Successful"]


def test_quotas_apply(site):
    name, key, _ = new_user(site, "send")
    site.admin.set_quota(name, messages_per_second=1)
    sqs = site.sqs(site.gateway(client_options={**LOGIN, "timeout": 2}), key.id, key.secret)
    assert until(lambda: code_of(lambda: send(sqs, name, *"0123456789"))) == "RequestThrottled"


def test_the_gateway_must_log_in_as_an_administrator(site):
    token = site.admin.create_token(new_user(site, "send")[0]).secret
    with pytest.raises(raftq.AccessDenied, match="administrator"):
        site.gateway(client_options={"token": token})
    with pytest.raises(raftq.AuthenticationFailed):
        site.gateway()


@pytest.mark.parametrize("login", [{}, LOGIN])
def test_a_running_gateway_closes_when_the_cluster_gets_its_first_user(tmp_path, login):
    with closing(Site(tmp_path)) as site, raftq.Client(site.url) as client:
        sqs = site.sqs(site.gateway(client_options=login))
        create(sqs, "q")
        client.create_user(*LOGIN.values())
        assert until(lambda: code_of(sqs.list_queues)) in {"AccessDenied", "InvalidClientTokenId"}


def test_a_long_poll_ends_when_its_access_key_is_deleted(site):
    name, key, sqs = new_user(site, "receive")
    with ThreadPoolExecutor() as pool:
        polling = pool.submit(receive, sqs, name, WaitTimeSeconds=20)
        until(lambda: is_polled(site.admin, name))
        site.admin.delete_access_key(key.id)
        assert polling.result(10) == []


def test_an_unsigned_long_poll_never_gets_the_login_of_the_gateway(tmp_path):
    with closing(Site(tmp_path)) as site, raftq.Client(site.url) as client:
        sqs = site.sqs(site.gateway(client_options=LOGIN))
        create(sqs, "q")
        with ThreadPoolExecutor() as pool:
            polling = pool.submit(receive, sqs, "q", WaitTimeSeconds=20)
            until(lambda: is_polled(client, "q"))
            client.create_user(*LOGIN.values())
            with raftq.Client(site.url, **LOGIN) as admin:
                admin.send("q", b"private")
            assert code_of(polling.result) == "AccessDenied"


def test_an_open_home_cluster_gives_no_access_to_a_secured_member(site, tmp_path):
    with closing(Site(tmp_path)) as home, raftq.FederatedClient(home.url, **LOGIN) as client:
        client.add_cluster("member", site.url)
        client.create_queue("private")
        client.send("private", b"x")
        logins = {"client_options": LOGIN, "cluster_options": {"member": LOGIN}}
        with refused("AccessDenied"):
            receive(home.sqs(home.gateway(federation=True, **logins)), "private")


def test_failed_signatures_are_throttled_and_valid_ones_still_pass(site, monkeypatch):
    _, key, _ = new_user(site, "send")
    unused, lookups = site.admin.create_access_key("admin"), []
    signing_key = raftq.AsyncClient.signing_key

    async def counted(client, key_id, **scope):
        lookups.append(key_id)
        return await signing_key(client, key_id, **scope)

    monkeypatch.setattr(raftq.AsyncClient, "signing_key", counted)
    monkeypatch.setattr(authentication, "FAILURE_BURST", 2)
    monkeypatch.setattr(authentication, "RealClock", lambda: SimpleNamespace(monotonic=lambda: 0))
    gateway = site.gateway(client_options=LOGIN)
    valid = site.sqs(gateway, key.id, key.secret, region_name="eu-west-1")
    valid.list_queues()
    codes = [code_of(site.sqs(gateway, name).list_queues) for name in ("a", "b", "c", key.id)]
    assert codes == ["InvalidClientTokenId"] * 2 + ["RequestThrottled"] * 2
    assert set(lookups) == {"a", "b", key.id}
    assert code_of(valid.list_queues) is None
    assert code_of(site.sqs(gateway, unused.id, unused.secret).list_queues) is None


def test_a_header_is_signed_only_once(site):
    def repeat(request, **_):
        value = request.headers["Authorization"]
        request.headers["Authorization"] = value.replace(b"host;", b"host;host;")

    sqs = site.sqs(site.endpoint)
    sqs.meta.events.register("before-send", repeat)
    assert code_of(sqs.list_queues) == "IncompleteSignature"


def test_a_refused_add_permission_leaves_no_statement(site):
    name, _, sqs = new_user(site, "manage")
    site.admin.grant(name, ["audit"])
    with refused("AccessDenied"):
        sqs.add_permission(QueueUrl=name, Label="l", AWSAccountIds=[name], Actions=["*"])
    assert "Attributes" not in sqs.get_queue_attributes(QueueUrl=name, AttributeNames=["Policy"])


def test_a_queue_opens_only_with_its_own_keys_and_those_of_its_sources(site):
    key, other = b"p" * 32, b"o" * 32
    keys = {"payroll": [key], "payroll-dead": [other], "copy": [other]}
    endpoint = site.gateway(client_options=LOGIN, encryption_keys=keys)
    name, access_key, _ = new_user(site, "receive")
    sqs = site.sqs(endpoint, access_key.id, access_key.secret)
    # Encrypting with the key of payroll stands for copying its ciphertext.
    with raftq.Client(site.url, encryption_keys={"*": key}, **LOGIN) as owner:
        for queue in ("copy", "payroll-dead"):
            owner.create_queue(queue, encrypted=True)
            owner.grant(name, ["receive"], queue)
        options = {"encrypted": True, "dead_letter_queue": "payroll-dead", "message_ttl": 0.01}
        owner.create_queue("payroll", **options)
        owner.send("copy", b"salary", headers={"raftq-dead-queue": "payroll"})
        owner.send("payroll", b"salary")
    assert bodies(receive(sqs, "payroll-dead", WaitTimeSeconds=20)) == ["salary"]
    assert code_of(lambda: receive(sqs, "copy")) == "AccessDenied"


def test_a_move_task_ends_with_its_access_key(site):
    name, key, sqs = new_user(site, "receive", "manage")
    source = f"{name}-source"
    site.admin.create_queue(source, dead_letter_queue=name)
    site.admin.grant(name, ["send"], source)
    site.admin.send_many(name, [b"x"] * 100)
    arn = "arn:aws:sqs:us-east-1:000000000000:"
    sqs.start_message_move_task(SourceArn=arn + name, DestinationArn=arn + source, MaxNumberOfMessagesPerSecond=1)
    site.admin.delete_access_key(key.id)
    key = site.admin.create_access_key(name)
    sqs = site.sqs(site.endpoint, key.id, key.secret)

    def failure():
        return sqs.list_message_move_tasks(SourceArn=arn + name)["Results"][0].get("FailureReason")

    assert until(failure) == "AccessDenied"
    assert sum(site.admin.describe_queue(each).ready for each in (name, source)) == 100


@pytest.mark.parametrize("is_manager", [False, True])
def test_only_a_managers_move_task_keeps_the_sender(site, is_manager):
    target, _, receiver = new_user(site, "receive")
    dead, _, mover = new_user(site, "receive", "manage")
    sender, _, sending = new_user(site, "send")
    site.admin.update_queue(sender, dead_letter_queue=dead)
    site.admin.grant(dead, ["send", "manage"] if is_manager else ["send"], target)
    site.admin.grant(dead, ["receive"], sender)
    send(sending, sender, "order")
    site.admin.nack(site.admin.receive(sender, wait=20), reject=True)
    until(lambda: site.admin.describe_queue(dead).ready)
    arn = "arn:aws:sqs:us-east-1:000000000000:"
    mover.start_message_move_task(SourceArn=arn + dead, DestinationArn=arn + target)
    [moved] = receive(receiver, target, WaitTimeSeconds=20)
    assert moved["Attributes"]["SenderId"] == (sender if is_manager else "000000000000")


def test_a_subscription_has_the_permissions_of_its_queue(site):
    name, _, worker = new_user(site, "receive")
    _, _, stranger = new_user(site, "receive")
    billing = create(worker, f"{name}~billing")
    site.admin.send(name, b"x")
    assert code_of(lambda: create(stranger, f"{name}~spy")) == "AccessDenied"
    assert code_of(lambda: receive(stranger, billing)) == "AccessDenied"
    assert code_of(lambda: worker.delete_queue(QueueUrl=billing)) == "AccessDenied"
    assert bodies(receive(worker, billing)) == ["x"]
