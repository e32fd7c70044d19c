"""Which files each file uses, and so which tests a changed file can affect.

A file uses what it imports, and the modules, files and folders that its strings name. Where a name
could mean several things, it means all of them: a needless test costs time, a missed one a fault.
The product is any package at the top of the checkout. It uses nothing outside itself.
"""

import re
import tomllib
from collections import defaultdict
from enum import Enum
from pathlib import PurePosixPath
from typing import NamedTuple

from support.affected import mentions

SETTINGS = frozenset(("pyproject.toml", "tools/constraints.txt", "tools/install.py", "tools/setup", "tools/test"))
"""These decide what is installed and how pytest runs, so they affect every test."""

TABLES = frozenset(("tests/support/affected/graph.py",))
"""These name files without using them. Followed, their strings would tie every test to every file."""

CHECKED_SUFFIXES = (".py", ".md", ".toml", ".yml")
"""What a script reads that gives `.` to a checker: source, pages and the checkers' settings."""

RUNS_ANYTHING = frozenset(("executable", "import_module", "iter_modules", "runpy", "walk_packages"))
"""A test with one of these starts Python or computes a module's name, so it can run the whole product."""

TOP = PurePosixPath()


class How(Enum):
    READ = "only its bytes"
    LOAD = "a package's __init__.py, on the way to a module below it"
    RUN = "a file with all that it uses, or every file of a folder"


class Use(NamedTuple):
    how: How
    path: PurePosixPath


def affected_tests(root, files, changed, tests):
    """Return the test files below the folder `tests` that the changed files can affect."""
    paths = {PurePosixPath(each) for each in files | changed}
    existing = {path for path in paths if _is_test(path, tests) and (root / path).exists()}
    if changed & SETTINGS:
        return existing
    if not changed:
        return set()
    users = _users(_Checkout(root, paths))
    return _reach(users, map(PurePosixPath, changed)) & existing


def _is_test(path, tests):
    return path.is_relative_to(tests) and path.match("test_*.py")


def _users(checkout):
    users = defaultdict(list)
    for path in checkout.paths:
        for user, used in checkout.uses_of(path):
            users[used].append(user)
    return users


def _reach(users, changed):
    """Return the changed files, and all that uses them, however indirectly."""
    reached = set()
    pending = [Use(how, path) for path in changed for how in How]
    while pending:
        use = pending.pop()
        if use not in reached:
            reached.add(use)
            pending.extend(users[use])
    return {use.path for use in reached}


class _Checkout:
    """Resolves names to files. It includes the deleted ones, because their users are affected."""

    def __init__(self, root, paths):
        self.root = root
        self.paths = paths
        self.packages = {path.parent for path in paths if path.name == "__init__.py"} - {TOP}
        self.products = {folder for folder in self.packages if folder.parent == TOP}
        self.by_text = {str(each): each for path in paths for each in (path, *path.parents[:-1])}
        self.by_name = defaultdict(list)
        self.modules = defaultdict(set)
        self.data_below = defaultdict(list)
        for path in paths:
            self.by_name[path.name].append(path)
            if path.suffix == ".py":
                self.modules[".".join(self.module_of(path))].add(path)
                self.modules[".".join(_dotted(path))].add(path)
            else:
                for folder in path.parents[:-1]:
                    self.data_below[folder].append(path)
        self.plugin_of = dict(self.fixtures_of_plugins())

    def fixtures_of_plugins(self):
        """Tests use the fixtures of the product's pytest plugins without importing them."""
        project = tomllib.loads((self.root / "pyproject.toml").read_text()).get("project", {})
        for module in project.get("entry-points", {}).get("pytest11", {}).values():
            for path in self.modules.get(module, ()):
                source = (self.root / path).read_text() if (self.root / path).exists() else ""
                yield from ((name, path) for name in re.findall(r"\bdef ([a-z]\w*)", source))

    def module_of(self, path):
        """pytest and scripts put the first folder that is no package on `sys.path`."""
        start = next(folder for folder in path.parents if folder not in self.packages)
        return _dotted(path.relative_to(start))

    def package_of(self, path):
        return self.module_of(path.with_name("__init__.py"))

    def uses_of(self, path):
        """Yield pairs of a user and what it uses."""
        whole = Use(How.RUN, path)
        # A file that names a folder of tests only reads them.
        member = Use(How.READ, path) if path.match("test_*.py") else whole
        for folder in path.parents[:-1]:
            yield Use(How.RUN, folder), member
        if str(path) in SETTINGS or not (self.root / path).is_file():
            return
        source = (self.root / path).read_bytes()
        if path.suffix == ".py":
            yield from self.uses_of_python(path, source)
        elif path.suffix == ".md" or source.startswith(b"#!"):
            yield from ((whole, used) for used in self.of_text(path, source))

    def uses_of_python(self, path, source):
        whole = Use(How.RUN, path)
        if path.match("test_*.py"):
            yield from ((whole, Use(How.RUN, each / "conftest.py")) for each in path.parents)
        try:
            found = mentions.of_python(source, self.package_of(path))
        except SyntaxError, ValueError:
            yield from ((whole, used) for used in self.of_text(path, source))
            return
        if path.name == "__init__.py":
            loaded = Use(How.LOAD, path)
            yield from ((loaded, used) for used in self.of_imports(found.imports_at_load))
        uses = {*self.of_imports(found.imports), *self.packages_above(path)}
        if str(path) not in TABLES:
            is_product = PurePosixPath(path.parts[0]) in self.products
            uses.update(self.of_module_names(path, found))
            uses.update((self.of_product if is_product else self.of_test_or_tool)(path, found))
        yield from ((whole, used) for used in uses)

    def packages_above(self, path):
        packages = (folder for folder in path.parents if folder in self.packages)
        return [Use(How.LOAD, folder / "__init__.py") for folder in packages]

    def module_in(self, name):
        """Return the longest start of a dotted name that is a module, and the remaining parts."""
        rest = []
        while name and name not in self.modules:
            name, _, last = name.rpartition(".")
            rest.insert(0, last)
        return self.modules.get(name, ()), rest

    def of_imports(self, names):
        for name in names:
            paths, rest = self.module_in(name)
            for path in paths:
                yield Use(How.RUN, path)
                if len(rest) > 1 and path.name == "__init__.py":  # A module that has moved.
                    yield Use(How.RUN, PurePosixPath(path.parts[0]))

    def of_module_names(self, path, found):
        """Programs in strings, and names for `import_module`, `-m`, `monkeypatch` or a setting."""
        package = ".".join(self.package_of(path))
        for string in found.strings:
            if "import " in string:
                yield from self.of_imports(mentions.imports_in(string))
        for word in mentions.words_in(" ".join(found.strings)):
            paths, rest = self.module_in(word)
            is_dotted = word.count(".") > len(rest)
            for module in paths:
                is_beside = module.parent == path.parent and module.name != "__init__.py"
                if is_dotted or is_beside:
                    yield Use(How.RUN, module)
            if "import_module" in found.identifiers:
                relative = self.modules.get(f"{package}.{word}", ())
                yield from (Use(How.RUN, each) for each in relative)

    def of_product(self, path, found):
        if "-m" in found.strings:
            yield from (Use(How.RUN, product / "__main__.py") for product in self.products)
        for name in found.strings | found.paths:
            if name.endswith(".py"):
                yield from self.at(path.parent, name)
        yield from (Use(How.READ, data) for data in self.data_of(path.parent))

    def data_of(self, package):
        """Templates and the like belong to the nearest package above them."""
        for data in self.data_below[package]:
            if next(each for each in data.parents if each in self.packages) == package:
                yield data

    def of_test_or_tool(self, path, found):
        if found.identifiers & RUNS_ANYTHING:
            yield from (Use(How.RUN, product) for product in self.products)
        for fixture in self.plugin_of.keys() & (found.identifiers | found.strings):
            yield Use(How.RUN, self.plugin_of[fixture])
        names = found.strings | found.paths
        if "subprocess" in found.identifiers:
            names = names | mentions.words_in(" ".join(found.strings))
        for name in names:
            yield from self.at(TOP, name)
            yield from self.ending_in(name)
        if "__file__" in found.identifiers:
            yield from (Use(How.READ, data) for data in self.data_below[path.parent])
            for name in names:
                yield from self.at(path.parent, name)
            for folder in path.parents:
                for name in found.paths:
                    yield from self.at(folder, name)
        for name in found.located_modules:
            yield from (Use(How.RUN, each.parent) for each in self.module_in(name)[0])

    def of_text(self, path, source):
        """Tests run scripts, and the commands and programs of pages."""
        text = source.decode(errors="replace")
        yield from self.of_imports(mentions.imports_in(text))
        if path.suffix != ".md" and re.search(r" \.[;\s]", text):
            yield from (Use(How.READ, each) for each in self.paths if each.suffix in CHECKED_SUFFIXES)
        for word in mentions.words_in(text):
            is_prose = path.suffix == ".md" and word.isalpha()  # Such as "tests" in a sentence.
            for used in self.at(TOP, word):
                if not is_prose or used.path in self.products:
                    yield used

    def at(self, folder, name):
        """The file or folder that a relative path means. A pattern means the folder that it searches."""
        if "*" in name:
            name = name.partition("*")[0].rpartition("/")[0]
        name = name.strip("/")
        if path := self.by_text.get(name if folder == TOP else f"{folder}/{name}"):
            yield Use(How.RUN, path)

    def ending_in(self, name):
        """The files that a path means whose start is in a variable."""
        if "." in name and not name.endswith("__init__.py"):
            for path in self.by_name.get(name.rpartition("/")[2], ()):
                if f"/{path}".endswith(f"/{name.lstrip('/')}"):
                    yield Use(How.RUN, path)


def _dotted(path):
    return path.parent.parts if path.name == "__init__.py" else path.with_suffix("").parts
