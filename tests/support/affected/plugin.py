"""A pytest plugin that collects only the test files that the changes can affect."""

import pytest

from support import timings
from support.affected import changes, graph

TESTS = timings.FILE.parent


class AffectedOnly:
    """The main process chooses the files, and hands them to the workers."""

    def __init__(self, config, base):
        self.root = config.rootpath
        if hasattr(config, "workerinput"):
            self.changed, self.files = [], config.workerinput["affected"]
        else:
            self.changed, self.files = _choose(self.root, base)
        self.wanted = {self.root / file for file in self.files}
        self.wanted.update(folder for file in self.files for folder in (self.root / file).parents)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["affected"] = self.files

    def pytest_report_header(self):
        files = {file.rpartition("/")[2] for file in self.files}
        times = timings.load().items()
        seconds = sum(took.cpu for key, took in times if key.partition("::")[0] in files)
        return (
            f"changed files: {len(self.changed)}; affected test files: {len(files)},"
            f" which took {seconds:.0f} s of CPU in all"
        )

    def pytest_ignore_collect(self, collection_path):
        return None if collection_path in self.wanted else True

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter, exitstatus):
        if not self.files:
            terminalreporter.write_line("The changes affect no test.")
        elif exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            terminalreporter.write_line("The changes affect none of the selected tests.")


def _choose(root, base):
    try:
        files = changes.all_files(root)
        changed = changes.changed_files(root, base)
    except changes.GitError as error:
        raise pytest.UsageError(
            f"--changed cannot compare with {base!r}: {error}. Name a commit or a branch after"
            " --changed, and paths before it."
        ) from error
    changed.discard(timings.FILE.relative_to(root).as_posix())  # It changes no test's outcome.
    affected = graph.affected_tests(root, files, changed, TESTS.relative_to(root))
    return sorted(changed), sorted(map(str, affected))
