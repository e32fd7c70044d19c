"""Finds the user who signed an SQS request, and limits what failed attempts cost the cluster.

Looking up a signing key takes a quorum read. Behind a load balancer all clients share one address, so
an address with too many failures is not blocked: it only loses the lookups that are unlikely to succeed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from async_lru import alru_cache
from starlette.requests import Request

from raftq.base.env.clock import RealClock
from raftq.base.observability.logs import logger
from raftq.base.observability.repeats import LogRateLimiter
from raftq.base.security.rate import FailureLimit
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.sqs.signature import PublicAddress, Signature

FAILURE_BURST: Final = 100
FAILURES_PER_SECOND: Final = 10
_VERIFIED_MAX: Final = 20_000
_KEY_LIST_SECONDS: Final = 2.0
RECHECK_SECONDS: Final = 0.5

_log = logger("raftq.gateway")


class Authenticator:
    """Verifies the requests of one worker."""

    def __init__(self, clients: GatewayClients, region: str, public_url: str | None) -> None:
        self._clients = clients
        self._public = PublicAddress(public_url)
        self._region = region
        self._now = RealClock().monotonic
        self._failures = FailureLimit(FAILURES_PER_SECOND, FAILURE_BURST)
        self._repeats = LogRateLimiter()
        self._verified: dict[tuple[str, str], None] = {}
        """Access key ids and regions of correctly signed requests."""
        self._key_ids = alru_cache(ttl=_KEY_LIST_SECONDS)(self._list_key_ids)

    async def _list_key_ids(self) -> frozenset[str]:
        return frozenset(key.id for key in await self._clients.own.list_access_keys())

    async def verify(
        self, request: Request, signature: Signature, read: Callable[[str], Awaitable[bytes]]
    ) -> tuple[str, bytes]:
        """Verify the signature, and return the user and the body, read only for a known key. Raises: SqsError."""
        host = request.client.host if request.client else ""
        scope = (signature.access_key_id, signature.region)
        key = None
        if (
            scope in self._verified
            or not self._failures.wait(host, self._now())
            or (signature.region == self._region and scope[0] in await self._key_ids())
        ):
            key = await self._clients.signing_key(*signature[:3])
            error = SqsError("InvalidClientTokenId", "The access key does not exist.")
        else:
            error = _throttled()
        if key is None:
            raise self._failed(host, error)
        body = await read(key.user)
        try:
            signature.verify(key.key, request, body, self._public)
        except SqsError as mismatch:
            raise self._failed(host, mismatch) from None
        self._verified[scope] = None
        if len(self._verified) > _VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        return key.user, body

    def _failed(self, host: str, error: SqsError) -> SqsError:
        now = self._now()
        if self._failures.wait(host, now):
            error = _throttled()
        else:
            self._failures.failed(host, now)
        if (suppressed := self._repeats.due((host, error.name), now=now)) is not None:
            _log.warning("authentication failed", client=host, code=error.name, suppressed=suppressed)
        return error

    async def is_valid(self, signature: Signature | None) -> bool:
        """Whether the access key still exists; None stands for a request to a cluster without users."""
        return signature is None or await self._clients.signing_key(*signature[:3]) is not None

    async def revoked(self, signature: Signature) -> None:
        """Return when the access key has been deleted, or cannot be checked."""
        with suppress(RaftqError):
            while await self.is_valid(signature):  # noqa: ASYNC110
                await asyncio.sleep(RECHECK_SECONDS)


def _throttled() -> SqsError:
    return SqsError("RequestThrottled", "Too many failed signatures from this address; check the access key.")
