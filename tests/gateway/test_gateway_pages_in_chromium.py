"""What every page of the dashboard must do in Chromium: show text as text, fit a phone, and keep a selection."""

import json
import re
from contextlib import closing, suppress
from urllib.parse import urlencode

import pytest
from dashboard_support import LOGIN
from gateway_support import Site
from support.browser import chromium_page
from support.texts import ASTRONAUT, HEBREW, PERSIAN
from support.waiting import until

import raftq
from raftq.broker.server.stats import lag
from raftq.jobs import Jobs

TEXT = f"{ASTRONAUT}\U0001fae8\U0001faea {PERSIAN}"
LONG = "a" + f"\u044f{ASTRONAUT}" * 9_000
DISGUISED = "gpj\u202e.exe ad\u200bmin \x1b[2J"
DISGUISED_AS_SHOWN = r"gpj\u202e.exe ad\u200bmin \x1b[2J"
QUEUE = "orders-of-the-shop-in-the-north-with-a-name-that-has-no_place_to_break_at_all"
PHONE, DESKTOP = {"width": 360, "height": 740}, {"width": 1280, "height": 900}

PAGES = {
    "queues": "",
    "cluster": "/cluster",
    "create": "/create",
    "queue": f"/queues/{QUEUE}",
    **{
        tab: f"/queues/{QUEUE}/{tab}" for tab in ("subscription", "messages", "send", "dead", "edit", "purge", "delete")
    },
    "history": f"/queues/{QUEUE}/history?offset=0",
    "move": "/queues/failed/move",
    "jobs": "/jobs",
    "job_list": "/jobs/list?queue=default",
    "job_list-foreign": f"/jobs/list?{urlencode({'queue': 'default', 'task': TEXT})}",
    "job": "/jobs/job?id={job}",
    "job-flow": "/jobs/job?id={flow}",
    "job-waiting": "/jobs/job?id={waiting}",
    "users": "/users",
    "user": "/users/admin",
    "account": "/account",
    "error": "/queues/missing",
}
WITH_TEXT = {"queue", "subscription", "messages", "dead", "history", "jobs", "job_list", "job", "job-flow"}
REFRESHING = ("queues", "cluster", "queue", "subscription", "move", "jobs", "job-waiting")


def fill_queue(client):
    client.create_queue(QUEUE, partitions=1, visibility_timeout=3600)
    client.subscribe(QUEUE, "filtered", filter={"to": TEXT})
    for text in (f"{TEXT} {DISGUISED}", LONG) * 2:
        client.send(QUEUE, text.encode(), key=text[:41].encode(), headers={TEXT: text[:2_001]})
    for text in (f"{TEXT} {DISGUISED}", LONG):
        client.receive(QUEUE, max_messages=1, wait=30)[0].nack(reject=True, reason=text)
    client.receive(QUEUE, max_messages=1, wait=30)
    client.create_queue("failed")
    client.create_queue("events", dead_letter_queue="failed")
    for name in "abc":
        client.subscribe("events", name)
    client.unsubscribe("events", "default")


def fill_jobs(site):
    with closing(Jobs(site.url, **LOGIN)) as jobs:

        @jobs.task(name="shop.billing.invoices.send_reminder_to_the_customer", delivery_limit=1, keep_result=True)
        def remind(text):
            raise ValueError(text)

        jobs.task(name="nightly", cron="0 0 1 1 *")(lambda: None)
        job = remind.enqueue(f"{TEXT} {DISGUISED}")
        remind.enqueue(LONG)
        with jobs.flow() as flow:
            flow.add(remind, f"{TEXT} {DISGUISED}")
        jobs.worker(burst=True).run()
        waiting = remind.enqueue("later")
    site.admin.send("default", json.dumps({"task": TEXT, "args": [HEBREW, PERSIAN]}).encode())
    return {"job": job.id, "flow": flow.job.id, "waiting": waiting.id}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site,
        raftq.Client(site.url, **LOGIN) as site.admin,
    ):
        site.endpoint = site.gateway(client_options=LOGIN)
        fill_queue(site.admin)
        site.ids = fill_jobs(site)
        yield site


@pytest.fixture(scope="module")
def page(site):
    with chromium_page() as page:
        page.clock.install()
        page.goto(f"{site.endpoint}/ui")
        page.fill("[name=user]", LOGIN["user"])
        page.fill("[name=password]", LOGIN["password"])
        page.click("button.primary")
        page.wait_for_selector("#queues")
        yield page


@pytest.fixture
def visit(site, page):
    def visit(name, size=DESKTOP):
        page.set_viewport_size(size)
        page.goto(f"{site.endpoint}/ui{PAGES.get(name, name).format(**site.ids)}")
        assert name not in PAGES or page.get_attribute("body", "data-page") == name.partition("-")[0]

    problems = []
    page.on("pageerror", note := lambda error: problems.append(error.message))
    yield visit
    page.remove_listener("pageerror", note)
    page.unroute_all(behavior="ignoreErrors")
    assert problems == []


def open_details(page):
    page.evaluate("document.querySelectorAll('details').forEach((each) => { each.open = true; })")


def too_wide(page):
    return page.locator("html, .card, .notice, .tiles, .tabs, pre").evaluate_all(
        "all => all.filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.innerText.slice(0, 80))"
    )


# --- Text ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PAGES)
def test_text_is_shown_as_text(page, visit, name):
    visit(name)
    open_details(page)
    shown = page.inner_text("body") + page.title()
    assert not re.search("[\u202e\u200b\x1b\ufffd]", shown)
    assert set(re.findall(r"\\(?:x\w\w|u\w{4}|U\w{8})", shown)) <= {r"\u202e", r"\u200b", r"\x1b", r"\u001b"}
    assert not re.search(f"[{ASTRONAUT}]", shown.replace(ASTRONAUT, "")), "an emoji is cut"
    if name in WITH_TEXT:
        assert TEXT in shown
        assert DISGUISED_AS_SHOWN in shown


def test_a_question_names_a_task_that_has_a_half_space(page, visit):
    visit("job_list-foreign", PHONE)
    page.click(".bar button:has-text('Cancel all')")
    assert TEXT in page.inner_text("#question h2")
    assert too_wide(page) == []


def test_a_refused_form_quotes_text_as_text(page, visit):
    visit("send", PHONE)
    page.fill("[name=attributes]", f"{TEXT} {DISGUISED}")
    page.click("button:text-is('Send')")
    assert f"'{TEXT} {DISGUISED_AS_SHOWN}'" in page.inner_text("#problem")
    assert too_wide(page) == []


def test_text_from_right_to_left_does_not_move_its_neighbors(page, visit):
    visit("job_list-foreign")
    lefts = page.locator("td code").first.evaluate(
        """(code, words) => words.map((word) => {
            const texts = document.createTreeWalker(code, NodeFilter.SHOW_TEXT);
            let last;
            while (texts.nextNode()) if (texts.currentNode.data.includes(word)) last = texts.currentNode;
            const range = new Range();
            range.setStart(last, last.data.lastIndexOf(word));
            range.setEnd(last, range.startOffset + word.length);
            return range.getBoundingClientRect().left;
        })""",
        [ASTRONAUT, HEBREW, PERSIAN],
    )
    assert lefts == sorted(lefts)


# --- Phones -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PAGES)
def test_a_page_fits_a_phone(page, visit, name):
    visit(name, PHONE)
    open_details(page)
    assert too_wide(page) == []


def test_a_phone_shows_dead_jobs_and_their_errors(page, visit):
    visit("jobs", PHONE)
    task = page.locator("tbody", has_text="send_reminder_to_the_customer").filter(has_text="Retry all dead").first
    dead = task.locator("[data-label=Dead]")
    assert dead.inner_text() == "3"
    for each in (dead, task.locator("code", has_text=TEXT).first, task.locator("button").first):
        box = each.bounding_box()
        assert 0 < box["x"] < box["x"] + box["width"] < PHONE["width"]


# --- The refresh --------------------------------------------------------------------------------

SELECT = """(element) => {
    const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
    while (texts.nextNode() && !texts.currentNode.data.trim());
    getSelection().setBaseAndExtent(texts.currentNode, 0, texts.currentNode, texts.currentNode.length);
}"""


def change_responses(page, change):
    def respond(route):
        with suppress(Exception):  # The test may have left the page.
            route.fulfill(content_type="text/html", body=change(route.fetch().text()))

    page.route(lambda url: "/static/" not in url, respond)


def refresh_until(page, selector):
    until(lambda: page.clock.fast_forward(2_000) or page.locator(selector).count())


def with_news(markup):
    """Put a new element at the start of all that is live."""
    return re.sub(r"(<[^>]* data-live[^>]*>)", r'\1<i class="news">news</i>', markup)


def selected(page):
    return page.evaluate("getSelection().toString().trim()")


@pytest.mark.parametrize("name", REFRESHING)
def test_the_refresh_goes_on_around_a_selection(page, visit, name):
    visit(name)
    live = page.locator("[data-live]")
    page.locator("[data-live] :is(dt, h2), b[data-live]").first.evaluate(SELECT)
    before = selected(page)
    change_responses(page, with_news)
    refresh_until(page, ".news")
    assert page.locator(".news").count() == live.count()
    assert selected(page) == before != ""


def test_a_command_that_the_mouse_has_selected_stays_selected(page, visit):
    visit("cluster")
    command = page.locator("#check pre").first
    command.click(click_count=3, position={"x": 20, "y": 20})
    before = selected(page)
    assert "raftq" in before
    change_responses(page, lambda markup: with_news(markup).replace("<pre>", "<p>another finding</p><pre>"))
    refresh_until(page, ".news")
    assert selected(page) == before


def test_a_page_says_that_it_waits_if_the_selected_text_changes(page, visit):
    visit("cluster")
    page.locator("h2", has_text="Raft groups").evaluate(SELECT)
    change_responses(page, lambda markup: markup.replace("Raft groups", "Changed"))
    refresh_until(page, "#stale:has-text('while text is selected')")
    assert selected(page) == "Raft groups"
    page.evaluate("getSelection().removeAllRanges()")
    refresh_until(page, "h2:text-is('Changed')")
    assert page.is_hidden("#stale")


# --- One of three subscriptions -----------------------------------------------------------------


def standing_out(page, visit, queue):
    """The subscriptions that have a warning color: in the list, in the overview, and on their own pages."""
    colored = ":is(.bad, .warn):visible"
    found = []
    for path, size in ((f"?q={queue}", DESKTOP), (f"?q={queue}", PHONE), (f"/queues/{queue}", DESKTOP)):
        visit(path, size)
        rows = page.locator(f"tr:has({colored}) td:first-child a:first-child")
        links = [each.get_attribute("href") for each in rows.all()]
        found.append("".join(link[-1] for link in links if f"/{queue}?" in link))
    for tab in ("", "/subscription"):
        found.append("")
        for name in "abc":
            visit(f"/queues/{queue}{tab}?subscription={name}")
            found[-1] += name * bool(page.locator(f".tiles {colored}").count())
    return set(found)


def consume(client, queue, names):
    for name in names:
        client.ack(client.receive(queue, subscription=name, max_messages=10, wait=30))


def test_the_subscription_that_fails_into_a_shared_queue_stands_out(site, page, visit):
    client = site.admin
    client.send_many("events", [b"x"] * 3)
    consume(client, "events", "ac")
    client.nack(client.receive("events", subscription="b", max_messages=3, wait=30), reject=True)
    until(lambda: client.queue_stats("events")[0].subscriptions["b"].forwarded == 3)
    assert standing_out(page, visit, "events") == {"b"}
    visit("/queues/events")
    assert (page.inner_text("h1 small"), page.inner_text("#dead")) == ("subscription b", "3 in failed")
    assert page.locator("[data-label=Dead]").all_inner_texts() == ["0", "3", "0"]
    client.purge_queue("failed")
    assert standing_out(page, visit, "events") == {""}


def test_the_subscription_that_is_ten_minutes_behind_stands_out(site, page, visit, monkeypatch):
    client = site.admin
    client.create_queue("clicks", partitions=1, visibility_timeout=3600)
    for name in "abc":
        client.subscribe("clicks", name)
    client.unsubscribe("clicks", "default")
    client.send_many("clicks", [b"x"] * 5)
    consume(client, "clicks", "a")
    client.receive("clicks", subscription="b", max_messages=5, wait=30)[0].ack()
    first, *others = client.receive("clicks", subscription="c", max_messages=5, wait=30)
    client.ack(others)
    assert standing_out(page, visit, "clicks") == {""}
    # Only `c` has the first message unfinished.

    def published_at(group, _partition, offset):
        return group.raft.log_time() - 600_000_000 * (offset == first.offset)

    monkeypatch.setattr(lag, "_published_at", published_at)
    assert standing_out(page, visit, "clicks") == {"c"}
    visit("?q=clicks")
    assert page.locator(".badge.warn").all_inner_texts() == ["10 min behind"]
    visit("/queues/clicks")
    assert page.inner_text("h1 small") == "subscription c"
    assert page.locator(".notice.good").count() == 0
