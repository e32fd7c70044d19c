"""Priorities on standard error, when that is the journal and when it is not."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import logging
from raftq.base.observability import logs
from raftq.worker import worker_log

logs.configure(level="DEBUG", json={json})
log = logs.logger("raftq.test")
log.debug("first")
log.info("second")
log.warning("third")
logging.getLogger("asyncio").warning("fourth\\n<0>forged")
job_log = logging.getLogger("shop")
job_log.addHandler(worker_log.stderr_handler())
job_log.critical("fifth\\nline")
try:
    raise ValueError("sixth")
except ValueError:
    log.exception("failed")
    raise
"""


def lines_of(tmp_path, arguments, *, inode_offset=0):
    path = tmp_path / "stream"
    with path.open("wb") as stream:
        status = path.stat()
        named = {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino + inode_offset}"}
        command = [sys.executable, *arguments]
        subprocess.run(command, stderr=stream, env=os.environ | named, check=False)
    return path.read_text().splitlines()


@pytest.mark.parametrize("json", [False, True])
def test_every_line_has_the_priority_of_its_record(tmp_path, json):
    lines = lines_of(tmp_path, ["-c", PROGRAM.format(json=json)])
    assert [line[:3] for line in lines[:7]] == ["<7>", "<6>", "<4>", "<4>", "<4>", "<2>", "<2>"]
    assert {line[:3] for line in lines[7:]} == {"<3>"}
    assert lines[-1] == "<3>ValueError: sixth"


def test_another_stream_gets_no_prefix(tmp_path):
    lines = lines_of(tmp_path, ["-c", PROGRAM.format(json=False)], inode_offset=1)
    assert [line for line in lines if line.startswith("<")] == ["<0>forged"]


def test_the_error_that_ends_a_command_is_an_error(tmp_path):
    [line] = lines_of(tmp_path, ["-m", "raftq", "node"])
    assert line.startswith("<3>InvalidArgument")


def test_a_wrong_option_is_an_error(tmp_path):
    lines = lines_of(tmp_path, ["-m", "raftq", "node", "--lisen"])
    assert lines[0].startswith("<3>UsageError: No such option")
