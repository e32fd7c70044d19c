"""The command that a finding prints, as a shell reads it."""

import shlex
import subprocess

import pytest

from raftq.broker.queue.config import check_queue_name
from raftq.errors import InvalidArgument
from raftq.spark.analysis.aggregates import Bucket, Stretch
from raftq.spark.analysis.replay_command import Overload, replay_command
from raftq.spark.replay_names import TARGET_PLACEHOLDER, prefixed, refuse_placeholder

START = 1_893_456_000  # 2030-01-01T00:00:00Z
STEP = 10


def overload(arrivals, capacities, *, late_from, queue="jobs", subscription="default"):
    """Steps of ten seconds. The period runs from the step `late_from` to the last backlog."""
    timeline = []
    backlog = 0
    for step, (arrived, capacity) in enumerate(zip(arrivals, capacities, strict=True)):
        handled = min(backlog + arrived, capacity)
        backlog += arrived - handled
        timeline.append(Bucket(START + step * STEP, STEP, arrived, handled=handled, backlog_at_end=backlog))
    stop = max(bucket.stop for bucket in timeline if bucket.backlog_at_end)
    return Overload(queue, subscription, Stretch(START + late_from * STEP + 1, stop), timeline)


def tripled(**names):
    return overload([5] * 6 + [30] * 6 + [5] * 30, [10] * 42, late_from=8, **names)


def values(flag, *overloads):
    words = shlex.split(replay_command("/archive", overloads, slo_seconds=30).command)
    return [words[at + 1] for at, word in enumerate(words) if word == flag]


def test_the_command_begins_before_the_backlog_and_explains_its_slots():
    command, reason = replay_command("/archive", [tripled()], slo_seconds=30)
    assert command == (
        "raftq replay /archive --since 2030-01-01T00:01:00Z --until 2030-01-01T00:05:51Z --backlog "
        "--consumers 'jobs~default=4x' --prefix 'replay-{run}-' --to TEST_CLUSTER_URL"
    )
    assert "120 attempts became due and 40 were handled. With 4 times the usual slots" in reason


@pytest.mark.parametrize(
    ("arrivals", "capacities", "factor"),
    [
        pytest.param([0, 120, *[0] * 20], [10] * 22, "5x", id="a burst may take the SLO"),
        pytest.param([8] * 22, [40, *[2] * 9, *[40] * 12], "5x", id="slow jobs, quick recovery"),
        pytest.param([10, *[11] * 21], [10] * 22, "1.5x", id="a slight overload"),
    ],
)
def test_the_factor_follows_from_the_time_in_which_the_backlog_grew(arrivals, capacities, factor):
    found = overload(arrivals, capacities, late_from=1)
    assert values("--consumers", found) == [f"jobs~default={factor}"]


def test_the_factor_is_of_the_usual_consumers_if_some_were_missing():
    found = overload([30] * 30, [40, *[10] * 4, *[40] * 25], late_from=1)
    timeline = [bucket._replace(sessions=1 if bucket.handled == 10 else 4) for bucket in found.timeline]
    assert values("--consumers", found._replace(timeline=timeline)) == ["jobs~default=1.5x"]


def test_each_subscription_gets_its_own_factor():
    doubled = overload([20] * 42, [10] * 42, late_from=3, queue="-events", subscription="audit")
    assert values("--consumers", tripled(), doubled) == ["-events~audit=2.5x", "jobs~default=4x"]


def test_a_period_that_is_not_over_ends_with_the_analysis():
    ongoing = overload([20] * 12, [10] * 12, late_from=3)
    assert values("--since", ongoing) == ["2030-01-01T00:00:00Z"]
    assert values("--until", ongoing) == ["2030-01-01T00:01:59.999000Z"]


def test_there_is_no_command_without_a_handling_time_or_a_name():
    unhandled = overload([5] * 9, [0] * 9, late_from=0)
    assert replay_command("/archive", [unhandled, tripled(queue="#7")], slo_seconds=30) is None
    assert values("--consumers", unhandled, tripled(queue="other")) == ["other~default=4x"]


@pytest.mark.parametrize("archive", ["/a b/it's", "/$(touch x)/`touch y`;*", '/"a" > b', "~/{a,b}!", "s3://bucket/é&"])
def test_a_shell_passes_every_word_on_as_it_is(archive, tmp_path):
    command, _reason = replay_command(archive, [tripled()], slo_seconds=30)
    script = 'raftq() { printf "%s\\n" "$@"; }; ' + command
    printed = subprocess.check_output(["/bin/sh", "-c", script], cwd=tmp_path, text=True)
    assert printed.splitlines() == shlex.split(command)[1:]
    assert printed.splitlines()[1] == archive
    assert not list(tmp_path.iterdir())


def test_an_archive_is_no_option_and_shows_no_password_or_control_character():
    def written(archive):
        return replay_command(archive, [tripled()], slo_seconds=30)

    assert shlex.split(written("--to").command)[2] == "./--to"
    assert "hunter2" not in written("s3://me:hunter2@bucket/logs").command
    assert written("/archive\n\x1b[2J") is None


def test_the_placeholder_says_what_to_put_there():
    with pytest.raises(InvalidArgument, match="replace TEST_CLUSTER_URL with the URL"):
        refuse_placeholder(TARGET_PLACEHOLDER)


def test_long_names_keep_their_prefix_and_stay_apart():
    names = {prefixed("replay-0123abcd-", "q" * 79 + last) for last in "ab"}
    assert len(names) == 2
    assert all(check_queue_name(name).startswith("replay-0123abcd-q") for name in names)
    assert prefixed("a-", "q" * 78) == "a-" + "q" * 78
