"""The rules that tell a frozen process from a slow one, and what the kernel says of real threads."""

import os
import random
import signal
import subprocess
import sys
import threading

import pytest
from support.waiting import until

from raftq.base.env.service_manager import (
    BUSY_SECONDS,
    FORGET_KILLS_SECONDS,
    IDLE_SECONDS,
    Activity,
    FreezeDetector,
    ThreadProbe,
)

NEVER = 100_000


def seconds_until_frozen(detector, activity, *, is_starting=False, most=NEVER):
    for second in range(1, most + 1):
        if detector.check(activity, seconds=1, is_starting=is_starting):
            return second
    return None


@pytest.mark.parametrize(
    ("activity", "is_starting", "expected"),
    [
        (Activity.STOPPED, False, IDLE_SECONDS),
        (Activity.WAITING, False, IDLE_SECONDS),
        (Activity.WORKING, False, BUSY_SECONDS),
        (Activity.STOPPED, True, IDLE_SECONDS),
        (Activity.WAITING, True, BUSY_SECONDS),
        (Activity.WORKING, True, None),
    ],
)
def test_the_limit_follows_what_the_silent_process_does(activity, is_starting, expected):
    assert seconds_until_frozen(FreezeDetector(), activity, is_starting=is_starting) == expected


def test_a_rare_heartbeat_is_enough():
    detector = FreezeDetector()
    for _ in range(100):
        assert seconds_until_frozen(detector, Activity.STOPPED, most=int(IDLE_SECONDS) - 1) is None
        detector.note_heartbeat()


@pytest.mark.parametrize("seed", range(20))
def test_a_step_of_any_length_is_completed_in_the_end(seed):
    chance = random.Random(seed)
    step = chance.choices(list(Activity), [chance.random() for _ in Activity], k=5_000)
    is_starting = chance.random() < 0.5
    detector = FreezeDetector()
    kills = 0
    while any(detector.check(each, seconds=1, is_starting=is_starting) for each in step):
        kills += 1
        assert kills <= 8
        detector.note_kill()
        detector.note_restart()
        # It serves for a while before it meets the same step again.
        for _ in range(chance.randrange(3_600)):
            detector.note_heartbeat()
            assert not detector.check(Activity.WAITING, seconds=1, is_starting=False)


def test_kills_are_forgotten():
    detector = FreezeDetector(kills=3)
    assert seconds_until_frozen(detector, Activity.STOPPED) == 8 * IDLE_SECONDS
    detector.note_heartbeat()
    detector.check(Activity.WAITING, seconds=FORGET_KILLS_SECONDS, is_starting=False)
    assert seconds_until_frozen(detector, Activity.STOPPED) == IDLE_SECONDS


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_probe_sees_work_waiting_and_stops():
    assert ThreadProbe(os.getpid(), threading.get_native_id()).activity() is Activity.WORKING
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        probe = ThreadProbe(process.pid)
        try:
            until(lambda: probe.activity() is Activity.WAITING)
            process.send_signal(signal.SIGSTOP)
            until(lambda: probe.activity() is Activity.STOPPED)
            process.send_signal(signal.SIGCONT)
            until(lambda: ThreadProbe(process.pid).activity() is Activity.WAITING)
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert probe.activity() is Activity.WORKING  # It has run between the two stops.
        finally:
            process.kill()
    assert probe.activity() is Activity.WAITING
