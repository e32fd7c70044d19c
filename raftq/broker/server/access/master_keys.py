"""Stores and replicates the master keys, from which the secrets of SQS-style access keys are derived.

Verifying a signature needs the secret itself, and auditors can read the metadata log. So the log has
only a fingerprint, and the master keys live in a file of their own that nodes copy from each other.
The file also keeps, under its id, the token with which the shards of a federation's registry call each other.
Nothing derives from that.
"""

import hmac
from base64 import b32encode
from contextlib import suppress
from hashlib import sha256
from typing import Final

from raftq.base.env.entropy import secure_bytes
from raftq.base.observability.logs import logger
from raftq.base.security.account_rows import AccessKeyRow
from raftq.base.security.scram import TOKEN_ID
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, Corrupted, InvalidArgument, RaftqError, StorageFull
from raftq.log.storage import small_file

_log = logger("raftq.server")

FILE: Final = "master-keys"


def _fingerprint(key: bytes) -> str:
    return sha256(key).hexdigest()[:32]


class MasterKeys:
    """This node's master keys, which are never removed.

    There is one key, unless several nodes created their first at the same time.
    """

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._keys: dict[str, bytes] = {}
        disk = context.environment.disk
        try:
            if FILE in disk.names("") and (stored := small_file.load(disk, FILE)):
                self._keys = cbor.decode(stored)
        except (Corrupted, OSError) as error:
            if isinstance(error, OSError) and len(context.host.identity.members) == 1:
                raise  # No peer has the keys, and the next new one would overwrite them.
            _log.warning("cannot read the master keys; asking other nodes", error=str(error))

    def __contains__(self, fingerprint: str) -> bool:
        return fingerprint in self._keys

    @serves(ops.EXCHANGE_MASTER_KEYS)
    async def _merge(self, _call: ServerCall, fields: ops.MasterKeys) -> ops.MasterKeys:
        self._store(fields["keys"])
        return {"keys": self._keys}

    def _store(self, keys: dict[str, bytes]) -> None:
        merged = keys | self._keys
        if merged != self._keys:
            try:
                small_file.save(self._context.environment.disk, FILE, cbor.encode(merged))
            except OSError as error:
                raise StorageFull(f"cannot store a master key: {error}") from error
            self._keys = merged

    async def exchange(self) -> int:
        """Share keys with every reachable peer; returns how many nodes have stored ours."""
        holders = 1
        for node in list(self._context.host.links.up()):
            with suppress(RaftqError):
                fields = ops.EXCHANGE_MASTER_KEYS(keys=self._keys)
                self._store((await self._calls.peer(node, fields))["keys"])
                holders += 1
        return holders

    async def durable(self) -> str:
        """The fingerprint of a key that a majority has stored. Raises: Busy, StorageFull."""
        if all(map(TOKEN_ID.fullmatch, self._keys)):
            key = secure_bytes(32)
            self._store({_fingerprint(key): key})
        fingerprint = min(self._keys)  # Hexadecimal digits sort before a token's id.
        await self._replicate("creating an access key")
        return fingerprint

    async def _replicate(self, purpose: str) -> None:
        if 2 * await self.exchange() <= len(self._context.host.identity.members):
            raise Busy(f"{purpose} needs a majority of the nodes")

    async def add_token(self, token: str) -> None:
        """Store a token on a majority. Raises: Busy, StorageFull."""
        self._store({token.partition(".")[0]: token.encode()})
        await self._replicate("storing the registry's token")

    async def token(self, token_id: str) -> str:
        """Return a stored token, fetching it from the peers if necessary. Raises: Busy."""
        if token_id not in self._keys:
            await self.exchange()
        if token_id not in self._keys:
            raise Busy("no reachable node has the registry's token; repeat `raftq federation shard add`")
        return self._keys[token_id].decode()

    def select(self, fingerprints: list[str]) -> dict[str, bytes]:
        """Return those of the keys that this node has, for a backup."""
        return {each: self._keys[each] for each in fingerprints if each in self._keys}

    async def add(self, keys: dict[str, bytes]) -> None:
        """Store keys from a backup on a majority. Raises: Busy, InvalidArgument, StorageFull."""
        if any(_fingerprint(key) != fingerprint for fingerprint, key in keys.items()):
            raise InvalidArgument("a master key does not match its fingerprint")
        self._store(keys)
        await self.durable()

    async def secret(self, row: AccessKeyRow) -> str:
        """Derive an access key's secret. Raises: Busy if no reachable node has its master key."""
        if row.master not in self._keys:  # `master` is the fingerprint of its master key.
            await self.exchange()
        if row.master not in self._keys:
            raise Busy(f"no reachable node has the secret of {row.id}; create a new access key")
        digest = hmac.digest(self._keys[row.master], f"{row.id}/{row.revision}".encode(), "sha256")
        return b32encode(digest).decode()[:40]
