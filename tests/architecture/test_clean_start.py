"""Tests and their child processes see the same conditions, however pytest was started."""

import json
import locale
import os
import signal
import subprocess
import sys
import time

import pytest

SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
STRAY = {
    "RAFTQ_URL": "raftq://127.0.0.1:1",
    "AWS_PROFILE": "production",
    "FORCE_COLOR": "1",
    "NO_COLOR": "1",
    "COLUMNS": "20",
    "LC_ALL": "C",
}

CHILD = """
import json, os, signal, sys
print(json.dumps({
    "ignored": [each for each in range(1, 32) if signal.getsignal(each) == signal.SIG_IGN],
    "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    "has_empty_input": os.path.samestat(os.fstat(0), os.stat(os.devnull)),
    "umask": os.umask(0),
    "encoding": sys.stdout.encoding,
}))
"""

LAUNCHER = f"""
import os, signal, sys
for number in {[int(number) for number in SIGNALS]}:
    signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [number])
os.umask(0o077)
if sys.argv[1] == "closed":
    os.close(0)
os.execv(sys.executable, [sys.executable, "-m", "pytest", *sys.argv[2:]])
"""


def test_the_conditions_are_the_usual_ones():
    assert not STRAY.keys() & os.environ.keys()
    assert os.environ["TERM"] == "xterm"
    assert time.localtime(0).tm_gmtoff == 0
    assert locale.getpreferredencoding().lower() == "utf-8"
    assert json.loads(subprocess.check_output([sys.executable, "-c", CHILD])) == {
        "ignored": [signal.SIGPIPE, signal.SIGXFSZ],
        "blocked": [],
        "has_empty_input": True,
        "umask": 0o022,
        "encoding": "utf-8",
    }


@pytest.mark.parametrize("standard_input", ["closed", "terminal"])
def test_an_unusual_start_changes_nothing(standard_input):
    test = f"{__file__}::{test_the_conditions_are_the_usual_ones.__name__}"
    unusual = {"TERM": "dumb", "TZ": "JST-9", "PYTHONIOENCODING": "ascii", "PYTHONUTF8": "0"}
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard), os.fdopen(terminal):
        done = subprocess.run(
            [sys.executable, "-c", LAUNCHER, standard_input, "-s", test],
            env=os.environ | STRAY | unusual,
            stdin=terminal,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout
