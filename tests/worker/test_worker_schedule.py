"""When a schedule ticks, which ticks a worker sends, and how it is given to a worker."""

import asyncio
import pickle
from datetime import UTC, datetime, timedelta

import pytest
from typer.testing import CliRunner

import raftq
from raftq.base.limits import SECOND
from raftq.cli.main import app
from raftq.worker.flags import BadFlag, parse_schedules
from raftq.worker.recurring import PendingTicks, first_start

SPRING, AUTUMN = datetime(2027, 3, 27, 23, tzinfo=UTC), datetime(2027, 10, 30, 23, tzinfo=UTC)


def schedule(**options):
    return raftq.Schedule("s", **{"queue": "jobs", **options})


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", SPRING, ["28 03:00+0200", "29 02:30+0200"]),
        ("0,30 2,3 * * *", SPRING, ["28 03:00+0200", "28 03:30+0200", "29 02:00+0200"]),
        ("30 * * * *", SPRING, ["28 00:30+0100", "28 01:30+0100", "28 03:30+0200"]),
        ("20 30 2 * * *", SPRING, ["28 03:00+0200", "29 02:30+0200"]),
        ("20 30 2 * * *", AUTUMN, ["31 02:30+0200", "01 02:30+0100"]),
        ("30 2 * * *", AUTUMN, ["31 02:30+0200", "01 02:30+0100"]),
        ("30 * * * *", AUTUMN, ["31 01:30+0200", "31 02:30+0200", "31 02:30+0100"]),
    ],
)
def test_workers_agree_on_the_ticks_around_a_change_of_daylight_saving_time(cron, start, expected):
    paris = schedule(cron=cron, timezone="Europe/Paris")
    found = [paris.next_tick(start)]
    while len(found) < 8:
        found.append(paris.next_tick(found[-1]))
    assert [each.strftime("%d %H:%M%z") for each in found[: len(expected)]] == expected
    times = [round(each.timestamp()) * SECOND for each in found]
    for minutes in range(0, 300, 5):
        now = round((start + timedelta(minutes=minutes)).timestamp()) * SECOND
        assert paris.tick_after(now) == min(time for time in times if time > now)
        if young := [time for time in times if now - 3_600 * SECOND < time <= now]:
            assert PendingTicks(paris, first_start(paris, now, None)).next(now) == young[-1]
        elif now > times[0]:
            assert PendingTicks(paris, first_start(paris, now, None)).next(now) > now


def test_a_sixth_field_selects_seconds():
    paris, found = schedule(cron="*/20 */2 * * * *", timezone="Europe/Paris"), [SPRING]
    while len(found) < 6:
        found.append(paris.next_tick(found[-1]))
    assert [(each - SPRING).seconds for each in found] == [0, 20, 40, 120, 140, 160]


def test_every_is_aligned_to_the_epoch_and_a_schedule_can_be_pickled():
    weekly = pickle.loads(pickle.dumps(schedule(every="7d")))
    assert weekly.next_tick(SPRING) == datetime(2027, 4, 1, tzinfo=UTC)  # A Thursday.
    assert weekly.min_dedup_window == 3_901


def test_steps_of_the_clusters_clock_repeat_nothing_and_stall_nothing():
    ticks, sent = PendingTicks(schedule(every=30, catch_up=0), SECOND), []
    for now in (30, 60, 5, 90, 300, 120, 150, 330):
        while (tick := ticks.next(now * SECOND)) <= now * SECOND:
            ticks.sent(tick)
            sent.append(tick // SECOND)
    assert sent == [30, 60, 90, 270, 300, 120, 150, 330]


def test_a_worker_forgets_distant_gaps_and_still_follows_steps_of_the_clock():
    ticks = PendingTicks(schedule(every="1h", catch_up=0), SECOND)

    def sends_at(hour):
        now = hour * 3_600 * SECOND
        is_due = ticks.next(now) == now
        if is_due:
            ticks.sent(now)
        return is_due

    assert all(sends_at(hour) for hour in range(10, 3_000, 2))
    assert [sends_at(hour) for hour in (2_998, 2_000, 2_001)] == [False, False, True]
    assert [sends_at(hour) for hour in (1, 1, 2, 2)] == [True, False, True, False]
    assert len(ticks._sent) == 1_000


def test_a_step_back_that_is_undone_sends_no_tick_from_before_the_start():
    ticks = PendingTicks(schedule(every=30), 8_990 * SECOND)
    assert [ticks.next(now * SECOND) // SECOND for now in (9_010, 10, 9_011)] == [9_000, 30, 9_000]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({}, "either cron"),
        ({"cron": "* * * * *", "every": 1}, "either cron"),
        ({"cron": "61 * * * *"}, "bad minute. Give the minute"),
        ({"cron": "* * */20 * 1L"}, "matches no date"),
        ({"cron": 5}, "is not valid"),
        ({"cron": "* * * * *", "timezone": "Europe"}, "time zone 'Europe' is unknown"),
        ({"every": 0}, "at least 0.1"),
        ({"every": "1d", "timezone": "Europe/Paris"}, "use cron"),
        ({"every": 1, "catch_up": "7d"}, "catch_up must be 0 to"),
        ({"every": 1, "body": "text"}, "body is bytes"),
        ({"every": 1, "key": "text"}, "key must be bytes"),
        ({"every": 1, "headers": {"a": 1.5}}, "headers map"),
        ({"every": 1, "priority": -1}, "priority"),
    ],
)
def test_a_bad_schedule_is_refused(options, error):
    with pytest.raises(raftq.InvalidArgument, match=f"schedule 's': .*{error}"):
        schedule(**options)


@pytest.mark.parametrize("schedules", [schedule(every=1), ["s"], [schedule(every=1)] * 2])
def test_a_worker_takes_a_list_of_schedules_with_distinct_names(schedules):
    with pytest.raises(raftq.InvalidArgument, match="schedule"):
        raftq.Worker(print, "jobs", schedules=schedules)


def test_a_worker_sends_and_handles_its_ticks(cluster, client):
    client.create_queue("jobs", dedup_window="2h")
    times = []

    def handle(message):
        times.append(round(message.timestamp * 10))
        if len(times) == 3:
            worker.stop()

    worker = raftq.Worker(handle, "jobs", url=cluster.url, schedules=[schedule(every=0.1)])
    asyncio.run(worker.serve())
    assert times == [times[0], times[0] + 1, times[0] + 2]


@pytest.mark.parametrize(
    "body", ['{"kind":"daily"}', """{"a b": ["it's", "\\n\\" key=é"]}""", '["a", 1]', "{a}", "[1]x", ""]
)
def test_a_body_without_quotes_around_it_is_sent_as_written(body):
    [found] = parse_schedules(f'name=r body={body} queue=q every=1s key=["k"]')
    assert (found.body, found.key) == (body.encode(), b'["k"]')


@pytest.mark.parametrize(
    ("field", "body"),
    [
        (r"body={\"a\":1}", b'{"a":1}'),
        (r'body="{\"a\": 1}"', b'{"a": 1}'),
        ("""body={'"a"':1}""", b'{"a":1}'),
        ("""'body=x key=["a"]'""", b'x key=["a"]'),
        (r'body=[a" "b]\ c', b"[a b] c"),
        ('body="daily"', b"daily"),
    ],
)
def test_a_field_is_quoted_as_in_a_shell(field, body):
    assert parse_schedules(f"name=r queue=q every=1s {field}")[0].body == body


@pytest.mark.parametrize("body", ["{'a':'b'}", '{"a":b}', '{"a":"b"', '"{"a":"b"}"', 'f("a")', "it's"])
def test_a_body_that_would_lose_its_quotes_is_refused(body):
    with pytest.raises(BadFlag, match="quot"):
        parse_schedules(f"name=r queue=q every=1s body={body}")


def test_the_command_line_takes_fields_or_a_name(tmp_path, monkeypatch):
    [report] = parse_schedules("""name=r queue=q cron="0 6 * * 1-5" body='{"a": 1}' catch-up=0""")
    assert (report.name, report.body, report.min_dedup_window) == ("r", b'{"a": 1}', 301)
    monkeypatch.syspath_prepend(tmp_path)
    source = "import raftq\nALL = [raftq.Schedule(name, queue='q', every=1) for name in 'ab']"
    (tmp_path / "some_schedules.py").write_text(source)
    assert [each.name for each in parse_schedules("some_schedules:ALL")] == ["a", "b"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("name=r queue=jobs every=1m", "--dedup-window"),
        ("name=r queue=jobs cron=0 6 * * *", "'6' does not set"),
        ("name=r every=1m", "needs a name and a queue"),
    ],
)
def test_the_command_refuses_a_schedule_before_it_takes_a_message(cluster, client, text, error):
    client.create_queue("jobs")
    client.send("jobs", b"x")
    arguments = ["worker", "builtins:id", "-q", "jobs", "--url", cluster.url, "--schedule", text]
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code != 0
    assert error in f"{result.output} {result.exception}"
    assert client.describe_queue("jobs").ready == 1
