"""Standard streams that tolerate a closed descriptor, a broken pipe and a narrow encoding."""

import io
import os
import select
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any


class _RawOutput(io.FileIO):
    """Writes everything or raises. Python's unbuffered streams ignore a short write."""

    ignored: tuple[type[OSError], ...] = ()
    diverted_to: Callable[[bytes], None] | None = None

    def write(self, data: Any, /) -> int:
        whole = rest = memoryview(data).cast("B")
        if self.diverted_to is not None:
            self.diverted_to(bytes(whole))
            return len(whole)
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
        elif mode == "w" and stream is getattr(sys, f"__{name}__") and not is_prepared(stream):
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


def is_prepared(stream: object) -> bool:
    """Whether `prepare_streams` has opened this stream. One that captures a test's output is not."""
    return _raw_output(stream) is not None


def divert(stream: io.TextIOWrapper, write: Callable[[bytes], None]) -> io.TextIOWrapper:
    """Hand the output of a prepared stream to `write`. Return a stream that does so line by line.

    The new stream has no `BufferedWriter`, whose lock a forked child could inherit while it is held.
    """
    by_line = _reopen(stream, by_line=True)
    for text_stream in (stream, by_line):
        raw = _raw_output(text_stream)
        assert raw is not None
        raw.diverted_to = write
    stream.flush()
    return by_line


def _reopen(stream: io.TextIOWrapper, *, by_line: bool = False) -> io.TextIOWrapper:
    raw = _RawOutput(stream.fileno(), "w", closefd=False)
    raw.name = stream.name
    can_fail = stream.errors == "strict" or (stream.errors == "surrogateescape" and stream.encoding != "utf-8")
    reopened = io.TextIOWrapper(
        raw if by_line or stream.write_through else io.BufferedWriter(raw),
        encoding=stream.encoding,
        errors="backslashreplace" if can_fail else stream.errors,
        line_buffering=by_line or stream.line_buffering,
        write_through=stream.write_through,
    )
    vars(reopened)["mode"] = "w"
    return reopened


def _ignore(stream: object, error: type[OSError]) -> None:
    if (raw := _raw_output(stream)) is not None:
        raw.ignored = (error,)


def _raw_output(stream: object) -> _RawOutput | None:
    buffer = getattr(stream, "buffer", None)
    raw = getattr(buffer, "raw", buffer)
    return raw if isinstance(raw, _RawOutput) else None
