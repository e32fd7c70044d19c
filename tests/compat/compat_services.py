"""Uses what release 0.2.0 added, through its public API and command line only.

Each `fill_*` leaves state behind and returns what a user would have kept: secrets and handles. The
`check_*` of the same name finds that state and continues with it.
"""

import asyncio
import hmac
import json
import os
from unittest import mock

import compat_features
import kombu
from compat_eighth_services import EIGHTH_SERVICES
from compat_fifth_services import FIFTH_SERVICES
from compat_ninth_services import NINTH_SERVICES
from compat_seventh_services import SEVENTH_SERVICES
from compat_site import DAY, PASSWORD, Site, command, drain, numbered, refuses, sqs, take
from compat_sixth_services import SIXTH_SERVICES
from compat_third_services import THIRD_SERVICES

import raftq


def fill_users(site, name):
    west = site.west
    west.create_queue(name)
    west.create_user(name, "first-password")
    west.set_password(name, PASSWORD)
    west.grant(name, ["send", "receive", "manage"], f"{name}*")
    west.revoke(name, ["manage"], f"{name}*")
    west.set_quota(name, messages_per_second=1_000, connections=20)
    west.set_quota(queue=name, bytes_per_second="1MB")
    west.create_user(f"{name}-deleted")
    west.delete_user(f"{name}-deleted")
    revoked = west.create_token(name)
    west.revoke_token(revoked.id)
    west.delete_access_key(west.create_access_key(name).id)
    key = west.create_access_key(name)
    token = west.create_token(name, expires_in=compat_features.YEARS)
    return {"token": token.secret, "revoked": revoked.secret, "key": [key.id, key.secret]}


def check_users(site, name, kept):
    west = site.west
    assert [user.name for user in west.list_users() if user.name.startswith(name)] == [name]
    with raftq.Client(site.west_url, timeout=60, user=name, password=PASSWORD) as client:
        assert sorted(client.whoami().grants) == [("receive", f"{name}*"), ("send", f"{name}*")]
        client.send(name, b"by password")
        assert refuses(raftq.AccessDenied, lambda: client.delete_queue(name, force=True))
    with raftq.Client(site.west_url, timeout=60, token=kept["token"]) as client:
        assert drain(client, name, 1) == [b"by password"]

    def log_in_with_the_revoked_token():
        with raftq.Client(site.west_url, timeout=60, token=kept["revoked"]) as client:
            client.whoami()

    assert refuses(raftq.AuthenticationFailed, log_in_with_the_revoked_token)
    quotas = west.list_quotas()
    assert [(q.messages_per_second, q.connections) for q in quotas if q.user == name] == [(1000, 20)]
    assert [q.bytes_per_second for q in quotas if q.queue == name] == [1_000_000]
    key_id, secret = kept["key"]
    assert [key.id for key in west.list_access_keys(name)] == [key_id]
    expected = f"AWS4{secret}".encode()
    for part in (b"20300101", b"us-east-1", b"sqs", b"aws4_request"):
        expected = hmac.digest(expected, part, "sha256")
    assert west.signing_key(key_id, date="20300101", region="us-east-1").key == expected


def fill_leases(site, name):
    site.east.create_queue(name)
    site.east.send_many(name, numbered(range(4)))
    leases = site.east.lease(name, max_messages=3, wait=30, visibility_timeout=DAY)
    handles = [lease.handle for lease in leases]
    assert site.east.ack_leases(name, handles[:1]) == ["ok"]
    return handles


def check_leases(site, name, handles):
    assert drain(site.east, name, 1) == [b"3"]
    assert site.east.ack_leases(name, handles[:2]) == ["gone", "ok"]
    assert site.east.set_lease_timeouts(name, [(handles[2], 0)]) == ["ok"]
    [again] = take(site.east, name, 1)
    assert (again.body, again.delivery_count) == (b"2", 2)


def _send_fifo(site, url, text):
    fields = {"MessageBody": text, "MessageGroupId": "group", "MessageDeduplicationId": text}
    attributes = {"n": {"DataType": "Number", "StringValue": "7"}}
    sent = sqs(site.gateway, "SendMessage", QueueUrl=url, MessageAttributes=attributes, **fields)
    return sent["MessageId"]


def _receive_sqs(site, url, count=10, wait=20):
    fields = {"MaxNumberOfMessages": count, "MessageAttributeNames": ["All"]}
    reply = sqs(site.gateway, "ReceiveMessage", QueueUrl=url, WaitTimeSeconds=wait, **fields)
    return reply.get("Messages", [])


def fill_sqs(site, name):
    dead = sqs(site.gateway, "CreateQueue", QueueName=f"{name}-dead")["QueueUrl"]
    arn = sqs(site.gateway, "GetQueueAttributes", QueueUrl=dead, AttributeNames=["QueueArn"])
    policy = {"deadLetterTargetArn": arn["Attributes"]["QueueArn"], "maxReceiveCount": 3}
    standard = {"RedrivePolicy": json.dumps(policy), "DelaySeconds": "5"}
    sqs(site.gateway, "CreateQueue", QueueName=name, Attributes=standard, tags={"team": "a"})
    fifo = {"FifoQueue": "true", "VisibilityTimeout": "43200"}
    url = sqs(site.gateway, "CreateQueue", QueueName=f"{name}.fifo", Attributes=fifo)["QueueUrl"]
    ids = [_send_fifo(site, url, text) for text in "abc"]
    [first] = _receive_sqs(site, url, 1)
    return {"ids": ids, "handle": first["ReceiptHandle"], "policy": policy}


def check_sqs(site, name, kept):
    url = sqs(site.gateway, "GetQueueUrl", QueueName=name)["QueueUrl"]
    found = sqs(site.gateway, "GetQueueAttributes", QueueUrl=url, AttributeNames=["All"])
    assert json.loads(found["Attributes"]["RedrivePolicy"]) == kept["policy"]
    assert found["Attributes"]["DelaySeconds"] == "5"
    assert sqs(site.gateway, "ListQueueTags", QueueUrl=url)["Tags"] == {"team": "a"}
    url += ".fifo"
    assert _receive_sqs(site, url, wait=0) == [], "the first message still blocks its group"
    _send_fifo(site, url, "b")
    ids = [*kept["ids"][1:], _send_fifo(site, url, "d")]
    sqs(site.gateway, "DeleteMessage", QueueUrl=url, ReceiptHandle=kept["handle"])
    messages = _receive_sqs(site, url)
    assert [(each["Body"], each["MessageId"]) for each in messages] == [*zip("bcd", ids, strict=True)]
    assert messages[0]["MessageAttributes"]["n"] == {"DataType": "Number", "StringValue": "7"}


def fill_celery(site, name):
    exchange = kombu.Exchange("events", "topic")
    with site.celery(name) as connection:
        for queue, key in (("orders", "order.*"), ("all", "#"), ("unbound", "#")):
            bound = kombu.Queue(queue, exchange, key, max_priority=9)(connection.default_channel)
            bound.declare()
        bound.unbind_from(exchange, "#")
        connection.Producer().publish({"n": 1}, exchange="events", routing_key="order.new")


def check_celery(site, name, _):
    with site.celery(name) as connection:
        for number, key in ((2, "order.paid"), (3, "user.new")):
            connection.Producer().publish({"n": number}, exchange="events", routing_key=key)
        for queue, expected in (("orders", [1, 2]), ("all", [1, 2, 3]), ("unbound", [])):
            get = kombu.Queue(queue, no_ack=True)(connection.default_channel).get
            assert [message.payload["n"] for message in iter(get, None)] == expected


def fill_federation(site, name):
    federation, bodies = site.federation(), numbered(range(8))
    federation.create_queue(name, clusters=["east", "west"], prefer="availability")
    federation.create_queue(f"{name}-moved", clusters=["east"])
    federation.send_many(f"{name}-moved", bodies)
    federation.move_queue(f"{name}-moved", "west")
    return [receipt.cluster for receipt in federation.send_many(name, bodies, keys=bodies)]


def check_federation(site, name, clusters):
    federation, bodies = site.federation(), numbered(range(8))
    assert set(clusters) == {"east", "west"}
    assert [each.cluster for each in federation.send_many(name, bodies, keys=bodies)] == clusters
    assert sorted(drain(federation, name, 16)) == sorted(2 * bodies)
    with mock.patch.dict(os.environ, RAFTQ_ALLOW_OPEN="1"):  # The last release runs this too, and has no argument.
        federation.move_queue(f"{name}-moved", "east")
    assert drain(site.east, f"{name}-moved", 8) == bodies


def fill_mirror(site, name):
    """Leaves messages 4 to 7 uncopied and acknowledged, so that only the mirror's hold keeps them."""
    site.east.create_queue(name, partitions=2)
    site.east.send_many(name, numbered(range(4)), keys=b"k")
    assert site.mirror(name, "--once")["copied"] == 4
    site.east.send_many(name, numbered(range(4, 8)), keys=b"k")
    drain(site.east, name, 8)


def check_mirror(site, name, _):
    site.east.send(name, b"8", key=b"k")
    assert site.mirror(name, "--once")["skipped"] == 0
    assert drain(site.west, name, 9) == numbered(range(9))
    assert drain(site.east, name, 1) == [b"8"]
    assert site.mirror(name, "--remove")["removed"]
    [described] = command(site.east_url, "queue", "describe", name)
    assert "raftq-mirror" not in json.dumps(described)


SERVICES = {
    "users": (fill_users, check_users),
    "leases": (fill_leases, check_leases),
    "sqs": (fill_sqs, check_sqs),
    "celery": (fill_celery, check_celery),
    "federation": (fill_federation, check_federation),
    "mirror": (fill_mirror, check_mirror),
}


def services(level):
    """The pairs of `fill` and `check` for the release of this feature level, by name."""
    added = {
        2: SERVICES,
        3: THIRD_SERVICES,
        5: FIFTH_SERVICES,
        6: SIXTH_SERVICES,
        7: SEVENTH_SERVICES,
        8: EIGHTH_SERVICES,
        9: NINTH_SERVICES,
    }
    return {name: pair for first in added if first <= level for name, pair in added[first].items()}


def use(east_url, west_url, root, level, without=()):
    asyncio.run(compat_features.use(east_url))
    with Site(east_url, west_url, root) as site:
        for name, (fill, check) in services(level).items():
            if name not in without:
                check(site, name, fill(site, name))
