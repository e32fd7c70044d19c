"""Bounds the memory that one gateway process uses for request bodies and for responses.

Each of the two has a budget of bytes. A request reserves part of it (a claim) for its owner: a user and a queue.

Rules:

1. A user may take three quarters of what other users leave, and a queue half of what other queues leave.
   So neither can take all, however many connections it has.
2. An owner that is below its share may add a claim of any size. Otherwise a large message would wait forever.
3. Small requests and responses are not counted, so deletes and small messages always pass.
4. A response counts until its client has read it.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raftq.base.limits import KIB, MIB
from raftq.errors import Busy

REQUEST_BYTES_MAX: Final = 88 * MIB
"""The bodies of open requests. Each has several copies, which the Helm chart's request for memory covers."""
RESPONSE_BYTES_MAX: Final = 36 * MIB
SMALL_BYTES: Final = 8 * KIB
_CHUNK_BYTES: Final = 64 * KIB


def overloaded() -> Busy:
    return Busy("The gateway is overloaded; retry later.")


class MemoryOwner(NamedTuple):
    """Whom memory is charged to. `user` is None without a login, and `queue` is None where none is known."""

    user: str | None
    queue: str | None = None


class MemoryBudget:
    """A limit on bytes that owners share fairly, with a wait queue."""

    def __init__(self, limit: int) -> None:
        self.used = 0
        self._limit = limit
        self._used_by = Counter[MemoryOwner]()
        self._waiting: dict[asyncio.Future[None], tuple[MemoryClaim, int]] = {}
        self._is_admitting = False

    def has_room(self, owner: MemoryOwner) -> bool:
        free = self._limit - self.used
        if self._used_by[MemoryOwner(owner.user)] >= 3 * free:
            return False
        return owner.queue is None or self._used_by[owner] < free

    def add(self, owner: MemoryOwner, size: int) -> None:
        """Charge bytes to an owner, or free them if `size` is negative."""
        self.used += size
        for each in {owner, MemoryOwner(owner.user)}:
            self._used_by[each] += size
            if not self._used_by[each]:
                del self._used_by[each]
        if size < 0 and self._waiting and not self._is_admitting:
            # Not at once, because the bytes may only be passing from one claim to another.
            self._is_admitting = True
            asyncio.get_running_loop().call_soon(self._admit)

    async def reserve(self, claim: "MemoryClaim", size: int, *, seconds: float) -> bool:
        """Wait until the claim can have this size, first come first served. Return False after `seconds`."""
        if size <= SMALL_BYTES or (not self._is_admitting and self.has_room(claim.owner)):
            claim.resize(size)
            return True
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[admitted] = (claim, size)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await admitted
        finally:
            del self._waiting[admitted]
        return not admitted.cancelled()

    def _admit(self) -> None:
        self._is_admitting = False
        for admitted, (claim, size) in self._waiting.items():
            if not admitted.done() and self.has_room(claim.owner):
                claim.resize(size)
                admitted.set_result(None)


class MemoryClaim:
    """One request's reservation in a budget. Its `owner` may be changed while it is empty."""

    __slots__ = ("budget", "owner", "size")

    def __init__(self, budget: MemoryBudget, owner: MemoryOwner) -> None:
        self.budget = budget
        self.owner = owner
        self.size = 0

    def resize(self, size: int) -> None:
        """Reserve `size` bytes, even beyond the owner's share. A small size counts as none (rule 3)."""
        counted_bytes = size if size > SMALL_BYTES else 0
        if counted_bytes != self.size:
            self.budget.add(self.owner, counted_bytes - self.size)
            self.size = counted_bytes

    def try_resize(self, size: int) -> bool:
        """Reserve `size` bytes and return True if the owner is below its share. Otherwise reserve none."""
        if size > max(self.size, SMALL_BYTES):
            self.release()
            if not self.budget.has_room(self.owner):
                return False
        self.resize(size)
        return True

    def release(self) -> None:
        self.resize(0)


class GatewayMemory:
    """The budgets of one worker."""

    def __init__(self) -> None:
        self.requests = MemoryBudget(REQUEST_BYTES_MAX)
        self.responses = MemoryBudget(RESPONSE_BYTES_MAX)


class _CountedResponse(Response):
    """A response that is written only as fast as it is read, and then releases its claim."""

    def __init__(self, response: Response, claim: MemoryClaim) -> None:
        super().__init__(response.body, response.status_code)
        self.raw_headers = response.raw_headers
        self._claim = claim

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        head = {"status": self.status_code, "headers": self.raw_headers}
        try:
            await send({"type": "http.response.start", **head})
            for start in range(0, len(self.body), _CHUNK_BYTES):
                chunk = self.body[start : start + _CHUNK_BYTES]
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
            # uvicorn waits for a full transport before each write, so this waits for the last chunk.
            await send({"type": "http.response.body"})
        finally:
            self._claim.release()


def counted(response: Response, claim: MemoryClaim) -> Response:
    """Return the response in a form that holds the claim until it is read (rule 4)."""
    claim.resize(len(response.body))
    return _CountedResponse(response, claim) if claim.size else response
