"""`raftq worker --reload`, and the files that it watches."""

import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from raftq.worker import source_files

TASKS = """
import pathlib, time
from raftq.jobs import Jobs

jobs = Jobs()

def handle(message):
    print("began", flush=True)
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
    print("ended in VERSION", flush=True)

jobs.task(handle)
"""
CALL = b'{"task": "tasks.handle", "args": [0]}'


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def save(project, text, millisecond):
    """All versions are of the same second, as they are when an editor formats a saved file."""
    draft = project / "draft"
    draft.write_text(text)
    os.utime(draft, (0, 1e9 + millisecond / 1_000))
    draft.replace(project / "tasks.py")


@contextmanager
def reloading(project, cluster, *flags):
    with subprocess.Popen(
        [sys.executable, "-m", "raftq", "worker", "--reload", "--url", cluster.url, *flags],
        cwd=project,
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            (project / "go").touch()
            process.kill()


def expect(process, text):
    for line in process.stdout:
        print(line, end="")
        if text in line:
            return line
    pytest.fail(f"the output ended without {text!r}")


@pytest.mark.cluster
def test_it_outlives_a_syntax_error_and_lets_a_job_finish(project, raftq_cluster, raftq_client):
    raftq_client.create_queue("default")
    raftq_client.send("default", CALL)
    save(project, "def broken(", 1)
    with reloading(project, raftq_cluster, "--app", "tasks") as process:
        expect(process, "SyntaxError")
        expect(process, "starts again when a file changes")
        save(project, TASKS.replace("VERSION", "old"), 2)
        expect(process, "began")
        save(project, TASKS.replace("VERSION", "new"), 3)
        expect(process, "stopping")
        (project / "go").touch()
        assert "old" in expect(process, "ended in")
        raftq_client.send("default", CALL)
        assert "new" in expect(process, "ended in")
        os.killpg(process.pid, signal.SIGINT)  # As a terminal does.
        process.communicate()
        assert process.returncode == 0
    assert raftq_client.describe_queue("default").depth == 0


@pytest.mark.cluster
def test_processes_are_reloaded_and_end_with_a_killed_reloader(project, raftq_cluster, raftq_client):
    raftq_client.create_queue("default")
    save(project, TASKS, 1)
    flags = "tasks:handle", "--queue=default", "--processes=1"
    with reloading(project, raftq_cluster, *flags) as process:
        expect(process, "consuming")
        save(project, TASKS.replace("VERSION", "new"), 2)
        expect(process, "consuming")
        raftq_client.send("default", b"")
        expect(process, "began")
        process.kill()
        (project / "go").touch()
        # The output ends only when every process has closed it.
        assert "ended in new" in process.stdout.read()


def changed_until_quiet(changes, count=1):
    """The files that a watcher reports, until it has reported `count` and then pauses."""
    found = set()
    for paths in changes:
        if not paths and len(found) >= count:
            break
        found.update(paths)
    return found


def test_only_the_applications_own_python_files_count(project):
    with closing(source_files.changed_sources([project, project / "missing"])) as changes:
        assert next(changes) == []
        for name in "env/pyvenv.cfg", "env/a.py", ".git/a.py", "log", "shop/.#new.py", "shop/new.py":
            (project / name).parent.mkdir(exist_ok=True)
            (project / name).touch()
        source = project / "shop/new.py"
        assert changed_until_quiet(changes) == {source}
        source.read_text()
        assert next(changes) == []
        source.parent.rename(project / "store")
        assert changed_until_quiet(changes) == {project / "store/new.py"}
        (project / "store/new.py").unlink()
        assert changed_until_quiet(changes) == {project / "store/new.py"}


def test_a_package_elsewhere_is_found_without_importing_it(project, monkeypatch):
    package = project / "reloaded_shop"
    package.mkdir()
    (package / "__init__.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(project)
    for name in "reloaded_shop.tasks", str(package / "tasks.py"):
        assert package.resolve() in source_files.source_directories(name)


def test_a_linked_package_is_watched_but_no_other_link(project, tmp_path):
    for name in "shared", "data":
        (tmp_path / name).mkdir()
        (project / name).symlink_to(tmp_path / name)
    (tmp_path / "shared/cycle").symlink_to(tmp_path / "shared")
    with closing(source_files.changed_sources([project])) as changes:
        assert next(changes) == []
        (tmp_path / "data/script.py").touch()
        (tmp_path / "shared/__init__.py").touch()
        assert changed_until_quiet(changes) == {project / "shared/__init__.py"}
