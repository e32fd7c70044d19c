"""Every form of the dashboard in Chromium, with a proxy that sends each request to the other of two gateways."""

import asyncio
import re
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from urllib.parse import parse_qsl, urlsplit

import pytest
from dashboard_forms import EVERYTHING, FORMS, QUEUE, Subject
from dashboard_support import LOGIN, Visitor
from gateway_support import Site, attributes_of, create, send, until
from starlette.routing import Route
from support.browser import chromium_page

import raftq
from raftq.client.internal.control_requests import ControlRequests
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.gateway.ui import visit
from raftq.gateway.ui.routes import Dashboard

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
PROXY = """
listen dashboard
    mode http
    bind fd@{}
    balance roundrobin
    timeout connect 1m
    timeout client 1m
    timeout server 1m
    server first {}
    server second {}
"""
OF_QUEUES = [route for route in FORMS if route.startswith((QUEUE, "/ui/jobs"))]


@contextmanager
def proxy(directory, endpoints):
    if not HAPROXY:
        pytest.skip("needs haproxy: apt-get install haproxy")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = directory / "haproxy.cfg"
        config.write_text(PROXY.format(listener.fileno(), *(urlsplit(each).netloc for each in endpoints)))
        with subprocess.Popen([HAPROXY, "-db", "-n", "200", "-f", config], pass_fds=[listener.fileno()]) as process:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.kill()


@contextmanager
def proxied_site(directory, nodes=1):
    with closing(Site(directory / "data", nodes, admin_password=LOGIN["password"])) as site:
        site.gateways = [site.gateway(client_options=LOGIN) for _ in range(2)]
        with proxy(directory, site.gateways) as site.endpoint, raftq.Client(site.url, **LOGIN) as site.admin:
            key = site.admin.create_access_key("admin")
            site.admin_sqs = site.sqs(site.endpoint, key.id, key.secret)
            site.token = site.admin.create_token("admin").secret
            yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with proxied_site(tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture(scope="module")
def page():
    with chromium_page() as page:
        yield page


@pytest.fixture(scope="module")
def plain_page(page):
    return page.context.browser.new_context(java_script_enabled=False).new_page()


class Tab:
    """A page in which a user fills in the forms of one subject."""

    def __init__(self, page, subject):
        self.page, self.subject = page, subject

    def text(self, template):
        return template.format(name=self.subject.name, job=self.subject.job)

    def words(self):
        return " ".join(self.page.inner_text("main").split())

    def open(self, path):
        self.page.goto(self.subject.site.endpoint + self.text(path))

    def form(self, route):
        return self.page.locator(f"form[method=post][action='{self.text(route)}']").first

    def field(self, route, name):
        return self.form(route).locator(f"[name={name}]:not([type=hidden])")

    def fill(self, route, typed):
        for name, text in typed.items():
            field = self.field(route, name)
            if not field.is_visible():
                field.locator("xpath=ancestor::details/summary").click()
            if field.get_attribute("type") == "checkbox":
                field.check()
            else:
                field.fill(self.text(text))

    def typed(self, route):
        """What the form would post, without passwords."""
        entries = self.form(route).evaluate("form => [...new FormData(form)]")
        return {name: text for name, text in entries if name not in {"current", "password", "repeated"}}

    def submit(self, route):
        """Returns the browser's request."""
        with self.page.expect_navigation() as navigation:
            self.form(route).locator("button").click()
        return navigation.value.request.redirected_from or navigation.value.request

    def prepare(self, route):
        """Go as far as the button that makes the change."""
        form = FORMS[route]
        if form.after:
            self.prepare(form.after)
            self.submit(form.after)
        else:
            self.open(form.page)
        self.fill(route, form.typed)
        if form.asks and not re.search(self.text(form.asks), self.words()):
            self.submit(route)
            assert re.search(self.text(form.asks), self.words())

    def log_in(self, **fields):
        self.open("/ui/login?next=/ui/account")
        self.fill("/ui/login", fields)
        self.submit("/ui/login")

    def repeat(self, request, times=2):
        """Post the same again, at once to both gateways."""

        def post(endpoint):
            return Visitor(endpoint).request("POST", urlsplit(request.url).path, body, {"Cookie": cookie})

        body, cookie = request.post_data, request.all_headers()["cookie"]
        with ThreadPoolExecutor(times) as pool:
            return list(pool.map(post, self.subject.site.gateways * (times // 2)))


@contextmanager
def new_tab(page, site):
    """A logged-in tab in a page that tests share, because Chromium takes seconds to open a window."""
    page.context.add_cookies(
        [{"name": "raftq_session", "value": f"supplied.{site.token}", "url": f"{site.endpoint}/ui/"}]
    )
    try:
        yield Tab(page, Subject(site))
    finally:
        page.unroute_all(behavior="ignoreErrors")
        page.goto("about:blank")
        page.context.clear_cookies()


@pytest.fixture
def tab(page, site):
    with new_tab(page, site) as tab:
        yield tab


@pytest.fixture
def plain_tab(plain_page, site):
    with new_tab(plain_page, site) as tab:
        yield tab


def test_no_form_is_left_out():
    settings = Settings(url="raftq://127.0.0.1:1", port=0)
    routes = [each for each in Dashboard(settings, GatewayClients(settings)).routes() if isinstance(each, Route)]
    assert {each.path for each in routes if "POST" in each.methods} == FORMS.keys() | {"/ui/login", "/ui/logout"}


def test_a_refused_login_keeps_the_name(plain_tab):
    plain_tab.page.context.clear_cookies()
    plain_tab.log_in(user="admin", password="wrong")
    assert plain_tab.typed("/ui/login")["user"] == "admin"
    plain_tab.log_in(**LOGIN)
    plain_tab.submit("/ui/logout")
    assert plain_tab.form("/ui/login").is_visible()


@pytest.mark.parametrize("route", FORMS)
def test_a_form_does_what_it_says_once_or_not_at_all(plain_tab, route):
    tab, subject, form = plain_tab, plain_tab.subject, FORMS[route]
    form.build(subject)
    if route == "/ui/account":
        tab.page.context.clear_cookies()
        tab.log_in(user=subject.name, password=LOGIN["password"])
    before = subject.state()

    if form.wrong:
        field, text, reason = form.wrong
        tab.open(form.page)
        tab.fill(route, form.typed | {field: text})
        typed = tab.typed(route)
        tab.submit(route)
        assert tab.typed(route) == typed
        [marked] = tab.form(route).locator("[aria-invalid]").all()
        assert marked.get_attribute("name") in form.typed | {field: text}
        problem = tab.page.inner_text("#problem")
        assert problem.startswith(tab.text(reason))
        assert not re.search(r'\{"|\b[a-z]+_[a-z]+\b', problem)
        assert subject.state() == before

    tab.prepare(route)
    assert subject.state() == before
    request = tab.submit(route)
    assert not tab.page.locator("#error, #question").count(), tab.words()
    if "subscription=c" in form.page and not route.endswith("/delete"):
        assert tab.page.inner_text("h1").endswith("subscription c")

    def changes():
        now = subject.state()
        names = form.changes.keys() if EVERYTHING in form.changes else now.keys() | before.keys()
        return {name: now.get(name) for name in names if now.get(name) != before.get(name)}

    expected = {name: value for name, value in form.changes.items() if name is not EVERYTHING}
    until(changes, holds=expected.__eq__)
    assert all(each.status < 500 for each in tab.repeat(request))
    assert changes() == expected


@pytest.mark.parametrize("route", OF_QUEUES)
def test_a_stale_form_does_not_reach_a_recreated_queue(plain_tab, route):
    tab, subject, form = plain_tab, plain_tab.subject, FORMS[route]
    form.build(subject)
    tab.prepare(route)
    job = subject.job
    subject.admin.delete_queue(subject.name, force=True)
    form.build(subject)
    subject.job, before = job, subject.state()
    tab.submit(route)
    assert re.search("deleted and created again|no job", tab.page.inner_text("#error"), re.IGNORECASE)
    if tab.form(route).is_visible():
        tab.submit(route)
    assert subject.state() == before


@pytest.mark.parametrize("action", ["purge", "delete", "pause", "send"])
def test_a_form_from_before_the_upgrade_is_shown_again(plain_tab, action):
    """The last release's forms do not say for which queue of that name they were made."""
    tab, route = plain_tab, f"{QUEUE}/{action}"
    tab.subject.topic()
    before = tab.subject.state()
    tab.prepare(route)
    typed = tab.typed(route)
    tab.form(route).locator("[name=queue_id]").evaluate("field => field.remove()")
    tab.submit(route)
    assert "before an upgrade" in tab.page.inner_text("#error")
    assert (tab.typed(route), tab.subject.state()) == (typed, before)


@pytest.mark.parametrize(
    "route", [*(f"{QUEUE}/{each}" for each in ("purge", "delete", "edit", "subscription/seek")), "/ui/jobs/cancel"]
)
def test_an_answer_does_not_cover_far_more_than_was_counted(plain_tab, route):
    tab, subject = plain_tab, plain_tab.subject
    FORMS[route].build(subject)
    tab.prepare(route)
    for _ in range(4):
        subject.jobs()
    before = subject.state()
    tab.submit(route)
    assert re.search(r"has risen from [2-4] to 1[0-2]\b", tab.page.inner_text("#error"))
    assert subject.state() == before


def test_an_answer_does_not_cover_a_loss_that_was_not_named(plain_tab):
    tab, subject, route = plain_tab, plain_tab.subject, f"{QUEUE}/edit"
    subject.admin.create_queue(subject.name, partitions=1)
    subject.admin.send(subject.name, b"x")
    tab.open(route)
    tab.fill(route, {"message_ttl": "1h"})
    tab.submit(route)
    assert "will be dead-lettered" in tab.words()
    subject.admin.update_queue(subject.name, on_expiry="discard")
    tab.submit(route)
    assert ("no longer as you were told" in tab.words(), subject.state().get("message_ttl")) == (True, None)
    tab.submit(route)
    assert "will be discarded" in tab.words()
    tab.submit(route)
    assert subject.state()["message_ttl"] == 3600


@pytest.mark.parametrize("limit", [None, 3])
def test_a_refused_deletion_keeps_the_dead_letter_queue(plain_tab, monkeypatch, limit):
    async def protect_first(requests, request, *rest, **options):
        if request["do"] == "delete_queue":
            await asyncio.to_thread(admin.update_queue, name, protected=True)
        return await call(requests, request, *rest, **options)

    admin, name, call = plain_tab.subject.admin, plain_tab.subject.name, ControlRequests.call
    admin.create_queue(f"{name}-dead")
    options = {"delivery_limit": limit} if limit else {}
    before = admin.create_queue(name, dead_letter_queue=f"{name}-dead", **options).config
    plain_tab.open(f"{QUEUE}/delete")
    plain_tab.fill(f"{QUEUE}/delete", {"confirm": name})
    monkeypatch.setattr(ControlRequests, "call", protect_first)
    plain_tab.submit(f"{QUEUE}/delete")
    assert "is protected" in plain_tab.page.inner_text("#error")
    assert admin.get_queue(name).config == before | {"protected": True}


def test_a_refused_edit_of_an_sqs_queue_saves_nothing(tab):
    sqs, route = tab.subject.site.admin_sqs, f"{QUEUE}/edit"
    url = create(sqs, tab.subject.name)
    send(sqs, url, *"abcde")
    before = attributes_of(sqs, url)
    tab.open(route)
    tab.fill(route, {"message_ttl": "1m", "delivery_burst": "5"})
    tab.submit(route)
    assert tab.field(route, "delivery_burst").get_attribute("aria-invalid")
    assert attributes_of(sqs, url) == before

    tab.fill(route, {"delivery_rate": "1/s"})
    tab.submit(route)
    assert "discarded once they are 1 minute old: up to 5 waiting messages" in tab.words()
    tab.page.click("a:text-is('Cancel')")
    assert attributes_of(sqs, url) == before


@pytest.mark.parametrize(
    ("kind", "field", "text", "reason"),
    [
        ("native", "backoff", "400 days", "First retry delay"),
        ("native", "dead_letter_queue", "missing", ""),
        ("native", "queue", "no name", ""),
        ("standard", "visibility_timeout", "13h", "Visibility timeout"),
        ("standard", "message_ttl", "1s", ""),
        ("standard", "dead_letter_queue", "missing", "Dead-letter queue"),
        ("fifo", "delivery_limit", "5000", "Maximum deliveries"),
    ],
)
def test_a_wrong_setting_is_marked_in_the_words_of_its_field(tab, kind, field, text, reason):
    target = f"{tab.subject.name}-dead" + (".fifo" if kind == "fifo" else "")
    create(tab.subject.site.admin_sqs, target)
    tab.open(f"/ui/create?type={kind}")
    tab.fill("/ui/create", {"queue": "{name}", "dead_letter_queue": target, "delivery_limit": "3", field: text})
    tab.submit("/ui/create")
    assert tab.page.get_attribute("[aria-invalid]", "name") == field
    problem = tab.page.inner_text("#problem")
    assert problem.startswith(reason)
    assert not re.search(r'\{"|\b[a-z]+_[a-z]+\b|[a-z][A-Z]', problem)
    assert [each.name for each in tab.subject.admin.list_queues() if tab.subject.name in each.name] == [target]


def test_a_double_click_sends_one_message(tab):
    tab.subject.admin.create_queue(tab.subject.name)
    held = []
    tab.open(f"{QUEUE}/send")
    tab.fill(f"{QUEUE}/send", {"body": "x"})
    tab.page.route("**/send", lambda route, _request: held.append(route))
    with tab.page.expect_request("**/send"):
        tab.form(f"{QUEUE}/send").evaluate("form => { form.requestSubmit(); form.requestSubmit(); }")
    with tab.page.expect_navigation():
        until(lambda: tab.page.wait_for_timeout(1) or held)[0].continue_()
    assert "Sent" in tab.words()
    assert (len(held), tab.subject.state()["default.ready"]) == (1, 1)


@pytest.mark.parametrize("kind", ["native", "keyed", "deduplicating", "standard", "fifo"])
def test_simultaneous_submissions_to_two_gateways_send_one_message(plain_tab, kind):
    tab, subject, route = plain_tab, plain_tab.subject, f"{QUEUE}/send"
    subject.name += ".fifo" if kind == "fifo" else ""
    if kind in {"standard", "fifo"}:
        create(subject.site.admin_sqs, subject.name)
    else:
        subject.admin.create_queue(subject.name, partitions=4, dedup_window=60 if kind == "deduplicating" else None)
    for count in (1, 2):  # The same text in a new form is a new message.
        tab.open(route)
        tab.fill(route, {"body": "x"} | ({"key": "k"} if kind in {"keyed", "fifo"} else {}))
        tab.page.route("**/send", lambda route: route.fulfill(body="held"), times=1)
        responses = tab.repeat(tab.submit(route), times=6)
        [location] = {each.headers["location"] for each in responses}
        assert dict(parse_qsl(urlsplit(location).query)).keys() == {"subscription", "sent"}
        assert subject.state()["default.ready"] == count


def test_purge_and_pause_stay_with_the_subscription_after_a_send_and_a_save(tab):
    tab.subject.topic()
    tab.prepare(f"{QUEUE}/send")
    tab.submit(f"{QUEUE}/send")
    tab.page.click("a:text-is('Edit')")
    tab.fill(f"{QUEUE}/edit", {"visibility_timeout": "2m"})
    tab.submit(f"{QUEUE}/edit")
    tab.submit(f"{QUEUE}/subscription/pause")
    tab.page.click(".bar a:text-is('Purge')")
    tab.fill(f"{QUEUE}/purge", {"confirm": "{name}"})
    tab.submit(f"{QUEUE}/purge")
    state = tab.subject.state()
    assert [state.get(name) for name in ("a.ready", "c.ready", "a.paused", "c.paused")] == [4, 0, None, True]


def test_deleting_counts_the_dead_letters(tab):
    tab.subject.dead_jobs()
    tab.open(f"{QUEUE}/delete")
    assert "0 waiting, and 2 dead letters" in tab.words()


def test_a_send_says_if_nobody_gets_it(tab):
    subject, route = tab.subject, f"{QUEUE}/send"
    subject.admin.create_queue(subject.name)
    subject.admin.subscribe(subject.name, "billing", filter={"type": "paid"})
    subject.admin.unsubscribe(subject.name, "default")
    for kind, outcome, ready in (("refunded", "Nobody gets it", 0), ("paid", "Sent", 1)):
        tab.open(route)
        tab.fill(route, {"body": "x", "attributes": f"type={kind}"})
        tab.submit(route)
        assert tab.page.inner_text("[role=status] b") == outcome
        assert subject.state()["billing.ready"] == ready


def test_a_large_body_is_sent_or_comes_back(tab):
    def paste(count):
        """Hidden, because a browser takes seconds to lay out so much text."""
        body.evaluate("(field, count) => { field.style.display = 'none'; field.value = 'ж'.repeat(count); }", count)

    subject, route = tab.subject, f"{QUEUE}/send"
    subject.admin.create_queue(subject.name)
    tab.open(route)
    body = tab.field(route, "body")
    paste(308_000)
    tab.submit(route)
    assert [len(each.body) for each in subject.admin.receive(subject.name, wait=20)] == [616_000]

    subject.admin.update_queue(subject.name, max_message_bytes=10_000)
    paste(6_000)
    tab.submit(route)
    assert (body.get_attribute("aria-invalid"), body.input_value()) == ("true", "ж" * 6_000)

    paste(700_000)  # More than the gateway reads, so the browser keeps it.
    tab.form(route).locator("button").click()
    assert "too long" in body.evaluate("field => field.validationMessage")
    assert body.evaluate("field => field.value.length") == 700_000


@pytest.mark.cluster
@pytest.mark.soak
def test_without_a_quorum_a_form_comes_back_and_works_later(tmp_path, plain_page, monkeypatch):
    typed_in = [route for route, form in FORMS.items() if form.typed and route != "/ui/account"]
    with proxied_site(tmp_path, nodes=3) as site, new_tab(plain_page, site) as first:
        subjects = {build: Subject(site) for build in {FORMS[route].build for route in typed_in}}
        for build, subject in subjects.items():
            build(subject)
        tabs = {route: Tab(first.page.context.new_page(), subjects[FORMS[route].build]) for route in typed_in}
        for route, tab in tabs.items():
            tab.open(FORMS[route].page)
            tab.fill(route, FORMS[route].typed)
        first.open("/ui/login")
        first.fill("/ui/login", LOGIN)
        for node in ("n1", "n2"):
            site.run(site.cluster.stop_node(node))
        with monkeypatch.context() as patch:
            patch.setattr(visit, "_TIMEOUT_SECONDS", 0.3)
            patch.setattr("raftq.gateway.ui.routes._FORM_SECONDS", 0.3)
            for route, tab in tabs.items():
                typed = tab.typed(route)
                tab.submit(route)
                assert tab.page.is_visible("#error")
                assert tab.typed(route) == typed
            first.submit("/ui/login")
            assert (first.page.is_visible("#error"), first.typed("/ui/login")["user"]) == (True, "admin")
        site.run(site.cluster.start_node("n1"))
        tab = tabs[f"{QUEUE}/send"]
        until(lambda: tab.submit(f"{QUEUE}/send") and "Sent" in tab.words(), seconds=60)
        assert tab.subject.state()["a.ready"] == 4
