"""Stores the deduplication tokens of unique tasks in the result log, for `unique.py`.

A *token* is the dedup id of the latest job with some `unique` value, plus facts about its call. A later call
reuses the token to be coalesced into that job.

A token's body is its text and the layout of its call's arguments. All else is in headers.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from raftq.base.reserved_names import (
    UNIQUE_NAMES_HEADER,
    UNIQUE_PARAMETERS_HEADER,
    UNIQUE_TERMS_HEADER,
    UNIQUE_TYPES_HEADER,
)
from raftq.base.task_groups import together
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.errors import Conflict
from raftq.jobs.absorbing import UniqueCallProperties
from raftq.jobs.calls.format import Call, argument_names, other_parameters
from raftq.jobs.core.arguments import judge_call
from raftq.jobs.definitions import TaskDefinition

_LAYOUT_BYTES_MAX: Final = 4_096


class UniqueToken(NamedTuple):
    """The dedup id of a unique job, and what is known of the call that has made the job."""

    text: str
    written_at: float
    layout: str
    """JSON with the number of positional arguments and the names of the others; "" if they are too many."""
    terms: UniqueCallProperties | None
    """None if the sender has not noted them."""
    types: str
    """A digest of the arguments' annotations; "" for plain JSON, or if the sender did not note them."""
    argument_names: tuple[str, ...]
    """The names of the first positional arguments, if the sender has noted them."""
    parameter_digests: tuple[str, ...]
    """The call's `other_parameters`. They are digests, because headers are not encrypted."""

    def fits(self, task: TaskDefinition, new_call: Call) -> bool:
        """Return whether this version of the task could run the token's job."""
        if task.is_remote:
            return not _has_classes(new_call) or self.types == _types_of(new_call, task)
        if not self.layout:
            return not _has_classes(new_call)
        positional, names = json.loads(self.layout)
        call = Call(
            task=task.name,
            args=[None] * positional,
            kwargs=dict.fromkeys(names),
            argument_names=list(self.argument_names),
            other_parameters=self._other_parameters(task),
        )
        if judge_call(task, call).wait_reason:
            return False
        if not self.types:
            return not _has_classes(new_call)
        return self.types == task.types_digest(call)

    def _other_parameters(self, task: TaskDefinition) -> list[str]:
        """Return the names behind the digests. One that this version has lost becomes "*", which it cannot match."""
        own = (*task.parameters.positional, *task.parameters.by_name)
        names = {_digest(self.text, name): name for name in own}
        return [names.get(digest, "*") for digest in self.parameter_digests]


def _digest(token_text: str, parameter: str) -> str:
    return hashlib.sha256(f"{token_text} {parameter}".encode()).hexdigest()[:8]


def new_token(call: Call, terms: UniqueCallProperties, task: TaskDefinition, now: float) -> UniqueToken:
    """Return the token for a job of this call."""
    assert call.id is not None
    layout = json.dumps([len(call.args), list(call.kwargs)])
    if len(layout) > _LAYOUT_BYTES_MAX:
        layout = ""
    others = tuple(_digest(call.id, name) for name in other_parameters(call))
    types = _types_of(call, task)
    return UniqueToken(call.id, now, layout, terms, types, tuple(argument_names(call)), others)


def _types_of(call: Call, task: TaskDefinition) -> str:
    """Return the `types` of a token. The sender of a remote task knows only its values' classes."""
    if not task.is_remote:
        return task.types_digest(call) if call.typed_arguments or call.hinted_arguments else ""
    if not _has_classes(call):
        return ""
    digests = [shape["digest"] for shape in call.shapes or ()]
    return hashlib.sha256(ascii(digests).encode()).hexdigest()[:16]


def _has_classes(call: Call) -> bool:
    """Whether an argument may be of a class that a deploy can change. A `UUID`, for one, is text."""
    places = [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]
    values = [call.args[each] if isinstance(each, int) else call.kwargs[each] for each in places]
    return not all(isinstance(value, str) for value in values)


class TokenHistory(NamedTuple):
    """The latest tokens under one key of the log, and that key's version."""

    newest_first: list[UniqueToken]
    version: int | None


class TokenLog:
    """Reads and appends tokens. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], name: str) -> None:
        self._client = client
        self._name = name

    async def read(self, key: bytes, limit: int) -> TokenHistory:
        found = await self._client.read_key(self._name, key, limit=limit, reverse=True)
        return TokenHistory([_token_in(message) for message in found.messages], found.version)

    async def append(self, key: bytes, token: UniqueToken, *, after: TokenHistory | None) -> None:
        """Append a token. Raises: Conflict if the key has a token that is newer than `after`."""
        await self._append({key: token}, None if after is None else {key: after.version})

    async def append_many(
        self, tokens: Mapping[bytes, UniqueToken], *, after: Mapping[bytes, TokenHistory], partitions: int
    ) -> set[bytes]:
        """Append each token whose key has none that is newer than its history, and return those keys."""
        if partitions == 1:
            groups = [dict(tokens)]
        else:  # An append goes to one partition. The client lets those of a partition share a commit.
            groups = [{key: token} for key, token in tokens.items()]
        appends = (self._append_unraced(each, after) for each in groups)
        return {key for keys in await together(appends) for key in keys}

    async def _append_unraced(
        self, tokens: dict[bytes, UniqueToken], after: Mapping[bytes, TokenHistory]
    ) -> list[bytes]:
        """Append the tokens, drop those whose keys another sender has changed, and return the stored keys.

        A conflict stores nothing, and gives every key's version. So each try leaves out at least one key.
        """
        while tokens:
            expected = {key: after[key].version for key in tokens}
            try:
                await self._append(tokens, expected)
            except Conflict as conflict:
                versions = conflict.versions
                tokens = {key: tokens[key] for key in tokens if versions[key] == expected[key]}
            else:
                break
        return list(tokens)

    async def _append(self, tokens: Mapping[bytes, UniqueToken], expected: Mapping[bytes, int | None] | None) -> None:
        await self._client.append(
            self._name,
            [f"{token.text} {token.layout}".encode() for token in tokens.values()],
            keys=list(tokens),
            headers=[_headers_of(token) for token in tokens.values()],
            expected_versions=expected,
        )


def _headers_of(token: UniqueToken) -> dict[str, str]:
    return {
        UNIQUE_TERMS_HEADER: msgspec.json.encode(token.terms).decode(),
        UNIQUE_TYPES_HEADER: token.types,
        UNIQUE_NAMES_HEADER: " ".join(token.argument_names),
        UNIQUE_PARAMETERS_HEADER: " ".join(token.parameter_digests),
    }


def _token_in(message: BaseMessage) -> UniqueToken:
    text, _, layout = message.body.decode().partition(" ")
    header = message.headers.get(UNIQUE_TERMS_HEADER)
    terms = msgspec.json.decode(header, type=UniqueCallProperties) if isinstance(header, str) else None
    types = str(message.headers.get(UNIQUE_TYPES_HEADER, ""))
    names = str(message.headers.get(UNIQUE_NAMES_HEADER, "")).split()
    others = str(message.headers.get(UNIQUE_PARAMETERS_HEADER, "")).split()
    return UniqueToken(text, message.timestamp, layout, terms, types, tuple(names), tuple(others))
