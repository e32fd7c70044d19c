"""The published tables say what the rows in bench/results say."""

from bench.publish import PAGES, ROOT, SavedRun, figure, read_run, rewritten


def test_the_pages_agree_with_the_rows():
    runs = read_run("compare"), read_run("compare-redis")
    pages = [(ROOT / page).read_text("utf-8") for page in PAGES]
    assert "".join(pages).count("<!-- results: ") >= 6
    for text in pages:
        assert rewritten(text, *runs) == text, "run: python -m bench.publish"


def test_a_table_has_medians_totals_and_ratios():
    about = {"case": "failed-retry", "version": "4.2.5", "durability": "synced"}
    rows = [
        about | {"broker": broker, "round": number, "longest_wait_ms": wait, "elections": elections}
        for broker, elections, waits in (("raftq", 1, (10, 20, 90)), ("rabbitmq-new", 0, (80, 20, 180)))
        for number, wait in enumerate(waits)
    ]
    page = "a\n<!-- results: stress -->\nold\n<!-- end of results -->\nb"
    assert rewritten(page, SavedRun(rows), SavedRun([])).splitlines()[3:-3] == [
        "| workload | raftq | RabbitMQ 4.2 | ratio |",
        "| --- | --- | --- | --- |",
        f"| `failed-retry`, elections in all rounds | 3 | 0 | {figure(None)} |",
        "| `failed-retry`, longest send to the quiet queue in ms | 20 | 80 | 0.5x (0.12 to 1) |",
    ]


def test_the_headline_has_one_number_in_a_cell_and_marks_the_best():
    about = {"version": "4.2.5", "durability": "synced", "round": 0}
    about |= {"machine": "a laptop", "raftq": "0.7.0", "commit": "35f4cdef"}
    rows = [
        about | {"case": case, "broker": broker, field: value}
        for case, field, values in (
            ("blocking-1", "messages_per_second", (300, 600)),
            ("jobs-5", "p50_ms", (2.71, 2.68)),
            ("failover", "longest_gap_ms", (90, 400)),
        )
        for broker, value in zip(("raftq", "rabbitmq-new"), values, strict=True)
    ]
    page = "<!-- results: headline -->\n<!-- end of results -->"
    assert rewritten(page, SavedRun(rows), SavedRun([])).splitlines()[2:-2] == [
        "| workload | unit | raftq | RabbitMQ 4.2 |",
        "| --- | --- | --- | --- |",
        "| syncs before acknowledging |  | yes | yes |",
        "| receive and ack one at a time (`blocking-1`) | messages/s ↑ | 300 | **600** |",
        "| median delay of a job to a waiting worker | ms ↓ | 2.7 | 2.7 |",
        "| pause after the leader is killed | ms ↓ | **90** | 400 |",
        "",
        "Measured with raftq 0.7.0 at commit 35f4cdef.",
    ]


def test_figures_are_rounded():
    values = (1_211_889, 999.6, 12.34, 1.26, 0.0312, 0)
    assert list(map(figure, values)) == ["1,210,000", "1,000", "12.3", "1.3", "0.031", "0"]
