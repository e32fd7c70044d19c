"""The dashboard over HTTP, and one visit in Chromium."""

import asyncio
import html
import os
import re
from contextlib import closing
from urllib.parse import urlencode, urlsplit
from uuid import uuid4

import pytest
from dashboard_support import LOGIN, MARKUP, Visitor
from gateway_support import Site, until
from support.browser import chromium_page

import raftq
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.restore import _side
from raftq.gateway.ui import pages, queue_statistics
from raftq.gateway.ui.forms import return_path
from raftq.gateway.ui.rendering import preview

TABS = ("", "/messages", "/dead", "/history?offset=0")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        site.endpoint = site.gateway(client_options=LOGIN)
        site.visitor = Visitor(site.endpoint).log_in(**LOGIN)
        with raftq.Client(site.url, **LOGIN) as site.admin:
            yield site


def dead_queue(client, count=2, partitions=1):
    name = uuid4().hex
    client.create_queue(name, partitions=partitions)
    for number in range(count):
        client.send(name, MARKUP.encode(), key=f"{MARKUP}{number}".encode(), headers={MARKUP: MARKUP})
        [message] = client.receive(name, wait=20)
        message.nack(reject=True, reason=MARKUP)
    until(lambda: client.describe_queue(name).dead == count)
    return name


def user_of(site, queue, *permissions):
    site.admin.create_user(queue)
    site.admin.grant(queue, permissions, queues=queue)
    return Visitor(site.endpoint).log_in(password=site.admin.create_token(queue).secret)


def test_an_open_cluster_needs_no_login_but_checks_forms(tmp_path):
    with closing(Site(tmp_path)) as site, raftq.Client(site.url) as client:
        visitor = Visitor(site.gateway())
        assert "No queues yet" in visitor.get("/ui/").text
        assert "1 of 1 node up" in visitor.get("/ui/cluster").text
        path = f"/ui/queues/{dead_queue(client)}"
        assert visitor.post(f"{path}/redrive", all=1).status == 403
        assert [visitor.get(path + tab).status for tab in TABS] == [200] * 4
        assert visitor.post(f"{path}/redrive", all=1).headers["location"].endswith("redriven=2")


def test_a_waiting_message_can_be_cancelled(site):
    name = "to-cancel"
    site.admin.create_queue(name)
    site.admin.send_many(name, [b"in flight", b"ready"])
    site.admin.send(name, b"scheduled", delay=600)
    site.admin.receive(name, max_messages=1, wait=20)
    visitor, path = site.visitor, f"/ui/queues/{name}"
    assert visitor.get(f"{path}/messages").text.count(">Cancel message<") == 2
    producer = user_of(site, name, "send")
    assert producer.post(f"{path}/cancel", partition=0, offset=1).status == 403
    assert visitor.post(f"{path}/cancel", partition=0).status == 400
    for offset, text in enumerate(("was not cancelled", "was cancelled", "was cancelled")):
        location = visitor.post(f"{path}/cancel", partition=0, offset=offset).headers["location"]
        assert text in visitor.get(location).text
    described = site.admin.describe_queue(name)
    assert (described.in_flight, described.ready, described.delayed) == (1, 0, 0)


def test_a_page_of_a_deleted_queue_cancels_nothing_in_a_later_one(site):
    name = "to-recreate"
    path = f"/ui/queues/{name}"
    first = site.admin.create_queue(name)
    site.admin.send(name, b"old", delay=600)
    assert f'name="queue_id" value="{first.id}"' in site.visitor.get(f"{path}/messages").text
    site.admin.delete_queue(name, force=True)
    second = site.admin.create_queue(name)
    site.admin.send(name, b"new", delay=600)
    for queue, delayed in ((first, 1), (second, 0)):
        site.visitor.post(f"{path}/cancel", partition=0, offset=0, queue_id=queue.id)
        assert site.admin.describe_queue(name).delayed == delayed


def test_a_page_of_a_deleted_queue_redrives_nothing_in_a_later_one(site):
    name = "to-recreate-dead"
    path = f"/ui/queues/{name}"
    first = site.admin.create_queue(name)
    site.admin.delete_queue(name, force=True)
    second = site.admin.create_queue(name)
    site.admin.send(name, b"new")
    site.admin.nack(site.admin.receive(name, wait=30), reject=True)
    assert f'name="queue_id" value="{second.id}"' in site.visitor.get(f"{path}/dead").text
    for queue, dead in ((first, 1), (second, 0)):
        site.visitor.post(f"{path}/redrive", partition=0, offset=0, queue_id=queue.id)
        assert site.admin.describe_queue(name).dead == dead


def test_pages_need_a_login(site):
    visitor = Visitor(site.endpoint)
    for cookie in ("", "supplied.", f"rqt_{'0' * 16}.{'0' * 64}"):
        for path in ("/ui", "/ui/cluster", "/ui/queues/x/dead"):
            visitor.cookies["raftq_session"] = cookie
            assert visitor.get(path).headers["location"].startswith("/ui/login")
    visitor.get("/ui/login")
    for user, password in (("admin", ""), ("", LOGIN["password"]), (MARKUP, "x"), ("admin", "\0")):
        response = visitor.post("/ui/login", user=user, password=password)
        assert response.status == 401
        assert "<img src=x" not in response.text


def test_an_unfinished_restore_is_shown(site):
    queue, backup = site.admin.create_queue(uuid4().hex), "20300101T000000.000000Z"

    async def begin():
        async with raftq.AsyncClient(site.url, **LOGIN) as client:
            note, call = ops.restore_note(backup, 1), ClusterRequests(client).call
            move = (await call(ops.BEGIN_IMPORT(name=queue.name, id=queue.id, note=note)))["move"]
            for part in move["parts"]:
                await call(ops.IMPORT_BATCHES(data=b"", position=0, size=0, shift=0, **_side(move, part)))

    asyncio.run(begin())
    assert f"{queue.name} restoring" in site.visitor.read(f"/ui?q={queue.name}")
    assert site.visitor.read(f"/ui/queues/{queue.name}").count(f"from backup {backup}") == 1
    assert site.visitor.get(f"/ui/queues/{queue.name}/delete").status == 200
    site.admin.delete_queue(queue.name, force=True)


def test_a_standby_is_shown_with_its_lag(site):
    name = uuid4().hex

    async def follow():
        async with raftq.AsyncClient(site.url, **LOGIN) as client:
            call, origin = (ClusterRequests(client).call, {"source": "0" * 32, "source_queue": 1, "run": 1})
            queue = (await call(ops.CREATE_STANDBY(name=name, config={}, **origin)))["standby"]["queue"]
            where = {"group": queue["partitions"][0]["group"], "queue": queue["id"], "partition": 0}
            await call(ops.FOLLOW_PARTITION(move=1, source_queue=1, committed=0, **where))
            ends = {str(queue["id"]): [0]}
            await call(ops.COMMIT_STANDBYS(run=1, generation=1, cut_at=1, ends=ends))

    asyncio.run(follow())
    assert f"{name} standby, lag " in site.visitor.read(f"/ui?q={name}")
    path = f"/ui/queues/{name}"
    assert site.visitor.read(path).count("promotes it. Promote") == 1
    assert site.visitor.post(f"{path[:-1]}*/promote").status in {400, 404}
    assert "Standby" not in site.visitor.read(site.visitor.do(f"{path}/promote"))
    site.admin.delete_queue(name, force=True)


def test_a_session_works_and_ends_on_every_gateway(site):
    endpoint = site.gateway(client_options=LOGIN, public_url="https://localhost")
    first, second = Visitor(endpoint).log_in(**LOGIN), Visitor(site.endpoint)
    cookie = first.cookies["raftq_session"]
    assert (cookie["secure"], cookie["httponly"], cookie["samesite"]) == (True, True, "lax")
    second.cookies.load({name: each.value for name, each in first.cookies.items()})
    assert second.get("/ui").status == 200
    assert second.post("/ui/logout", csrf=first.csrf).status == 303
    assert first.get("/ui").status == 303


def test_failed_logins_are_limited_and_spare_open_sessions(site):
    endpoint = site.gateway(client_options=LOGIN)
    member, stranger = Visitor(endpoint).log_in(**LOGIN), Visitor(endpoint)
    stranger.get("/ui/login")
    tokens = (f"rqt_{number:016}.{'0' * 64}" for number in range(1, 80))
    assert any(stranger.post("/ui/login", password=token).status == 429 for token in tokens)
    assert member.get("/ui").status == 200
    assert Visitor(endpoint).log_in(**LOGIN).get("/ui").status == 200


@pytest.mark.parametrize(
    ("permission", "statuses", "redrive"),
    [
        ("send", [200, 403, 403, 403], 403),
        ("receive", [200, 200, 200, 403], 403),
        ("manage", [200, 403, 200, 403], 303),
    ],
)
def test_users_have_only_their_own_permissions(site, permission, statuses, redrive):
    own, other = dead_queue(site.admin, 1), dead_queue(site.admin, 1)
    visitor = user_of(site, own, permission)
    overview = visitor.get("/ui").text + visitor.get("/ui/cluster").text
    assert f"/queues/{own}" in overview
    assert other not in overview
    responses = [visitor.get(f"/ui/queues/{own}{tab}") for tab in TABS]
    assert [each.status for each in responses] == statuses
    assert any("onerror" in each.text for each in responses) == (permission == "receive")
    assert {visitor.get(f"/ui/queues/{other}{tab}").status for tab in TABS} == {403}
    assert visitor.post(f"/ui/queues/{other}/redrive", all=1).status == 403
    assert visitor.post(f"/ui/queues/{own}/redrive", all=1).status == redrive
    assert visitor.post("/ui/logout").status == 303
    assert len(site.admin.list_tokens(own)) == 1


def test_cross_site_and_malformed_forms_change_nothing(site):
    name = dead_queue(site.admin)
    visitor, path = site.visitor, f"/ui/queues/{name}/redrive"
    for headers in ({"Origin": "null"}, {"Origin": "http://x.invalid"}, {"Sec-Fetch-Site": "same-site"}):
        assert visitor.post(path, headers, all=1).status == 403
    for token in ("", "é", user_of(site, name, "manage").csrf):
        assert visitor.post(path, csrf=token, all=1).status == 403
    assert visitor.get(f"{path}?all=1&csrf={visitor.csrf}").status == 404
    assert visitor.post(path, offset=0).status == 400
    assert visitor.post(path, all="x" * 9000).status == 413
    assert site.admin.describe_queue(name).dead == 2
    assert visitor.post(path, {"Origin": site.endpoint}, partition=0, offset=1).status == 303
    assert [letter.offset for letter in site.admin.dead_letters(name)] == [0]


def test_text_is_escaped(site):
    path = f"/ui/queues/{dead_queue(site.admin)}"
    query = urlencode({"q": MARKUP, "subscription": MARKUP})
    for url in (*(path + tab for tab in TABS[1:]), f"/ui?{query}", f"{path}?{query}"):
        response = site.visitor.get(url)
        assert MARKUP in html.unescape(response.text)
        assert "<img src=x" not in response.text
        assert "default-src 'none'" in response.headers["content-security-policy"]
    assert preview(b"\xff\0" + "é\u202e".encode()) == r"\xff\x00é\u202e"
    assert preview(b"abc", 2) == "ab… (truncated)"


def test_bad_parameters_get_an_error_page(site):
    name = dead_queue(site.admin, 1)
    tabs = ("dead?after=-1", "history?offset=x", "history?offset=9", "messages?partition=9")
    for path in ("missing", "%00", *(f"{name}/{tab}" for tab in tabs)):
        response = site.visitor.get(f"/ui/queues/{path}")
        assert response.status in {400, 404}, path
        assert 'id="error"' in response.text
    assert {return_path({"next": path}) for path in ("//x.invalid", "/ui/\r\n", "")} == {"/ui"}


def test_a_history_decrypts_errors_only_for_those_who_may_receive(site):
    name, key = uuid4().hex, bytes(32)
    with raftq.Client(site.url, encryption_keys={name: key}, **LOGIN) as client:
        client.create_queue(name, encrypted=True)
        client.send(name, b"card")
        client.receive(name, wait=20)[0].nack(reject=True, reason="KeyError: card-4111")
    endpoint = site.gateway(client_options=LOGIN, encryption_keys={name: [key]})
    site.admin.create_user(name)
    site.admin.grant(name, ["send"], queues=name)
    site.admin.grant(name, ["audit"], queues="*")
    path = f"/ui/queues/{name}/history?offset=0"
    assert "KeyError: card-4111" in Visitor(endpoint).log_in(**LOGIN).get(path).text
    audited = Visitor(endpoint).log_in(password=site.admin.create_token(name).secret).get(path).text
    assert "KeyError: [encrypted]" in audited
    assert "card-4111" not in audited


def test_a_dead_task_is_named_beside_its_error(site):
    site.admin.create_queue("named")
    site.admin.send("named", b'{"task":"shop.<i>mail","args":[]}')
    site.admin.receive("named", wait=20)[0].nack(reject=True, reason="killed")
    assert ">shop.&lt;i&gt;mail</b> killed" in site.visitor.get("/ui/queues/named/dead").text


def test_paging_shows_everything_once(site, monkeypatch):
    monkeypatch.setattr(pages, "MESSAGES_PER_PAGE", 2)
    monkeypatch.setattr(pages, "QUEUES_PER_PAGE", 1)
    name = dead_queue(site.admin, 9, partitions=2)
    site.admin.create_queue(f"{name}-2")

    def shown(path, pattern=r'offset">(\d+:\d+)<'):
        return re.findall(pattern, "".join(site.visitor.pages(path)))

    expected = sorted(f"{each.partition}:{each.offset}" for each in site.admin.dead_letters(name))
    assert shown(f"/ui/queues/{name}/dead") == expected
    log = f"/ui/queues/{name}/messages?offset=0&partition="
    assert shown(f"{log}0") + shown(f"{log}1") == expected
    assert shown(f"/ui?q={name}", "<b>(.*?)</b></a>") == [name, f"{name}-2"]


@pytest.mark.parametrize("tab", ["messages?offset=0", "messages?id=0", "history?offset=0", "dead?after=0"])
def test_an_offset_needs_its_partition_if_there_are_several(site, tab):
    narrow, wide = (dead_queue(site.admin, partitions=count) for count in (1, 2))
    response = site.visitor.get(f"/ui/queues/{narrow}/{tab}")
    assert response.status == 200
    assert "give the partition too" not in response.text
    assert "give the partition too" in site.visitor.get(f"/ui/queues/{wide}/{tab}").text


def test_a_stuck_queue_shows_the_reason_and_the_consumer(site):
    site.admin.create_queue("stuck", visibility_timeout=600)
    site.admin.send("stuck", b"x")
    until(lambda: "<b>No consumer</b>" in site.visitor.get("/ui/queues/stuck").text)
    [message] = site.admin.receive("stuck", wait=20)
    until(lambda: f"(pid {os.getpid()})</td>" in site.visitor.get("/ui/queues/stuck").text)
    message.ack()


def test_a_log_that_is_only_read_is_healthy_and_warns_before_its_deletion(site):
    def text(path):
        return re.sub(r"(<[^>]*>|\s)+", " ", site.visitor.get(path).text)

    site.admin.create_queue("journal", retain="log")
    site.admin.send_many("journal", [b"x"] * 8)
    for cursor, count in ("report", 3), ("raftq-origin-1-2", 1):
        reader = site.admin.reader("journal", cursor=cursor)
        for _ in range(count):
            next(reader)
        reader.commit()
    listed, overview = text("/ui?q=journal"), text("/ui/queues/journal")
    assert re.search(r"journal log 8 retained, cursor lag [\d.]+ m?s, 5 messages 0 ", listed)
    assert "Ready 0 " in listed
    assert re.search(r"Retained messages 8 Retained size 8 Bytes Cursor lag [\d.]+ m?s 5 messages", overview)
    assert not re.search("(?i)no consumer|raftq-origin", listed + overview)
    site.admin.purge_queue("journal")
    warning = "8 retained messages will be deleted, read or not. Its cursors have yet to read 5"
    assert warning in text("/ui/queues/journal/delete")


@pytest.mark.parametrize("subscription", ["default", "billing"])
def test_a_consumed_log_is_listed_with_its_size_and_lag(site, subscription):
    name = site.admin.create_queue(uuid4().hex, retain="log").name
    if subscription != "default":
        site.admin.subscribe(name, subscription)
        site.admin.unsubscribe(name, "default")
    site.admin.send_many(name, [b"x"] * 8)
    site.admin.ack(site.admin.receive(name, subscription=subscription, max_messages=8))
    reader = site.admin.reader(name, cursor="report")
    next(reader)
    reader.commit()
    assert re.search(r" log 8 retained, cursor lag [\d.]+ m?s, 7 messages 0 ", site.visitor.read(f"/ui?q={name}"))
    site.admin.pause_queue(name)
    assert "s, 7 messages paused " in site.visitor.read(f"/ui?q={name}")


@pytest.mark.parametrize("retain", ["log", "until_settled"])
def test_the_overview_opens_on_the_subscription_that_needs_attention(site, retain):
    def shown(query=""):
        page = site.visitor.get(f"/ui/queues/{name}{query}").text
        return re.search(r"<small>subscription (\w+)", page)[1]

    def take(subscription):
        return site.admin.receive(name, subscription=subscription, max_messages=3)

    name = site.admin.create_queue(uuid4().hex, retain=retain).name
    for subscription in ("billing", "shipping"):
        site.admin.subscribe(name, subscription)
    assert shown() == ("billing" if retain == "log" else "default")
    site.admin.send_many(name, [b"x"] * 3)
    if retain != "log":
        site.admin.ack(take("default"))
    billed = take("billing")
    assert shown() == "shipping"
    assert shown("?subscription=default") == shown("/purge") == "default"
    site.admin.ack(take("shipping"))
    site.admin.nack(billed, reject=True)
    assert shown() == "billing"


def test_cursor_lag_is_shown(site):
    site.admin.create_queue("events")
    site.admin.send_many("events", [b"x"] * 8)
    reader = site.admin.reader("events", cursor="indexer")
    next(reader)
    reader.commit()
    text = re.sub(r"(<[^>]*>|\s)+", " ", site.visitor.get("/ui/queues/events").text)
    assert re.search(r"Lag indexer 0/1 [\d.]+ m?s, 7 messages", text)


@pytest.fixture
def page():
    with chromium_page() as page:
        yield page


@pytest.fixture
def name(site):
    return dead_queue(site.admin)


def test_a_visit_in_chromium(site, name, page):
    problems, hosts = [], set()
    page.on("console", lambda line: line.type == "error" and problems.append(line.text))
    page.on("pageerror", lambda error: problems.append(error.message))
    page.on("request", lambda request: hosts.add(urlsplit(request.url).netloc))
    page.goto(f"{site.endpoint}/ui?q={name}")
    page.fill("[name=user]", LOGIN["user"])
    page.fill("[name=password]", LOGIN["password"])
    page.click("button.primary")

    page.wait_for_selector("#ready:text-is('0')")
    site.visitor.post(f"/ui/queues/{name}/redrive", partition=0, offset=0)
    page.wait_for_selector("#ready:text-is('1')")
    page.click(f"text={name}")
    page.wait_for_selector("#why ~ .charts polyline", state="attached")
    # A sample that was taken while the queue was being created splits the line.
    lines = page.locator(".charts svg").first.locator("polyline.series-0")
    points = " ".join(lines.evaluate_all("all => all.map(it => it.getAttribute('points'))")).split()
    assert float(points[-1].split(",")[1]) < float(points[0].split(",")[1])

    page.click("nav >> text=Dead letters")
    page.click("summary:has(time)")
    assert page.inner_text("pre") == MARKUP
    page.wait_for_load_state()
    page.click("text=Redrive all")
    page.click("#question button")
    page.wait_for_selector("text=Redrove 1 message.")

    page.click("text=Message history")
    page.fill("[name=offset]", "1")
    page.click("text=Show history")
    page.wait_for_selector("text=redriven")
    events = page.locator(".badge").all_inner_texts()
    assert events == ["published", "delivered", "rejected", "dead", "redriven"]
    page.click("text=Log out")
    page.wait_for_selector("[name=password]")
    assert problems == []
    assert hosts == {urlsplit(site.endpoint).netloc}


@pytest.mark.soak
def test_the_life_of_a_queue_in_chromium(site, page):
    problems = []
    page.on("pageerror", lambda error: problems.append(error.message))
    # As on plain HTTP, away from localhost.
    page.add_init_script("delete Navigator.prototype.clipboard")
    page.goto(f"{site.endpoint}/ui/create?type=fifo")
    page.fill("[name=user]", LOGIN["user"])
    page.fill("[name=password]", LOGIN["password"])
    page.click("button.primary")
    page.fill("[name=queue]", "life")
    page.check("text=Content-based deduplication")
    page.click("button:text('Create queue')")
    page.wait_for_selector("text=The queue was created.")
    page.wait_for_load_state()
    page.click("[aria-label='Copy ARN']")
    page.wait_for_selector("text=Copied")

    page.click("text=Send message")
    page.fill("[name=key]", "group")
    page.fill("[name=body]", f"\n{MARKUP}\n")
    page.press("[name=body]", "ControlOrMeta+End")
    page.press("[name=body]", "ControlOrMeta+v")
    page.click("button:text-is('Send')")
    page.click("text=Show it.")
    expected = f"\n{MARKUP}\narn:aws:sqs:us-east-1:000000000000:life.fifo"
    assert page.text_content("pre") == expected

    before = site.admin.get_queue("life.fifo").options
    page.click("a:text-is('Edit')")
    page.fill("[name=visibility_timeout]", "2m")
    page.click("text=Save")
    page.wait_for_selector("text=2 minutes")
    after = site.admin.get_queue("life.fifo").options
    assert after | {"labels": {}} == before | {"labels": {}, "visibility_timeout": 120}

    page.wait_for_load_state()
    page.route("**/ui/queues/life.fifo?*", lambda route: route.abort())
    page.wait_for_selector("#stale:has-text('does not respond')")
    page.unroute("**/ui/queues/life.fifo?*")
    page.wait_for_selector("#stale", state="hidden")

    for action, outcome in (("Purge", "Purged 1 message."), ("Delete", "The queue was deleted.")):
        page.click(f"a:text-is('{action}')")
        page.fill("[name=confirm]", "life.fifo")
        page.click(f"button:text('{action} queue')")
        page.wait_for_selector(f"text={outcome}")
    assert problems == []


def test_many_queues_are_listed_a_page_at_a_time(tmp_path, monkeypatch):
    def names(path):
        return [re.findall("<b>(q.)</b>", page) for page in visitor.pages(path)]

    monkeypatch.setattr(queue_statistics, "FETCHED_MAX", 3)
    monkeypatch.setattr(pages, "QUEUES_PER_PAGE", 2)
    with closing(Site(tmp_path)) as site, raftq.Client(site.url) as client:
        for number in (5, 4, 3, 2, 1):
            client.create_queue(f"q{number}", partitions=1)
        client.send("q2", b"x")
        client.send_many("q4", [b"x"] * 2)
        visitor = Visitor(site.gateway())
        assert names("/ui") == [["q5", "q4"], ["q3", "q2"], ["q1"]]
        assert names("/ui?q=Q3") == [["q3"]]
        assert names("/ui?sort=depth") == [["q4", "q2"]]
        assert names(f"/ui?start={10**17}") == [[]]
        assert "Queues 5" in visitor.read("/ui")
