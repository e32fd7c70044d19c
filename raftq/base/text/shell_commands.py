"""Writes the shell commands that messages suggest, so that pasting one does only what it says.

Names and ids in a command may have been chosen by another user. A quoted word stays on one line, and is
unchanged by the escaping of a terminal or a page. It has no backtick, because messages put commands in those.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final

from raftq.base.text.display import is_plain

_END_OF_OPTIONS: Final = " -- "
_FRAGILE: Final = re.compile(r"[`\\]| [ -]")
"""What could end a command in a message, escape a quote in some shells, be folded, or look like an option."""
_PLAIN: Final = re.compile(r"[\w@%+=:,./-]", re.ASCII)
_NO_ARGUMENT_HAS: Final = re.compile("[\x00\ud800-\udfff]")


def quoted(word: str) -> str:
    """Return one shell word with this text."""
    if _is_shown_as_it_is(word) and not _FRAGILE.search(word):
        return shlex.quote(word)
    # A shell would cut the word at a NUL, and the rest could be the name of something else.
    word = _NO_ARGUMENT_HAS.sub(lambda found: ascii(found[0])[1:-1], word)
    return f"$'{''.join(map(_escaped, word))}'"


def _is_shown_as_it_is(word: str) -> bool:
    return word.isprintable() and is_plain(word)


def _escaped(character: str) -> str:
    if _PLAIN.match(character):
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode())


def joined(words: Iterable[str]) -> str:
    """Return a command line with these words. The caller knows that no name among them begins with a dash."""
    return " ".join(map(quoted, words))


def standalone(words: Iterable[str]) -> str:
    """Like `joined`, for a command outside any message. It may keep backticks, so that `dash` runs it too."""
    return " ".join(shlex.quote(word) if _is_shown_as_it_is(word) else quoted(word) for word in words)


def raftq_command(command: str, *names: str, options: Iterable[str] = ()) -> str:
    """Return a command of raftq. `command` is shell text, and `names` are its positional arguments."""
    if any(name.startswith("-") for name in names):
        words = [*options, "--", *names]
    else:
        words = [*names, *options]
    return f"raftq {command} {joined(words)}".rstrip()


def with_options(command: str, options: Iterable[str]) -> str:
    """Add options to a command. After its `--`, they would count as names."""
    start, separator, names = command.partition(_END_OF_OPTIONS)
    return " ".join([start, *map(quoted, options)]) + separator + names


def queue_command(action: str, queue: str, *options: object) -> str:
    """Return `raftq queue ACTION QUEUE OPTIONS`."""
    return raftq_command(f"queue {action}", queue, options=map(str, options))
