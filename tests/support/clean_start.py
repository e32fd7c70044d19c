"""Undoes what the test process inherited from whoever started it, so that no test depends on that.

raftq honors what it inherits, as Unix programs do: under `nohup` its children ignore SIGHUP too.
A test that needs such a condition sets it up itself.
"""

import locale
import os
import signal
import sys
import time
from contextlib import suppress
from fnmatch import fnmatchcase

UMASK = 0o022

FOR_THE_TESTS = (
    "RAFTQ_EVENT_LOOP",
    "RAFTQ_PYTHON",
    "RAFTQ_READY",
    "RAFTQ_REWRITE_SCENARIOS",
    "RAFTQ_SOAK_*",
    "RAFTQ_TEST_*",
)
"""The variables that configure the tests and tools, and therefore stay."""

REMOVED = (
    # These would point tests at the developer's own cluster, bucket, broker or collector.
    "RAFTQ_*",
    "AWS_*",
    "CELERY_*",
    "DJANGO_*",
    "OTEL_*",
    "PROMETHEUS_*",
    # These would make commands report to the service that runs the tests.
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "WATCHDOG_*",
    # These change the colors and line breaks of a command's output.
    "COLORTERM",
    "COLUMNS",
    "FORCE_COLOR",
    "GITHUB_ACTIONS",
    "LINES",
    "NO_COLOR",
    "PY_COLORS",
    "TERMINAL_WIDTH",
    "TTY_*",
    # These change the language and encoding of child processes.
    "LANGUAGE",
    "LC_*",
    "PYTHONIOENCODING",
    "PYTHONUTF8",
)

FIXED = {
    # Without credentials, an AWS client would ask the cloud's metadata service for some.
    "AWS_EC2_METADATA_DISABLED": "true",
    "LANG": "C.UTF-8",
    "TERM": "xterm",
    "TZ": "UTC",
}

_IGNORED_BY_PYTHON = {signal.SIGPIPE, signal.SIGXFSZ}


def reset(config):
    """Call this in the process that runs the tests, before it imports them."""
    _reset_signals()
    _reset_variables()
    os.umask(UMASK)
    # Unless `-s` is given, pytest has already replaced standard input. A debugger needs it.
    is_debugging = config.getoption("usepdb") or config.getoption("trace")
    if config.getoption("capture") != "fd" and not is_debugging:
        _empty_standard_input()


def _reset_signals():
    """Child processes inherit ignored and blocked signals, but no handlers."""
    for number in signal.valid_signals() - _IGNORED_BY_PYTHON:
        if signal.getsignal(number) != signal.SIG_IGN:
            continue
        if number == signal.SIGHUP:
            signal.signal(number, lambda *_: None)  # The run still outlives its terminal.
        elif number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        else:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _reset_variables():
    for name in list(os.environ):
        if _matches(name, REMOVED) and not _matches(name, FOR_THE_TESTS):
            del os.environ[name]
    os.environ.update(FIXED)
    time.tzset()
    with suppress(locale.Error):  # Older macOS lacks this locale, and always uses UTF-8.
        locale.setlocale(locale.LC_CTYPE, FIXED["LANG"])


def _matches(name, patterns):
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _empty_standard_input():
    descriptor = os.open(os.devnull, os.O_RDONLY)
    if descriptor == 0:  # Standard input was closed.
        os.set_inheritable(descriptor, True)
    else:
        os.dup2(descriptor, 0)
        os.close(descriptor)
    if sys.stdin is None:
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 - it lasts as long as the process.
