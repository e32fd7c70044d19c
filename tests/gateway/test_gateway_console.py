"""What the dashboard's forms do, and that its figures are true."""

import html
import json
import re
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from dashboard_support import LOGIN, MARKUP, Visitor, words
from gateway_support import Site, attributes_of, bodies, create, receive, send, until
from support.default_retries import RETRY_OPTIONS

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.queue_options import labels_of
from raftq.base.text.parsing import exact_duration, exact_size, parse_duration, parse_size
from raftq.broker.queue.administration import message_status
from raftq.client.encryption import Keyring
from raftq.gateway.settings import Settings
from raftq.gateway.ui import browse, pages
from raftq.gateway.ui.routes import Dashboard
from raftq.jobs import Jobs

KEYS = {"*": [bytes(32)]}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        options = {"client_options": LOGIN, "encryption_keys": KEYS, "encrypt_by_default": False}
        site.endpoint = site.gateway(**options)
        site.visitor = Visitor(site.endpoint).log_in(**LOGIN)
        with raftq.Client(site.url, encryption_keys=KEYS, **LOGIN) as site.admin:
            key = site.admin.create_access_key("admin")
            site.client = site.sqs(site.endpoint, key.id, key.secret)
            yield site


@pytest.fixture
def name():
    return uuid4().hex


def member(site, permissions, queues):
    site.admin.create_user(user := uuid4().hex)
    site.admin.grant(user, permissions, queues=queues)
    return Visitor(site.endpoint).log_in(password=site.admin.create_token(user).secret)


def listed(markup):
    """The position and state of each message on a page."""
    return re.findall(r'offset">(\d+:\d+)</b> <span[^>]*>(.*?)<', markup)


def depths(visitor, path):
    points = re.search('data-points="(.*?)"', visitor.get(path).text)[1]
    return [point[1] for point in json.loads(html.unescape(points))]


@pytest.mark.parametrize("kind", ["native", "standard"])
def test_delivery_limits_are_created_edited_and_shown(site, name, kind):
    limits = {"delivery_rate": "30/m", "max_in_flight_per_key": "2"}
    fields = site.visitor.form(f"/ui/create?type={kind}") | {"queue": name} | limits
    page = site.visitor.read(site.visitor.do("/ui/create", **fields))
    assert "Maximum in flight per key 2 Delivery rate 30/m" in page
    path = f"/ui/queues/{name}/edit"
    fields = site.visitor.form(path)
    assert site.visitor.do(path, **fields).endswith("unchanged")
    assert site.visitor.post(path, **fields | {"delivery_rate": "fast"}).status == 400
    site.visitor.do(path, **fields | {"delivery_rate": "", "delivery_rate_per_key": "600/m"})
    options = site.admin.get_queue(name).options
    assert (options.get("delivery_rate"), options["delivery_rate_per_key"]) == (None, 10)


def test_only_a_manager_pauses_and_resumes(site, name):
    site.admin.create_queue(name)
    path, reader = f"/ui/queues/{name}", member(site, ["receive"], name)
    assert f"{path}/pause" not in reader.get(path).text
    assert reader.post(f"{path}/pause").status == 403
    assert f"{path}/pause" in site.visitor.get(path).text
    assert "The queue is paused" in site.visitor.read(site.visitor.do(f"{path}/pause"))
    assert f"{name} paused" in site.visitor.read(f"/ui?q={name}")
    assert f"{path}/resume" in site.visitor.get(path).text
    site.visitor.do(f"{path}/resume")
    assert site.admin.get_queue(name).options == RETRY_OPTIONS


def test_only_a_reader_sees_the_largest_keys(site, name):
    site.admin.create_queue(name, fair=True)
    site.admin.send_many(name, [b"x"] * 3, keys=MARKUP.encode())
    site.admin.send(name, b"x")
    path = f"/ui/queues/{name}"
    markup = member(site, ["receive"], name).get(path).text
    assert "<img src=x" not in markup
    assert f"{MARKUP} 3 0 No key 1 0" in words(markup)
    assert "onerror" not in member(site, ["send", "manage"], name).read(path)


def test_units_are_read_back_exactly():
    assert (exact_duration(345_600), exact_duration(90.5)) == ("4 days", "1 minute 30 seconds 500 milliseconds")
    for number in (0, 1, 59, 1000, 1024, 3601, 10**6, 1_048_621, 86_400 * 10**6 + 1, 1 << 40):
        assert parse_duration(exact_duration(number / 1e6), "") == number / 1e6
        assert parse_size(exact_size(number), "") == number


@pytest.mark.parametrize(("kind", "ending"), [("standard", ""), ("fifo", ".fifo")])
def test_a_created_queue_equals_one_from_the_gateway(site, name, kind, ending):
    fields = site.visitor.form(f"/ui/create?type={kind}") | {"queue": name, "delay": "1m"}
    page = site.visitor.read(site.visitor.do("/ui/create", **fields))
    assert "Message retention 4 days Delivery delay 1 minute" in page
    assert "_us" not in page
    create(site.client, f"{name}2{ending}", DelaySeconds=60)
    ours, theirs = (site.admin.get_queue(f"{name}{each}{ending}") for each in ("", "2"))
    assert labels_of(ours.config).keys() == labels_of(theirs.config).keys()
    assert ours.options == theirs.options
    assert site.visitor.post("/ui/create", **fields).status == 409


@pytest.mark.parametrize(
    "fields",
    [
        {"queue": MARKUP},
        {"queue": ""},
        {"delay": MARKUP},
        {"delay": "nan"},
        {"delay": "1e300"},
        {"delay": "-1"},
        {"visibility_timeout": ""},
        {"max_message_bytes": "1M"},
        {"delivery_limit": "9" * 5000},
        {"dead_letter_queue": "missing", "delivery_limit": "3"},
    ],
)
def test_a_refused_form_keeps_what_was_typed(site, name, fields):
    for kind in ("standard", "native"):
        response = site.visitor.post("/ui/create", **{"type": kind, "queue": name, **fields})
        assert response.status in {400, 404}
        assert 'id="error"' in response.text
        assert all(f'value="{text}"' in html.unescape(response.text) for text in fields.values())
        assert "<img src=x" not in response.text
    assert name not in [each.name for each in site.admin.list_queues()]


def test_the_forms_show_and_keep_the_default_retries(site, name):
    fields = site.visitor.form("/ui/create?type=native") | {"queue": name, "ordering": "key"}
    assert (fields["delivery_limit"], parse_duration(fields["backoff"], "")) == ("70", 0.5)
    page = site.visitor.read(site.visitor.do("/ui/create", **fields))
    assert "Maximum deliveries 70, but unlimited for messages with a key and SQS consumers" in page
    path = f"/ui/queues/{name}/edit"
    site.visitor.do(path, **site.visitor.form(path) | {"backoff": "2s"})
    assert site.admin.get_queue(name).options == RETRY_OPTIONS | {"ordering": "key", "backoff": 2}


def test_an_edit_changes_only_what_was_edited(site, name):
    options = {"backoff": 0.1234, "max_bytes": 12_345, "retain": "log", "labels": {"a": MARKUP}}
    site.admin.create_queue(name, delivery_limit=None, protected=True, **options)
    path = f"/ui/queues/{name}/edit"
    fields = site.visitor.form(path)
    before = site.admin.update_queue(name, visibility_timeout=7).options
    assert site.visitor.do(path, **fields).endswith("unchanged")
    page = site.visitor.get(site.visitor.do(path, **fields | {"max_bytes": "", "delay": "2h"})).text
    del before["max_bytes"]
    assert site.admin.get_queue(name).options == before | {"delay": 7200}
    assert MARKUP in words(page)


@pytest.mark.parametrize("field", ["retain_seconds", "message_ttl", "delay"])
def test_a_time_that_deletes_or_delivers_needs_a_unit(site, name, field):
    made = site.admin.create_queue(name, retain="log")
    path = f"/ui/queues/{name}/edit"
    assert "7 needs a unit" in site.visitor.post(path, **site.visitor.form(path) | {field: "7"}).text
    assert "7 needs a unit" in site.visitor.post(f"/ui/queues/{name}/send", body="x", delay="7").text
    assert site.admin.get_queue(name) == made


def test_an_sqs_queue_is_edited_by_the_rules_of_sqs(site, name):
    url, path = create(site.client, name, VisibilityTimeout=0), f"/ui/queues/{name}/edit"
    create(site.client, f"{name}-dlq")
    for refused in ({"message_ttl": "1s"}, {"message_ttl": ""}, {"delivery_limit": "3"}):
        assert site.visitor.post(path, **site.visitor.form(path) | refused).status == 400
    for edit in ({"dead_letter_queue": f"{name}-dlq", "delivery_limit": 3}, {"delivery_limit": 4}):
        site.visitor.do(path, **site.visitor.form(path) | edit)
    found = attributes_of(site.client, url)
    assert json.loads(found["RedrivePolicy"])["maxReceiveCount"] == 4
    assert found["VisibilityTimeout"] == "0"
    site.visitor.do(path, **site.visitor.form(path) | {"dead_letter_queue": ""})
    assert "RedrivePolicy" not in attributes_of(site.client, url)


def test_purge_and_delete_need_the_name(site, name):
    url = create(site.client, name)
    send(site.client, url, "a", "b")
    receive(site.client, url, 1)
    for action in ("purge", "delete"):
        assert site.visitor.post(f"/ui/queues/{name}/{action}", confirm="yes").status == 400
    assert site.admin.describe_queue(name).depth == 2
    assert site.visitor.do(f"/ui/queues/{name}/purge", confirm=name).endswith("purged=2")
    site.visitor.do(f"/ui/queues/{name}/delete", confirm=name)
    assert site.visitor.get(f"/ui/queues/{name}").status == 404


@pytest.mark.parametrize("kind", ["standard", "fifo", "native"])
def test_a_message_is_sent_encrypted_and_found(site, name, kind):
    path = site.visitor.do("/ui/create", type=kind, queue=name, encrypted="true").partition("?")[0]
    fields = {"body": f"é\r\n{MARKUP}", "attributes": "a = b=c\r\n", "key": "group"}
    sent = site.visitor.do(f"{path}/send", **fields).rpartition("=")[2]
    for query in (f"id={sent.upper()}", "id=0:0", "q=%C3%89", "q=B%3DC"):
        page = site.visitor.get(f"{path}/messages?{query}").text
        assert listed(page) == [("0:0", "ready")]
        assert MARKUP in html.unescape(page)
        assert "<img src=x" not in page
    keyless = Visitor(site.gateway(client_options=LOGIN)).log_in(**LOGIN)
    assert "The body cannot be shown" in keyless.read(f"{path}/messages")
    assert "cannot be decrypted or decoded: 1" in keyless.read(f"{path}/messages?q=img")
    assert keyless.post(f"{path}/send", **fields).status in {400, 403}
    [message] = receive(site.client, path.rpartition("/")[2])
    assert (message["MessageId"], message["Body"]) == (sent, f"é\n{MARKUP}")
    assert message["MessageAttributes"]["a"]["StringValue"] == "b=c"
    assert message["Attributes"]["ApproximateReceiveCount"] == "1"


def test_messages_are_listed_by_state_and_left_alone(site, name, monkeypatch):
    monkeypatch.setattr(pages, "MESSAGES_PER_PAGE", 2)
    monkeypatch.setattr(message_status, "PAGE_ROWS", 2)
    site.admin.create_queue(name, visibility_timeout=600, compression="lz4")
    site.admin.subscribe(name, "other")
    site.admin.send_many(name, [b"x"] * 8)
    site.admin.send(name, b"x", delay=600)
    held = site.admin.receive(name, max_messages=6)
    site.admin.ack([held[0], held[2], held[4]])
    held[3].nack(reject=True)
    before = site.admin.describe_queue(name).subscriptions

    def shown(query):
        return listed("".join(site.visitor.pages(f"/ui/queues/{name}/messages?{query}")))

    waiting = [("0:1", "in flight"), ("0:5", "in flight"), ("0:6", "ready"), ("0:7", "ready")]
    assert shown("") == [*waiting, ("0:8", "delayed")]
    assert shown("view=ready") == waiting[2:]
    assert shown("view=dead") == [("0:3", "dead letter")]
    assert [place for place, _ in shown("view=log")] == [f"0:{n}" for n in range(9)]
    assert len(shown("subscription=other&view=ready")) == 8
    assert shown("id=0:2") == [("0:2", "settled or discarded")]
    assert shown("id=0:9") == shown(f"id={uuid4()}") == []
    assert site.admin.describe_queue(name).subscriptions == before


@pytest.mark.parametrize(("limit", "value"), [("MAX_MESSAGES", 7), ("MAX_BYTES", 1), ("MAX_SECONDS", 0)])
def test_a_search_stops_at_its_limit_and_continues(site, name, monkeypatch, limit, value):
    monkeypatch.setattr(browse, limit, value)
    site.admin.create_queue(name, partitions=3)
    texts = [b"needle" if number % 5 == 0 else b"hay" for number in range(20)]
    receipts = site.admin.send_many(name, texts, keys=[b"%d" % number for number in range(20)])
    *earlier, last = found = list(site.visitor.pages(f"/ui/queues/{name}/messages?q=NEEDLE"))
    places = sorted(f"{each.partition}:{each.offset}" for each in list(receipts)[::5])
    assert [place for place, _ in listed("".join(found))] == places
    assert sum(int(re.search(r"Searched (\d+)", each)[1]) for each in found) == 20
    assert {"The rest was not searched" in each for each in earlier} == {True}
    assert "to the end of the queue" in last


def test_a_dead_letter_queue_is_counted_searched_and_redriven(site, name):
    dead = f"{name}-dlq"
    arn = attributes_of(site.client, create(site.client, dead))["QueueArn"]
    policy = {"deadLetterTargetArn": arn, "maxReceiveCount": 1}
    url = create(site.client, name, RedrivePolicy=policy)
    sent = send(site.client, url, "a", "b")["Successful"]
    until(lambda: not receive(site.client, url, VisibilityTimeout=0) and site.admin.describe_queue(dead).ready == 2)
    for path in (f"/ui?q={name}", f"/ui/queues/{name}"):
        assert "Dead letters 2" in site.visitor.read(path)
        assert f'href="/ui/queues/{dead}"' in site.visitor.get(path).text
    assert "Dead letters unknown" in member(site, ["send"], name).read(f"/ui/queues/{name}")
    page = site.visitor.get(f"/ui/queues/{dead}/messages?id={sent[1]['MessageId']}").text
    assert len(listed(page)) == 1
    assert "<pre>\nb</pre>" in page

    path = f"/ui/queues/{dead}/move"
    assert member(site, ["manage"], dead).post(path).status in {400, 403}
    visitor = member(site, ["receive", "manage"], f"{name}*")
    visitor.do(path)
    until(lambda: "failed AccessDenied" in visitor.read(path))
    until(lambda: site.admin.describe_queue(dead).ready == 2)
    site.visitor.do(path)
    until(lambda: "completed source queues 2 of 2" in site.visitor.read(path))
    assert sorted(bodies(receive(site.client, url))) == ["a", "b"]


def test_users_created_on_an_open_cluster_leave_it_open(tmp_path):
    with closing(Site(tmp_path)) as site:
        visitor = Visitor(site.gateway())
        assert "No users yet" in visitor.read("/ui/users")
        path = visitor.do("/ui/users", user="first", password="first password").partition("?")[0]
        visitor.do(f"{path}/grant", send="on", queues="*")
        assert "send all queues" in visitor.read(path)
        assert "No login required" in visitor.read("/ui")


def test_addresses_follow_the_public_url(site, name):
    site.admin.create_queue(name)
    endpoint = site.gateway(client_options=LOGIN, public_url="http://localhost:1/", account="1" * 12)
    page = Visitor(endpoint).log_in(**LOGIN).get(f"/ui/queues/{name}").text
    assert f'value="http://localhost:1/111111111111/{name}"' in page
    assert f'value="arn:aws:sqs:us-east-1:111111111111:{name}"' in page


def jobs_to_change(site, queue):
    """The ids of a dead and a waiting job, by the path of the action that would change each."""
    with closing(Jobs(site.url, queue_prefix="", **LOGIN)) as jobs:
        task = jobs.task(name="mail", queue=queue)(lambda: None)
        dead = task.enqueue()
        [message] = site.admin.receive(queue, wait=5)
        message.nack(reject=True)
        return {
            "/ui/jobs/job/retry": dead.id,
            "/ui/jobs/job/run": task.using(delay=900).enqueue().id,
            "/ui/jobs/job/abort": task.enqueue().id,
            "/ui/jobs/job/cancel": task.enqueue().id,
        }


def test_every_action_needs_its_token_and_a_permission(site, name):
    url = create(site.client, name)
    send(site.client, url, "kept")
    site.admin.create_user(name)
    visitor, before = member(site, ["receive"], f"{name}*"), site.admin.get_queue(name).config
    token, key = site.admin.create_token(name), site.admin.create_access_key(name)
    fields = {"confirm": name, "queue": "new", "user": "new", "body": "x", "delay": "1s", "all": 1}
    fields |= {"password": "another long password", "admin": "on", "permission": "send", "queues": "*"}
    job_ids = jobs_to_change(site, f"{name}-jobs")
    routes = Dashboard(Settings(url=site.url), None).routes()
    paths = [each.path for each in routes if "POST" in getattr(each, "methods", ())]
    for path in (each.format(name=name) for each in paths):
        fields["id"] = key.id if "keys" in path else job_ids.get(path, token.id)
        assert site.visitor.post(path, csrf="", **fields).status == 403, path
        if path not in {"/ui/login", "/ui/logout"}:
            assert visitor.post(path, **fields).status in {400, 403}, path
    assert site.admin.get_queue(name).config == before
    assert site.admin.describe_queue(name).depth == 1
    assert len(site.admin.list_tokens(name)) == len(site.admin.list_access_keys(name)) == 1
    shown = visitor.read("/ui") + visitor.read(f"/ui/queues/{name}")
    assert not re.search("Create queue|Send message|Edit|Purge|Delete|Users", shown)
    for path in ("create", "users", "users/admin", *(f"queues/{name}/{t}" for t in ("edit", "send"))):
        assert visitor.get(f"/ui/{path}").status == 403


def test_users_are_managed(site, name):
    admin, path = site.visitor, f"/ui/users/{name}"
    assert admin.post("/ui/users", user=name, password="first password", repeated="").status == 400
    admin.do("/ui/users", user=name, password="first password")
    assert "must name its queues" in admin.post(f"{path}/grant", send="on", queues="").text
    admin.do(f"{path}/grant", send="on", receive="on", audit="on", queues="shop-*")
    admin.do(f"{path}/revoke", permission="receive", queues="shop-*")
    assert f"{name} audit send shop-*" in admin.read("/ui/users")
    admin.do(f"{path}/password", password="second password")
    own = Visitor(site.endpoint).log_in(user=name, password="second password")
    assert "Revoke" not in own.read(path)
    refused = own.post("/ui/account", current="first password", password="third password")
    assert (refused.status, "third password" in refused.text) == (400, False)
    elsewhere = Visitor(site.gateway(client_options=LOGIN)).log_in(user=name, password="second password")
    done = own.do("/ui/account", current="second password", password="third password")
    assert "password was changed" in own.read(done)
    until(lambda: elsewhere.get("/ui").status == 303)
    Visitor(site.endpoint).log_in(user=name, password="third password")

    def secrets(kind, **fields):
        return re.findall('readonly value="(.*?)"', admin.post(f"{path}/{kind}", **fields).text)

    (key, secret), (token,) = secrets("keys"), secrets("tokens", expires_in="1h")
    site.sqs(site.endpoint, key, secret).list_queues()
    by_token = Visitor(site.endpoint).log_in(password=token)
    assert not {secret, token} & set(admin.read(path).split())
    admin.do(f"{path}/keys/delete", id=key)
    admin.do(f"{path}/tokens/revoke", id=token.partition(".")[0])
    assert site.admin.list_access_keys(name) == []
    until(lambda: by_token.get("/ui").status == 303)
    assert admin.post(f"{path}/delete").status == 400
    admin.do(f"{path}/delete", confirm=name)
    assert admin.get(path).status == 404


def test_charts_are_recorded_unseen_and_show_only_permitted_queues(site, name):
    for queue, count in ((name, 3), (f"{name}-hidden", 1000)):
        site.admin.create_queue(queue)
        site.admin.send_many(queue, [b"x"] * count)
    visitor = member(site, ["send"], name)
    until(lambda: depths(site.visitor, f"/ui?q={name}")[-2:] == [1003, 1003])
    assert max(filter(None, depths(site.visitor, "/ui")[:-1])) >= 1003
    for path in ("/ui", f"/ui/queues/{name}"):
        assert max(filter(None, depths(visitor, path)[:-1])) == 3


def test_a_subscriber_gets_no_chart_of_other_subscriptions(site, name):
    site.admin.create_queue(name)
    site.admin.send_many(name, [b"x"] * 1000)
    site.admin.subscribe(name, "billing", start="latest")
    visitor = member(site, ["receive"], f"{name}~billing")
    until(lambda: depths(site.visitor, f"/ui?q={name}")[-2:] == [1000, 1000])
    assert not any(depths(visitor, f"/ui/queues/{name}"))
    assert not any(depths(visitor, "/ui"))


def filled_dead_letter_queue(site, name, messages):
    site.admin.create_queue(dead := f"{name}-dlq")
    site.admin.create_queue(name, dead_letter_queue=dead)
    site.admin.send_many(dead, [b"x"] * messages)
    return dead


def consumers(site, queue):
    return site.admin.queue_stats(queue)[0].subscriptions["default"].consumers


@pytest.mark.parametrize("connections", [None, 1])
def test_a_finished_move_task_is_no_consumer_and_fits_a_quota(site, name, connections):
    dead = filled_dead_letter_queue(site, name, 500)
    site.admin.create_user(name)
    site.admin.grant(name, ["send", "receive", "manage"], queues=f"{name}*")
    if connections:
        site.admin.set_quota(name, connections=connections)
    key = site.admin.create_access_key(name)
    sqs, arn = site.sqs(site.endpoint, key.id, key.secret), "arn:aws:sqs:us-east-1:000000000000:"
    task = sqs.start_message_move_task(SourceArn=arn + dead, DestinationArn=arn + name, MaxNumberOfMessagesPerSecond=1)
    until(lambda: site.admin.describe_queue(name).ready)
    until(lambda: consumers(site, dead) == 1)
    sqs.cancel_message_move_task(TaskHandle=task["TaskHandle"])
    if not connections:
        until(lambda: consumers(site, dead) == 0)


def test_a_redrive_goes_on_after_logging_out(site, name):
    path = f"/ui/queues/{filled_dead_letter_queue(site, name, 4)}/move"
    visitor = Visitor(site.endpoint).log_in(**LOGIN)
    visitor.do(path, destination=name, rate="1")
    visitor.do("/ui/logout")
    until(lambda: f"completed {name} 4 of 4" in site.visitor.read(path))
    assert "you need the manage and receive" in member(site, ["receive"], f"{name}*").read(path)


def test_a_redrive_ends_with_the_token_that_was_entered(site, name):
    path = f"/ui/queues/{filled_dead_letter_queue(site, name, 500)}/move"
    token = site.admin.create_token("admin")
    Visitor(site.endpoint).log_in(password=token.secret).do(path, destination=name, rate="2")
    until(lambda: site.admin.describe_queue(name).ready)
    site.admin.revoke_token(token.id)
    until(lambda: "failed AccessDenied" in site.visitor.read(path))


def test_a_deleted_dead_letter_queue_is_named_and_holds_nothing(site, name):
    dead = filled_dead_letter_queue(site, name, 1)
    site.admin.delete_queue(dead, force=True)
    for path in (f"/ui?q={name}", f"/ui/queues/{name}"):
        assert "Dead letters 0" in site.visitor.read(path)
    for path in (f"/ui/queues/{name}", f"/ui/queues/{name}/dead"):
        assert f"{dead} no longer exists" in site.visitor.read(path)
        assert f'href="/ui/queues/{dead}' not in site.visitor.get(path).text
    assert "no longer exists" not in member(site, ["send"], name).read(f"/ui/queues/{name}")


def test_a_dropped_duplicate_is_not_called_sent(site, name):
    site.admin.create_queue(name, dedup_window=300)
    create(site.client, f"{name}.fifo")
    for path in (f"/ui/queues/{name}/send", f"/ui/queues/{name}.fifo/send"):
        first, second = (site.visitor.read(site.visitor.do(path, body=body, key="k", dedup_id="same")) for body in "ab")
        assert "Sent Message id" in first
        assert "Duplicate Nothing was added" in second


def test_find_shows_a_long_body_and_keeps_a_mistyped_id(site, name):
    site.admin.create_queue(name)
    site.admin.send(name, b"x" * 20_000 + b"the last words")
    path = f"/ui/queues/{name}/messages"
    page = site.visitor.get(path).text
    assert "the last words" not in page
    link = re.search('href="([^"]*)">Show more', page)[1]
    assert "the last words" in site.visitor.read(html.unescape(link))
    response = site.visitor.get(f"{path}?id=typo")
    assert response.status == 400
    assert 'name="id" value="typo"' in response.text


@pytest.mark.parametrize("removed", ["", "/api/sqs"])
def test_links_redirects_and_cookies_stay_under_the_public_path(site, name, removed):
    class Proxied(Visitor):
        def request(self, method, path, body=None, headers=None):
            assert path.startswith("/api/sqs/ui")
            return super().request(method, path.removeprefix(removed), body, headers)

    dead, root = filled_dead_letter_queue(site, name, 21), "/api/sqs/ui"
    visitor = Proxied(site.gateway(client_options=LOGIN, public_url="http://localhost:1/api/sqs/"))
    login = visitor.get(f"{root}/queues/{name}").headers["location"]
    assert visitor.do(f"{root}/login", **visitor.form(login) | LOGIN) == f"{root}/queues/{name}"
    assert visitor.cookies["raftq_session"]["path"] == root
    assert visitor.get(login).headers["location"] == f"{root}/queues/{name}"
    tabs = ("", "/messages", "/send", "/dead", "/move", "/edit", "/purge", "/delete")
    paths = ["", "/cluster", "/create", "/users", "/users/admin", "/account", "/missing"]
    for path in paths + [f"/queues/{queue}{tab}" for queue in (name, dead) for tab in tabs]:
        links = re.findall(r' (?:href|src|action)="(.*?)"', visitor.get(root + path).text)
        assert links
        assert [each for each in links if not re.match(f"{root}($|[/?])", each)] == []
    assert visitor.get(f"{root}/static/dashboard.js").status == 200
    assert visitor.do(f"{root}/queues/{name}/send", body="x").startswith(f"{root}/queues/")
    assert visitor.do(f"{root}/logout") == f"{root}/login"


def buttons(visitor, path):
    """The action and fields of each form that redrives one message."""
    forms = re.findall(r'action="([^"]*/(?:redrive|one))"(.*?)</form>', visitor.get(path).text, re.DOTALL)
    return [
        (action, {k: html.unescape(v) for k, v in re.findall(r'name="(\w+)" value="(.*?)"', form)})
        for action, form in forms
    ]


@pytest.mark.parametrize("query", ["view=dead&q=job-0", "id=0:0"])
def test_a_found_dead_letter_shows_its_error_and_is_redriven(site, name, query):
    site.admin.create_queue(name)
    site.admin.send_many(name, [b"job-0", b"job-1"])
    site.admin.nack(site.admin.receive(name, max_messages=2), reject=True, reason=MARKUP)
    path = f"/ui/queues/{name}/messages?{query}"
    assert f"Rejected: {MARKUP}" in site.visitor.read(path)
    assert "<img src=x" not in site.visitor.get(path).text
    assert not buttons(member(site, ["receive"], name), path)
    [(action, fields)] = buttons(site.visitor, path)
    assert "/messages?" in (back := site.visitor.do(action, **fields))
    assert "Redrove 1 message." in site.visitor.read(back)
    assert [each.body for each in site.admin.receive(name, max_messages=2)] == [b"job-0"]


@pytest.mark.parametrize("kind", ["native", "standard", "fifo"])
def test_one_message_of_a_dead_letter_queue_is_redriven(site, name, kind):
    ending = ".fifo" * (kind == "fifo")
    source, dead = name + ending, f"{name}-dlq{ending}"
    site.visitor.do("/ui/create", type=kind, queue=dead)
    site.visitor.do("/ui/create", type=kind, queue=source, dead_letter_queue=dead, delivery_limit=3)
    for number in range(5):
        site.visitor.do(f"/ui/queues/{source}/send", body=f"job-{number}", key="group")
    site.admin.nack(site.admin.receive(source, max_messages=5), reject=True, reason="no disk")
    until(lambda: site.admin.describe_queue(dead).ready == 5)
    path = f"/ui/queues/{dead}/messages?q=job-3"
    assert "Rejected: no disk" in site.visitor.read(path)
    [(action, fields)] = buttons(site.visitor, path)
    limited = member(site, ["receive", "manage"], f"{name}*")
    assert not buttons(limited, path)
    assert limited.post(action, **fields | {"csrf": limited.csrf}).status == 403
    assert site.visitor.do(action, **fields).endswith("redriven=1")
    assert site.visitor.do(action, **fields).endswith("redriven=0")
    left = site.admin.describe_queue(dead)
    assert (left.ready, left.depth) == (4, 4)
    [message] = site.admin.receive(source, max_messages=5)
    assert (message.body, message.key) == (b"job-3", b"group")
    assert [each.delivery_count for each in site.admin.receive(dead, max_messages=5)] == [1] * 4


def dead_letter_queue(site, name, count=5, **options):
    """A dead-letter queue with messages of the queue `name`."""
    site.admin.create_queue(dead := f"{name}-dlq", **options)
    site.admin.create_queue(name, dead_letter_queue=dead, encrypted=options.get("encrypted", False))
    bodies = [b"%d" % number for number in range(count)]
    site.admin.send_many(dead, bodies, headers=[{"raftq-dead-queue": name}] * count)
    return dead


def redrive_one(site, dead, offset):
    return site.visitor.post(f"/ui/queues/{dead}/move/one", partition=0, offset=offset)


def test_a_single_redrive_dead_letters_nothing_at_a_receive_limit(site, name):
    dead = dead_letter_queue(site, name, semantics="sqs", delivery_limit=1)
    url = site.client.get_queue_url(QueueName=dead)["QueueUrl"]
    assert site.client.receive_message(QueueUrl=url, VisibilityTimeout=0)["Messages"]
    until(lambda: site.admin.describe_queue(dead).ready == 5)
    assert redrive_one(site, dead, 3).status == 303
    assert site.admin.describe_queue(dead).counts.dead == 0
    assert [each.body for each in site.admin.receive(name, max_messages=9)] == [b"3"]


def test_a_single_redrive_does_not_reject_an_unreadable_message(site, name):
    dead = dead_letter_queue(site, name, count=1)
    body = bytearray(Keyring(KEYS, RealEntropy()).seal_marked(dead, b"x"))
    body[-1] ^= 1
    site.admin.send_many(dead, [bytes(body), b"y"], headers=[{"raftq-dead-queue": name}] * 2)
    assert "cannot be decrypted" in redrive_one(site, dead, 1).text
    assert redrive_one(site, dead, 2).status == 303
    assert site.admin.describe_queue(dead).counts.dead == 0
    assert [each.body for each in site.admin.receive(name, max_messages=9)] == [b"y"]


def test_a_single_redrive_needs_no_send_on_the_dead_letter_queue(site, name):
    dead = dead_letter_queue(site, name)
    site.admin.create_user(name)
    site.admin.grant(name, ["manage"], queues=dead)
    site.admin.grant(name, ["send"], queues=name)
    visitor = Visitor(site.endpoint).log_in(password=site.admin.create_token(name).secret)
    redrive = partial(visitor.post, f"/ui/queues/{dead}/move/one", partition=0, offset=3)
    assert redrive().status == 403
    site.admin.grant(name, ["receive"], queues=dead)
    assert redrive().status == 303
    assert [site.admin.describe_queue(each).depth for each in (name, dead)] == [1, 4]


def test_a_single_redrive_takes_nothing_from_another_subscription(site, name):
    dead = dead_letter_queue(site, name)
    site.admin.subscribe(dead, "alerts")
    assert "several subscriptions" in redrive_one(site, dead, 3).text
    assert site.admin.describe_queue(dead, subscription="alerts").ready == 5
    assert site.admin.describe_queue(name).depth == 0


def test_a_single_redrive_is_refused_during_a_move_task_or_a_pause(site, name):
    dead = dead_letter_queue(site, name, count=50)
    site.admin.pause_queue(dead)
    assert "resume it first" in redrive_one(site, dead, 49).text
    site.admin.resume_queue(dead)
    site.visitor.do(f"/ui/queues/{dead}/move", rate=1)
    assert "cancel it" in redrive_one(site, dead, 49).text
    site.admin.purge_queue(dead)


def test_single_redrives_at_the_same_time_move_each_message_once(site, name):
    dead = dead_letter_queue(site, name, count=40)
    with ThreadPoolExecutor() as pool:
        replies = list(pool.map(lambda at: redrive_one(site, dead, at), [30, 30, 20, 25]))
    assert [each.status for each in replies] == [303] * 4
    assert sorted(m.body for m in site.admin.receive(name, max_messages=9)) == [b"20", b"25", b"30"]
    left = [int(each.body) for each in site.admin.receive(dead, max_messages=40)]
    assert left == [number for number in range(40) if number not in {20, 25, 30}]


def test_a_single_redrive_waits_for_a_full_source(site, name):
    dead = dead_letter_queue(site, name, encrypted=True)
    site.admin.update_queue(name, max_messages=1)
    site.admin.send(name, b"x")
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(redrive_one, site, dead, 4)
        try:
            assert not wait([reply], timeout=0.5).done
            assert site.admin.describe_queue(dead).ready == 5
        finally:
            site.admin.ack(site.admin.receive(name))
    assert reply.result().status == 303
    assert [each.body for each in site.admin.receive(name, max_messages=9)] == [b"4"]


def test_search_finds_what_json_has_escaped(site, name):
    site.admin.create_queue(name)
    text = 'Müller said "a/b"\nin C:\\new 😀'
    escaped = json.dumps({"text": text}).replace("/", "\\/")
    stored = [escaped, json.dumps({"Message": escaped}), '\\x \\u12 \\ud83d " \0 M\\u00FCller \\']
    site.admin.send_many(name, [each.encode() for each in stored])
    counts = {"MÜLLER": 3, "m\\u00fcller": 3, '"a/b" in': 2, text: 2, "😀": 2, "\\x": 1, "Muller": 0}
    for wanted, count in counts.items():
        page = site.visitor.get(f"/ui/queues/{name}/messages?{urlencode({'q': wanted})}").text
        assert len(listed(page)) == count, wanted


@pytest.mark.parametrize("kind", ["native", "standard", "fifo"])
def test_every_send_form_takes_a_key(site, name, kind):
    path = site.visitor.do("/ui/create", type=kind, queue=name).partition("?")[0]
    fields = site.visitor.form(f"{path}/send")
    assert "key" in fields
    site.visitor.do(f"{path}/send", **fields | {"body": "x", "key": "tenant"})
    assert "Key or group tenant" in site.visitor.read(f"{path}/messages")


def test_banners_offer_buttons_to_those_who_may_use_them(site, name):
    def banners(visitor):
        page = visitor.get(f"/ui/queues/{name}").text
        text = words(page.partition('id="why"')[2].partition('<div id="totals"')[0])
        assert "raftq" not in text
        return text

    site.admin.create_queue(name, max_in_flight=1)
    reader = member(site, ["receive"], name)
    site.admin.send(name, b"x")
    site.admin.nack(site.admin.receive(name), reject=True)
    site.admin.pause_queue(name)
    assert re.search("go on. Resume .* Show dead letters Redrive all", banners(site.visitor))
    assert "Show dead letters" in banners(reader)
    assert not re.search("Resume|Redrive", banners(reader))
    site.admin.resume_queue(name)
    site.admin.send_many(name, [b"x"] * 2)
    site.admin.receive(name)
    assert "Change the limit" in banners(site.visitor)
    assert "Change the limit" not in banners(reader)


def test_settings_are_grouped(site, name):
    site.admin.create_queue(name)
    for path in (f"/ui/queues/{name}", f"/ui/queues/{name}/edit", "/ui/create"):
        page = site.visitor.read(path)
        assert re.search("Delivery and retries Visibility timeout.*Size limits Maximum mes", page)
