"""From aggregates to findings, and from findings to HTML and text. None of this starts Spark."""

import json
import random
import uuid
from dataclasses import replace
from html.parser import HTMLParser

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_queue_model import EPOCH, SLO, Wait, aggregate_rows, during, rows_of, run_fleet

from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Aggregates, ErrorGroup, KeyLoad, SubscriptionAggregates, Totals
from raftq.spark.analysis.analysis_report import make_report
from raftq.spark.analysis.frequent_values import error_group
from raftq.spark.analysis.html_report import render_html

SECONDS = 1200

INCIDENTS = {
    "slow": ({"job": during(600, 720, 6, 1)}, ["jobs_slowed"]),
    "hung": ({"job": during(600, 610, 200, 1)}, ["jobs_slowed"]),
    "burst": ({"rate": during(600, 640, 16, 2)}, ["arrivals_rose"]),
    "batch": ({"batch": (600, 400)}, ["arrivals_rose"]),
    "dead": ({"fleet": during(600, 720, 0, 4)}, ["consumers_gone"]),
    "dead-for-good": ({"fleet": during(600, SECONDS, 0, 4)}, ["consumers_gone"]),
    "dead-at-first": ({"fleet": during(0, 120, 0, 4)}, ["consumers_gone"]),
    "never-any": ({"fleet": lambda _: 0}, ["consumers_gone"]),
    "one-left": ({"fleet": during(600, 780, 1, 4)}, ["consumers_gone"]),
    "always-too-few": ({"fleet": lambda _: 1}, ["overloaded"]),
    "dead-in-a-burst": (
        {"fleet": during(600, 660, 0, 4), "rate": during(600, 660, 10, 2)},
        ["consumers_gone", "arrivals_rose"],
    ),
    "slow-in-the-rush-hour": ({"rate": during(0, 700, 0.2, 3), "job": during(1050, 1090, 4, 1)}, ["jobs_slowed"]),
}


def report_of(waits, seconds=SECONDS):
    return make_report("archive", aggregate_rows(rows_of(waits), seconds=seconds))


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("prefetch", [1, 5])
@pytest.mark.parametrize("incident", INCIDENTS)
def test_an_incident_is_named_and_nothing_else(incident, prefetch, seed):
    changes, causes = INCIDENTS[incident]
    report = report_of(run_fleet(seconds=SECONDS, seed=seed, prefetch=prefetch, **changes))
    assert report.findings[0].causes == causes, report.findings[0].text


@pytest.mark.parametrize("prefetch", [1, 1000])
def test_a_healthy_run_names_nothing(prefetch):
    report = report_of(run_fleet(seconds=SECONDS, seed=1, prefetch=prefetch))
    assert report.findings == []
    assert report.queues[0].totals.slo_share == 1
    assert "Nothing needs attention" in render_html(report)


def test_incidents_in_one_queue_are_told_apart():
    waits = run_fleet(
        seconds=1800, seed=2, job=during(300, 400, 6, 1), rate=during(800, 830, 16, 2), fleet=during(1300, 1400, 0, 4)
    )
    worst = sorted(report_of(waits, 1800).findings[:3], key=lambda finding: finding.start)
    assert [each.causes for each in worst] == [["jobs_slowed"], ["arrivals_rose"], ["consumers_gone"]]


def test_a_short_outage_is_explained_in_a_month():
    middle = 15 * 86_400
    waits = [
        Wait(*(None if time is None else time + middle for time in wait[:3]), wait.session)
        for wait in run_fleet(seconds=SECONDS, seed=3, job=during(600, 720, 6, 1))
        if wait.ended is not None
    ]
    finding = report_of(waits, 30 * 86_400).findings[0]
    assert finding.causes == ["jobs_slowed"]
    assert 590 < finding.start - EPOCH - middle < 660


def test_one_message_in_a_quiet_queue_is_no_burst():
    waits = [Wait(due, due, due + 1, session=1) for due in range(0, 600, 100)]
    [finding] = report_of([*waits, Wait(700, 760, 761, session=2)]).findings
    assert finding.causes == ["consumers_gone"]


@pytest.mark.parametrize(("together", "cause"), [(3, "overloaded"), (12, "arrivals_rose")])
def test_a_burst_must_exceed_chance(together, cause):
    waits = [Wait(due, due, due + 8, session=1) for due in range(0, 600, 20)]
    starts = range(600, 600 + 8 * together, 8)
    waits += [Wait(600, start, start + 8, session=1) for start in starts]
    assert report_of(waits).findings[0].causes == [cause]


def test_a_slowdown_that_prefetching_hides_from_the_slo_is_named():
    waits = run_fleet(seconds=SECONDS, seed=4, prefetch=1000, job=during(600, 720, 6, 1))
    report = report_of(waits)
    assert report.queues[0].totals.slo_share == 1
    assert [finding.kind for finding in report.findings] == ["slow_in_flight"]


def test_an_outage_that_lasts_says_so():
    report = report_of(run_fleet(seconds=SECONDS, seed=1, fleet=during(600, SECONDS, 0, 4)))
    assert "It was not over at the end" in report.findings[0].text


def summaries(*totals):
    subscriptions = list(map(SubscriptionAggregates, totals))
    aggregates = Aggregates(since=0, until=60, slo_seconds=SLO, subscriptions=subscriptions)
    return make_report("archive", aggregates)


def test_totals_alone_give_findings_with_the_most_harmful_first():
    report = summaries(
        Totals(name="flaky", subscription="default", attempts=100, failed=30),
        Totals(name="fine", subscription="default", attempts=1000, failed=30),
        Totals(name="poisoned", subscription="default", attempts=1000, failed=3, dead=1),
        Totals(name="expiring", subscription="default", missed=5, removed=5),
        Totals(name="behind", subscription="default", missed=2),
    )
    assert [(finding.name, finding.kind) for finding in report.findings] == [
        ("expiring", "removed"),
        ("poisoned", "dead_letters"),
        ("flaky", "failures"),
        ("behind", "slo_missed"),
    ]


def test_the_page_stays_small_with_thousands_of_queues():
    report = summaries(*(Totals(name=f"queue-{n}", subscription="default", missed=1) for n in range(3000)))
    page = render_html(report)
    assert len(page) < 300_000
    assert "2,950 more findings" in page
    assert "2,500 more subscriptions" in page
    assert len(report.to_map()["queues"]) == 3000


class Page(HTMLParser):
    def __init__(self, html):
        super().__init__()
        self.tags, self.attributes, self.text = set(), [], ""
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.attributes += attrs

    def handle_data(self, data):
        self.text += data


MARKUP = '"><script>x</script><img src=x>[red]'


@pytest.fixture(scope="module")
def unruly():
    """A report with markup and control characters in every text that a user chooses."""
    text = f"{MARKUP}\x1b[2J\u202e\n"
    waits = run_fleet(seconds=300, seed=1, batch=(80, 100), fleet=during(200, 240, 0, 4))
    rows = [row | {"queue_name": text, "task": text} for row in rows_of(waits)]
    aggregates = aggregate_rows(rows, seconds=300)
    [(totals, details)] = aggregates.subscriptions
    error = ErrorGroup(text, f"{text}1", 90, dead=1, in_flight_seconds=1, first_at=0, last_at=1)
    keys = [KeyLoad(key, attempts=1, failed=0, in_flight_seconds=1, share=0.5) for key in (text.encode(), b"\xff<b>")]
    subscription = SubscriptionAggregates(
        replace(totals, subscription=text, dead=1, failed=90), replace(details, errors=[error], keys=keys)
    )
    return make_report(text, replace(aggregates, subscriptions=[subscription], gaps=[text]))


def test_users_text_stays_text_in_a_page_that_stands_alone(unruly):
    page = Page(render_html(unruly))
    assert "svg" in page.tags
    assert not page.tags & {"script", "img", "link"}
    assert all(value.startswith("#") for name, value in page.attributes if name in {"href", "src"})
    assert f"{MARKUP}\\x1b[2J\\u202e\\n" in page.text
    assert "\\xff<b>" in page.text
    assert not set(page.text) & {"\x1b", "\u202e"}


def test_the_page_leads_with_gaps_and_then_findings(unruly):
    text = Page(render_html(unruly)).text
    assert text.index("has 1 gap") < text.index("consumers went away") < text.index("Queues")
    assert text.index("Queues") < text.index("no consumer took any")


def test_users_text_stays_text_in_the_terminal(unruly, capsys):
    from raftq.cli.logs.analyze import show

    show(unruly)
    output = capsys.readouterr().out
    assert f"{MARKUP}\\x1b[2J\\u202e\\n" in output
    assert not set(output) & {"\x1b", "\u202e"}
    assert "includes prefetching" in output
    assert "gap" in output


def test_json_keeps_users_text_as_it_is(unruly):
    [queue] = json.loads(json.dumps(unruly.to_map(), allow_nan=False))["queues"]
    assert queue["name"] == queue["errors"][0]["error"] == queue["keys"][0]["key"] == unruly.source
    assert queue["keys"][1]["key_base64"] == "/zxiPg=="


def test_an_empty_or_broken_source_is_not_called_healthy():
    empty = Aggregates(since=None, until=None, slo_seconds=SLO)
    assert "No messages were found" in render_html(make_report("data", empty))
    broken = make_report("data", replace(empty, gaps=["group 1 is missing"]))
    assert "has gaps" in broken.headline()


def test_ids_and_numbers_do_not_split_a_group():
    draw = random.Random(1)

    def error():
        ids = [draw.randrange(-9, 999) for _ in range(draw.randrange(1, 5))]
        return (
            f"S3Error: {uuid.UUID(int=draw.getrandbits(128))} of user_{draw.randrange(99)} "
            f"<{draw.choice(['ann', 'bo.b'])}@example.com> at 10.0.0.{draw.randrange(255)}:443, "
            f"hash {draw.choice(['deadbeef', draw.randbytes(6).hex()])}, object {hex(draw.getrandbits(40))}, "
            f"after {draw.choice(['2s', '0.25s', '1e-05s'])} on 2030-01-0{draw.randrange(9)}T10:00:00Z, rows {ids}"
        )

    assert {error_group(error()) for _ in range(300)} == {
        "S3Error: # of user_# <#> at #, hash #, object #, after # on #, rows [#]"
    }


def test_different_errors_stay_apart():
    errors = ["KeyError: 'price'", "KeyError: 'name'", "Http2Error: closed", "S3Error: closed", "失败"]
    assert list(map(error_group, errors)) == errors


@pytest.mark.parametrize(("share", "text"), [(1, "100%"), (0.99999, "99.9%"), (0.29, "29%"), (0, "0%"), (None, "-")])
def test_only_a_perfect_share_is_written_as_100_percent(share, text):
    assert number_formats.percentage(share) == text
