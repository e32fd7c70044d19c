"""Renders the templates of the HTML reports, which escape every value that they are given."""

from functools import cache

from jinja2 import Environment, PackageLoader, StrictUndefined

from raftq.base.text.display import escape
from raftq.past.accounting import balance


def render(template: str, **values: object) -> str:
    """Render a file of the folder `templates`."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("raftq.spark"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["grouped"] = _grouped
    environment.filters["visible"] = escape
    environment.filters["balance_rows"] = balance.table_rows
    environment.tests["numeric_in_balance"] = balance.is_numeric
    return environment


def _grouped(cell: int | str) -> str:
    """Put thousands separators into a whole number. Other text stays."""
    return f"{int(cell):,}" if str(cell).isdecimal() else str(cell)
