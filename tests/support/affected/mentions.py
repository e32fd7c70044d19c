"""Reads what one file imports and names. It does not know which of those names exist."""

import ast
import re
import warnings
from dataclasses import dataclass, field

_PLAIN_IMPORT = re.compile(r"\bimport +([\w.]+)")
_FROM_IMPORT = re.compile(r"\bfrom +([\w.]+) +import +(\([^)]*|[\w, ]+)")
_WORD = re.compile(r"[\w./-]+")


@dataclass
class Mentions:
    """What a file refers to. `from a import b` gives the import `a.b`."""

    imports: set[str] = field(default_factory=set)
    imports_at_load: set[str] = field(default_factory=set)
    strings: set[str] = field(default_factory=set)
    paths: set[str] = field(default_factory=set)
    """The constant parts of expressions such as `ROOT / "a" / "b"`, joined."""
    identifiers: set[str] = field(default_factory=set)
    located_modules: set[str] = field(default_factory=set)
    """The modules whose `__file__` or `__path__` the file reads."""


def words_in(text):
    return {word.strip("./") for word in _WORD.findall(text)}


def imports_in(text):
    """Find the imports of a program that is part of a string or a page."""
    imports = set(_PLAIN_IMPORT.findall(_FROM_IMPORT.sub("", text)))
    for module, names in _FROM_IMPORT.findall(text):
        imports.update(f"{module}.{name}" for name in re.findall(r"\w+", names))
    return imports


def of_python(source, package):
    """Raise `SyntaxError` or `ValueError` if the source cannot be parsed."""
    with warnings.catch_warnings(action="ignore"):
        tree = ast.parse(source)
    reader = _Reader(package)
    reader.visit(tree)
    return reader.finish()


class _Reader(ast.NodeVisitor):
    def __init__(self, package):
        self.package = package
        self.found = Mentions()
        self.is_loading = True
        self.imported_as = {}
        self.located = set()
        self.bound_packages = set()
        self.variables = set()

    def finish(self):
        self.found.identifiers |= self.variables
        # After `import a.b`, a file can use any name of `a`.
        self.found.imports |= self.bound_packages & self.variables
        for expression in self.located:
            first, dot, rest = expression.partition(".")
            self.found.located_modules.add(self.imported_as.get(first, first) + dot + rest)
        return self.found

    def generic_visit(self, node):
        """Skip operators and contexts. They are a third of all nodes, and name nothing."""
        for child in ast.iter_child_nodes(node):
            if child._fields:
                self.visit(child)

    def add_import(self, name):
        self.found.imports.add(name)
        self.found.identifiers.update(name.split("."))
        if self.is_loading:
            self.found.imports_at_load.add(name)

    def visit_Import(self, node):
        for alias in node.names:
            self.add_import(alias.name)
            if alias.asname:
                self.imported_as[alias.asname] = alias.name
            else:
                self.bound_packages.add(alias.name.partition(".")[0])

    def visit_ImportFrom(self, node):
        parents = self.package[: len(self.package) - node.level + 1] if node.level else ()
        module = ".".join(filter(None, (*parents, node.module)))
        for alias in node.names:
            self.add_import(f"{module}.{alias.name}")
            self.imported_as[alias.asname or alias.name] = f"{module}.{alias.name}"

    def visit_deferred(self, node):
        was_loading, self.is_loading = self.is_loading, False
        self.generic_visit(node)
        self.is_loading = was_loading

    def visit_FunctionDef(self, node):
        self.visit_deferred(node)

    def visit_AsyncFunctionDef(self, node):
        self.visit_deferred(node)

    def visit_If(self, node):
        if getattr(node.test, "id", None) == "TYPE_CHECKING" and not node.orelse:
            self.visit_deferred(node)
        else:
            self.generic_visit(node)

    def visit_Expr(self, node):
        if not isinstance(node.value, ast.Constant):  # A docstring runs nothing.
            self.visit(node.value)

    def visit_Call(self, node):
        if not _loads_nothing(node.func):
            self.generic_visit(node)

    def visit_Constant(self, node):
        if isinstance(node.value, str):
            self.found.strings.add(node.value)

    def visit_Name(self, node):
        self.variables.add(node.id)

    def visit_arg(self, node):
        self.found.identifiers.add(node.arg)
        self.generic_visit(node)

    def visit_Attribute(self, node):
        self.found.identifiers.add(node.attr)
        if node.attr in ("__file__", "__path__"):
            self.located.add(ast.unparse(node.value))
        self.visit(node.value)

    def visit_BinOp(self, node):
        parts = []
        while _appends_a_constant(node):
            parts.insert(0, node.right.value)
            node = node.left
        if parts:
            self.found.paths.add("/".join(parts))
            self.visit(node)
        else:
            self.generic_visit(node)


def _loads_nothing(function):
    """`logging.getLogger` and `sys.modules.get` take a module's name, but do not use the module."""
    match function:
        case ast.Attribute(attr="getLogger") | ast.Attribute(ast.Attribute(attr="modules"), "get"):
            return True
    return False


def _appends_a_constant(node):
    is_division = isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div)
    return is_division and isinstance(getattr(node.right, "value", None), str)
