"""End-to-end encryption of bodies and errors: producers encrypt ("seal"), consumers decrypt ("open").

Each body is encrypted separately, so that a message can be delivered, dead-lettered and forwarded
alone. Nodes never have a key. Destroying a key erases its messages in every replica and backup,
while the hash chain over the stored bytes still verifies.

    sealed body = u8 format | 4 bytes key id | 24 bytes nonce | ciphertext | 16 bytes tag

The cipher is XAES-256-GCM (https://c2sp.org/XAES-256-GCM): the first half of the nonce derives a
subkey, and the second half is the AES-GCM nonce. Random nonces are therefore safe for any number of
producers. A client takes the second half from the operating system for every message, and reuses
the first for `_MESSAGES_PER_KEY` messages.

Rules:

1. Message keys, headers, times and sizes are not encrypted: ordering and routing need them.
2. A queue's first key encrypts, and all keys of all queues decrypt. So a key is rotated by putting
   a new one first, and dead letters are readable in any queue. A client that serves other users has
   `ScopedKeys`, which decrypt only the messages of their own queue and its dead letters.
3. A queue that an SQS gateway created can switch encryption on and off, so it holds plain bodies and
   encrypted ones. The latter start with `MARK`. Dead letters and copies take them to other queues,
   where a client decrypts those whose key it has. While encryption is on, every sender encrypts and marks.
4. An error is as secret as its body, because exceptions quote data. So the reason of a nack is encrypted too
   (`raftq.base.failure_texts` has the form), also where a dead letter carries it in a header.
5. The cryptography package comes with the extra `security`, and is imported when a key is given.
"""

import hmac
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from importlib import import_module
from typing import Any, Final, Protocol

from raftq.base import failure_texts, worker_errors
from raftq.base.batch import decode_headers, encode_headers
from raftq.base.connection_variables import KEY_BYTES
from raftq.base.env import Entropy
from raftq.base.env.entropy import secure_bytes
from raftq.base.queue_options import ENCRYPTION_MARK
from raftq.base.reserved_names import DEAD_ERROR_HEADER
from raftq.base.wire import operations as ops
from raftq.errors import AccessDenied, InvalidArgument, NotInstalled, ProtocolError

FORMAT: Final = 1
OVERHEAD_BYTES: Final = 45
"""How many bytes encryption adds to a body."""
MARK: Final = ENCRYPTION_MARK
MARKED_OVERHEAD_BYTES: Final = len(MARK) + OVERHEAD_BYTES

_ID_BYTES: Final = 4
_HALF_BYTES: Final = 12
_HEAD_BYTES: Final = 1 + _ID_BYTES + 2 * _HALF_BYTES
_CIPHERS_MAX: Final = 1_000
_CANDIDATES_MAX: Final = 500
_MESSAGES_PER_KEY: Final = 1 << 24
"""Per derived key; AES-GCM allows 2**32 random nonces."""
_ERROR_BYTES_MAX: Final = failure_texts.SEALED_BYTES_MAX - OVERHEAD_BYTES
_CLASS_NAME: Final = re.compile(rf"([A-Z]\w{{0,{failure_texts.CLASS_NAME_MAX - 1}}})(?:: |\Z)", re.ASCII)
_DEAD_ERROR_NAME: Final = DEAD_ERROR_HEADER.encode()

NO_KEY: Final = b""
"""In place of a key id: the errors are secret, but no one key is right for them, so only their class is stored."""

Keys = Mapping[str, bytes | Sequence[bytes]]
"""By queue name, a key or a list of keys, newest first. "*" covers any other encrypted queue."""
Seal = Callable[[bytes], bytes]
Open = Callable[[bytes], bytes]
Call = Callable[[ops.Call[ops.Sources]], Awaitable[ops.Sources]]
"""Sends a CONTROL request."""


class QueueFacts(Protocol):
    """The properties of a queue that decide how its bodies are decrypted. `QueueInfo` has them."""

    @property
    def name(self) -> str: ...
    @property
    def is_encrypted(self) -> bool: ...
    @property
    def may_hold_marked(self) -> bool: ...


class _Decryptable(Protocol):
    """A message whose body is as its queue stores it."""

    body: bytes

    @property
    def headers(self) -> dict[str, Any]: ...


class ExceptionText(str):
    """The text of an exception as the reason of a nack. It knows the class, which is not encrypted."""

    __slots__ = ("class_name",)
    class_name: str

    @classmethod
    def of(cls, error: BaseException) -> "ExceptionText":
        text = cls(str(error) or type(error).__name__)
        text.class_name = type(error).__name__
        return text


class ScopedKeys(dict[str, list[bytes]]):
    """Keys that each decrypt only their own queue, for a client that serves other users, such as a gateway.

    Otherwise a user could copy another queue's ciphertext into their own and have it decrypted.
    """

    async def sources_of(self, queue: str, call: Call) -> list[str]:
        """Return the queues with a key here whose dead letters can end up in `queue`."""
        names = [name for name in self if name not in {queue, "*"}]
        found: list[str] = []
        for start in range(0, len(names), _CANDIDATES_MAX):
            candidates = ",".join(names[start : start + _CANDIDATES_MAX])
            reply = await call(ops.DEAD_LETTER_SOURCES(name=queue, candidates=candidates))
            found += reply["sources"]
        return found


class Keyring:
    """One client's encryption keys."""

    def __init__(self, keys: Keys | None, entropy: Entropy) -> None:
        """Validate the keys. Raises: InvalidArgument, NotInstalled."""
        self._entropy = entropy
        self._keys: dict[bytes, bytes] = {}
        self._sealing: dict[str, bytes] = {}
        self._ids: dict[str, set[bytes]] = {}
        self._plain: set[str] = set()
        self._scoped = keys if isinstance(keys, ScopedKeys) else None
        self._seals: dict[bytes, Seal] = {}
        self._ciphers: dict[bytes, Any] = {}
        """By key id and first half of a nonce."""
        if not isinstance(keys, Mapping | None):
            raise InvalidArgument("encryption_keys must map queue names to keys: {'orders': key}")
        for position, (queue, given) in enumerate((keys or {}).items(), 1):
            some: list[Any] = [given]
            if isinstance(given, Iterable) and not isinstance(given, bytes):
                some = list(given)
            if not some or any(type(key) is not bytes or len(key) != KEY_BYTES for key in some):
                # The name is left out: with name and key swapped, it is the secret.
                raise InvalidArgument(
                    f"entry {position} of encryption_keys must map a queue name to a key of {KEY_BYTES} random bytes"
                )
            self._sealing[queue] = _id(some[0])
            self._ids[queue] = {_id(key) for key in some}
            self._keys |= {_id(key): key for key in some}
        if self._keys:
            _library("ciphers.aead")

    def has(self, queue: str) -> bool:
        """Whether a key was given under this queue's name."""
        return queue in self._sealing

    def names(self) -> set[str]:
        return self._sealing.keys() - {"*"}

    def borrow(self, queue: str, lenders: Iterable[str]) -> None:
        """Encrypt a queue that has no key with that of "*", or else with the one that all `lenders` use.

        The queue then has a key, so a plain queue that replaces it gets nothing.
        """
        numbers = {self._sealing[name] for name in (["*"] if self.has("*") else lenders)}
        if len(numbers) == 1 and not self.has(queue):
            self._sealing[queue] = numbers.pop()

    def expect(self, queue: str, *, is_encrypted: bool) -> None:
        """Follow a caller that has checked a queue itself.

        A plain one then takes plaintext, whatever the keys. An encrypted one counts as having a key of its own, so
        a plain queue that replaces it gets nothing.
        """
        if is_encrypted:
            self._plain.discard(queue)
            self.borrow(queue, ())
        else:
            self._plain.add(queue)

    def sealer(self, queue: str, *, is_encrypted: bool, wants_marked: bool = False) -> Seal | None:
        """Return the function that encrypts bodies for a queue, or None if it is not encrypted.

        `wants_marked` says that SQS attributes ask for encryption (rule 3). A gateway marks those bodies itself.

        Raises: AccessDenied if the key is missing, or if the client has a key for a queue that is
        not encrypted: the cluster's metadata must not be able to turn encryption off.
        """
        if wants_marked and self._scoped is None:
            return self.marking_sealer(queue)
        if not is_encrypted:
            if self.has(queue) and queue not in self._plain:
                raise AccessDenied(
                    f"this client has a key for {queue!r}, which is not encrypted, and "
                    "refuses to send plaintext. Create the queue with encrypted=True, or "
                    "remove its key"
                )
            return None
        return self._seal_of(queue)

    def marking_sealer(self, queue: str) -> Seal:
        """Return the function that encrypts and marks each body that is not marked yet. Raises: AccessDenied."""
        return partial(_marked, self._seal_of(queue))

    def seal_marked(self, queue: str, body: bytes) -> bytes:
        """Encrypt a body for a queue that also holds plain ones. Raises: AccessDenied."""
        return MARK + self._seal_of(queue)(body)

    @staticmethod
    def is_marked(body: bytes) -> bool:
        return body.startswith(MARK)

    def open_marked(self, body: bytes) -> bytes:
        """Decrypt a result of `seal_marked`. Raises as `open` does."""
        return self.open(body[len(MARK) :])

    def digest(self, queue: str, text: str) -> str:
        """Return a hash that confirms no guess of the text without the queue's first key. Raises: AccessDenied."""
        secret = hmac.digest(b"raftq digest", self._keys[self._required_id(queue)], "sha256")
        return hmac.digest(secret, text.encode(), "sha256").hex()[:32]

    def _seal_of(self, queue: str) -> Seal:
        return self._seal_with(self._required_id(queue))

    def _required_id(self, queue: str) -> bytes:
        number = self._sealing_id(queue)
        if number is None:
            raise AccessDenied(
                f"the messages of {queue!r} are encrypted: give the client its key, encryption_keys={{{queue!r}: ...}}"
            )
        return number

    def _sealing_id(self, queue: str) -> bytes | None:
        return self._sealing.get(queue) or self._sealing.get("*")

    def _seal_with(self, number: bytes) -> Seal:
        found = self._seals.get(number)
        if found is None:
            found = self._seals[number] = self._new_seal(number)
        return found

    def _new_seal(self, number: bytes) -> Seal:
        cipher: Any = None
        head, count = b"", 0

        def seal(body: bytes) -> bytes:
            nonlocal cipher, head, count
            if count % _MESSAGES_PER_KEY == 0:
                half = self._entropy.bits(8 * _HALF_BYTES).to_bytes(_HALF_BYTES, "little")
                cipher, head = self._cipher(number, half), bytes([FORMAT]) + number + half
            count += 1
            other = secure_bytes(_HALF_BYTES)
            sealed: bytes = cipher.encrypt(other, body, None)
            return b"".join((head, other, sealed))

        return seal

    def error_key(self, queue: QueueFacts, bodies: Iterable[bytes]) -> bytes | None:
        """Return the id of the key for the errors of these stored bodies, or None if they are not secret.

        It is the queue's key. A consumer of dead letters may have only that of their source, and then uses it.
        """
        own = self._sealing_id(queue.name)
        if queue.is_encrypted and own:
            return own
        if not queue.is_encrypted:
            bodies = (body[len(MARK) :] for body in bodies if body.startswith(MARK))
        used = {body[1 : 1 + _ID_BYTES] for body in bodies} & self._keys.keys()
        if not used:
            return None
        return own or (used.pop() if len(used) == 1 else NO_KEY)

    def seal_error(self, key_id: bytes, error: str) -> str:
        """Return the form in which an error is stored. `key_id` is from `error_key`."""
        return _sealed_error(error, self._seal_with(key_id) if key_id in self._keys else lambda _: b"")

    def open_error(self, queue: str, error: str) -> str:
        """Return the text of a stored error, or only its class if this client lacks the key."""
        if self._scoped is None:
            return opened_error(error, self.open)
        allowed = self._ids.get(queue, set()) | self._ids.get("*", set())
        return opened_error(error, partial(self._open_scoped, queue, allowed))

    def may_decrypt(self, queue: QueueFacts) -> bool:
        """Return whether some of a queue's bodies may be encrypted, so that they need `opener`."""
        return queue.is_encrypted or bool(self._keys) or queue.may_hold_marked

    async def opener(self, queue: QueueFacts, call: Call, bodies: Iterable[bytes] | None = None) -> Open:
        """Return the function that decrypts `queue`, or just `bodies`. Only `ScopedKeys` make
        requests.

        Raises: RaftqError from `call`.
        """
        if self._scoped is None:
            return self.unscoped_opener(queue)
        if bodies is not None and not queue.is_encrypted:
            bodies = (body[len(MARK) :] for body in bodies if body.startswith(MARK))
        allowed = self._ids.get(queue.name, set()) | self._ids.get("*", set())
        if bodies is None or any(body[1 : 1 + _ID_BYTES] not in allowed for body in bodies):
            for source in await self._scoped.sources_of(queue.name, call):
                allowed |= self._ids.get(source, set())
        return self._for_queue(queue, partial(self._open_scoped, queue.name, allowed))

    def unscoped_opener(self, queue: QueueFacts) -> Open:
        """Like `opener`, for a client that does not have `ScopedKeys`."""
        return self._for_queue(queue, self.open)

    def _for_queue(self, queue: QueueFacts, open_body: Open) -> Open:
        if queue.is_encrypted:
            return open_body
        # In a native queue, the mark alone could be the start of a user's own binary body.
        known = tuple(MARK + bytes([FORMAT]) + number for number in self._keys)
        marks = MARK if queue.may_hold_marked else known
        return lambda body: open_body(body[len(MARK) :]) if body.startswith(marks) else body

    def _open_scoped(self, queue: str, allowed: set[bytes], sealed: bytes) -> bytes:
        number = sealed[1 : 1 + _ID_BYTES]
        if number in self._keys and number not in allowed:
            raise AccessDenied(
                f"the message is encrypted with key {number.hex()}, which belongs neither to "
                f"{queue!r} nor to one of its dead-letter sources"
            )
        return self.open(sealed)

    def open(self, sealed: bytes) -> bytes:
        """Decrypt. Raises: AccessDenied without the key, ProtocolError for a plain or altered body."""
        if len(sealed) < OVERHEAD_BYTES or sealed[0] != FORMAT:
            raise ProtocolError("the message is not encrypted, although its queue is")
        number, half = sealed[1 : 1 + _ID_BYTES], sealed[1 + _ID_BYTES : _HEAD_BYTES - _HALF_BYTES]
        if number not in self._keys:
            raise AccessDenied(
                f"the message is encrypted with key {number.hex()}, which this client does not have (encryption_keys)"
            )
        cipher = self._cipher(number, half)
        try:
            body: bytes = cipher.decrypt(sealed[_HEAD_BYTES - _HALF_BYTES : _HEAD_BYTES], sealed[_HEAD_BYTES:], None)
        except _library("exceptions").InvalidTag:
            raise ProtocolError("an encrypted message was changed in transit or in storage") from None
        return body

    def _cipher(self, number: bytes, half: bytes) -> Any:
        found = self._ciphers.get(number + half)
        if found is None:
            if len(self._ciphers) >= _CIPHERS_MAX:
                self._ciphers.clear()
            found = self._ciphers[number + half] = _cipher(self._keys[number], half)
        return found


def _marked(seal: Seal, body: bytes) -> bytes:
    """Encrypt and mark a body, unless its sender has done so. Receivers decrypt only once."""
    return body if body.startswith(MARK) else MARK + seal(body)


def open_message(message: _Decryptable, open_body: Open) -> None:
    """Decrypt a message's body, and the error that it has if it is a forwarded dead letter. Raises as `open_body`."""
    stored = message.body
    message.body = open_body(stored)
    if message.body is not stored:
        with suppress(ProtocolError):  # Malformed headers fail only those who read them.
            open_dead_error(message.headers, stored, open_body)


def open_dead_error(headers: dict[str, Any], stored_body: bytes, open_body: Open) -> None:
    """Decrypt the error in the headers of a forwarded dead letter, whose body is encrypted."""
    error = headers.get(DEAD_ERROR_HEADER)
    if isinstance(error, str):
        mark = MARK if stored_body.startswith(MARK) else b""

        def open_sealed(sealed: bytes) -> bytes:
            opened = open_body(mark + sealed)
            if opened == mark + sealed:  # A queue with plain bodies passes those of unknown keys on.
                raise AccessDenied("this client lacks the key of the error")
            return opened

        headers[DEAD_ERROR_HEADER] = opened_error(error, open_sealed)


def seal_dead_error(headers: bytes, seal: Seal) -> bytes:
    """Encrypt the error in encoded headers, or a program that passes a dead letter on would store it in the clear."""
    if _DEAD_ERROR_NAME not in headers:
        return headers
    decoded = decode_headers(headers)
    error = decoded.get(DEAD_ERROR_HEADER)
    if not isinstance(error, str):
        return headers
    # Only the body has a mark, which `open_dead_error` applies to the error too.
    sealed = _sealed_error(error, lambda text: seal(text).removeprefix(MARK))
    return encode_headers(decoded | {DEAD_ERROR_HEADER: sealed})


def opened_error(error: str, open_sealed: Open) -> str:
    """Return the text of a stored error, or only its class if it cannot be decrypted."""
    encrypted = failure_texts.EncryptedError.parse(error)
    if encrypted is None:
        return error
    try:
        text = open_sealed(encrypted.sealed).decode(errors="replace")
    except AccessDenied, ProtocolError:
        text = encrypted.shown()
    return failure_texts.with_mark_of(error, text)


def _sealed_error(error: str, seal: Seal) -> str:
    text = failure_texts.without_given_up(error)
    if not text or worker_errors.is_worker_error(text) or failure_texts.EncryptedError.parse(text):
        return str(error)
    name = error.class_name if isinstance(error, ExceptionText) else text
    sealed = seal(failure_texts.cut_to(text, _ERROR_BYTES_MAX).encode())
    encrypted = failure_texts.EncryptedError(_leading_class(name), sealed)
    return failure_texts.with_mark_of(error, encrypted.stored())


def _leading_class(text: str) -> str:
    """Return the exception's class with which a text begins, or "". Any other first word may be the secret."""
    match = _CLASS_NAME.match(text)
    if match is None:
        return ""
    name = match[1]
    # The class of an error in a handler process may not be loaded in this one.
    is_conventional = name.isalpha() and name.endswith(("Error", "Exception"))
    is_known = is_conventional or text.startswith(worker_errors.UNKNOWN_TASK) or _is_exception_class(name)
    return name if is_known else ""


def _is_exception_class(name: str) -> bool:
    pending: list[type] = [BaseException]
    while pending:
        kind = pending.pop()
        if kind.__name__ == name:
            return True
        pending += type.__subclasses__(kind)
    return False


def _id(key: bytes) -> bytes:
    return sha256(key).digest()[:_ID_BYTES]


def _library(module: str) -> Any:
    name = "exceptions" if module == "exceptions" else f"hazmat.primitives.{module}"
    try:
        return import_module(f"cryptography.{name}")
    except ImportError as error:
        raise NotInstalled(
            "encrypted messages need the package cryptography: pip install '.[security]' in a checkout"
        ) from error


def _cipher(key: bytes, half: bytes) -> Any:
    """Return AES-GCM with the subkey derived from the nonce's first half, by CMAC as in NIST SP 800-108."""
    derived = b""
    for prefix in (b"\0\x01X\0", b"\0\x02X\0"):
        mac = _library("cmac").CMAC(_library("ciphers.algorithms").AES(key))
        mac.update(prefix + half)
        derived += mac.finalize()
    return _library("ciphers.aead").AESGCM(derived)
