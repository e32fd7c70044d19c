"""The MkDocs hook that renders code blocks inside lists."""

import re
import textwrap

NESTED_FENCE = re.compile(r"^    ```\w*\n(.*?)^    ```$", re.MULTILINE | re.DOTALL)


def on_page_markdown(markdown: str, **_context: object) -> str:
    """Turn each fenced block in a list item into an indented block.

    Python-Markdown knows fences only at the margin, and would join a step's commands into one line.
    """
    return NESTED_FENCE.sub(lambda fence: textwrap.indent(fence[1], "    "), markdown)
