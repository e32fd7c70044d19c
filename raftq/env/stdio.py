"""Standard streams that tolerate a closed descriptor, a broken pipe and a narrow encoding."""

import io
import os
import select
import sys
from pathlib import Path
from typing import Any


class _Output(io.FileIO):
    """Writes everything or raises. Python's unbuffered streams ignore a short write."""

    ignored: tuple[type[OSError], ...] = ()

    def write(self, data: Any, /) -> int:
        whole = rest = memoryview(data).cast("B")
        while rest:
            try:
                rest = rest[os.write(self.fileno(), rest) :]
            except BlockingIOError:
                select.select([], [self], [])
            except self.ignored:
                break
        return len(whole)


def prepare_streams() -> None:
    """Replace the streams of a process that raftq owns.

    A closed stream becomes the null device, text that cannot be encoded is escaped, and writes to
    standard error never fail.
    """
    for name, mode in ("stdin", "r"), ("stdout", "w"), ("stderr", "w"):
        stream = getattr(sys, name)
        if stream is None:
            stream = Path(os.devnull).open(mode, encoding="utf-8", errors="replace")  # noqa: SIM115
            os.set_inheritable(stream.fileno(), True)
        elif mode == "w" and stream is getattr(sys, f"__{name}__"):
            stream = _reopen(stream)
        setattr(sys, name, stream)
    _ignore(sys.stderr, OSError)


def survive_broken_pipe() -> None:
    """Discard standard output if its reader leaves. For work that must not stop halfway."""
    _ignore(sys.stdout, BrokenPipeError)


def finish_output() -> None:
    """Flush standard output, so that the interpreter has no failure to report. Raises: OSError."""
    try:
        if not sys.stdout.closed:
            sys.stdout.flush()
    finally:
        _ignore(sys.stdout, OSError)


def _reopen(stream: io.TextIOWrapper) -> io.TextIOWrapper:
    raw = _Output(stream.fileno(), "w", closefd=False)
    raw.name = stream.name
    can_fail = stream.errors == "strict" or (
        stream.errors == "surrogateescape" and stream.encoding != "utf-8"
    )
    reopened = io.TextIOWrapper(
        raw if stream.write_through else io.BufferedWriter(raw),
        encoding=stream.encoding,
        errors="backslashreplace" if can_fail else stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )
    vars(reopened)["mode"] = "w"
    return reopened


def _ignore(stream: object, error: type[OSError]) -> None:
    buffer = getattr(stream, "buffer", None)
    if isinstance(raw := getattr(buffer, "raw", buffer), _Output):
        raw.ignored = (error,)
