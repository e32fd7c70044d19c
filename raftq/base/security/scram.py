"""Implements both sides of a login with a password or token, by SCRAM-SHA-256 (RFC 7677).

Only clients hash secrets. Nodes store a verifier, in the format of RFC 5803, and a login costs them a
few HMACs. Verifiers and the node's side of a login come from scramp, which is imported on first use.
The client's side is written here (RFC 5802, section 3): scramp cannot reuse a derived key, and importing
it takes longer than a login.
"""

import hashlib
import hmac
import re
import stringprep
import unicodedata
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftq.errors import AuthenticationFailed, InvalidArgument

MECHANISM: Final = "SCRAM-SHA-256"
PASSWORD_ITERATIONS: Final = 32_768
TOKEN_ITERATIONS: Final = 4_096
"""The minimum: a token is random, so stretching adds nothing."""
MAX_ITERATIONS: Final = 1_000_000
MAX_PASSWORD: Final = 1_024
SALT_BYTES: Final = 16

TOKEN_ID: Final = re.compile(r"rqt_[0-9a-f]{16}")
TOKEN: Final = re.compile(rf"({TOKEN_ID.pattern})\.[0-9a-f]{{64}}")
TOKEN_LOGIN: Final = "token:"  # noqa: S105
"""Followed by a token's id, the SCRAM user name of a token login."""
SESSION_ID_PREFIX: Final = "rqt_000000"
"""The start of the id of a token that the dashboard creates for a login."""

MAX_FIRST_MESSAGE: Final = 256
MAX_FINAL_MESSAGE: Final = 512
"""In ASCII characters. User names are ASCII, and SASLprep can make other text 18 times as long."""
_DERIVED_KEYS_MAX: Final = 1_024
_derived_keys: dict[tuple[bytes, int], bytes] = {}
"""Shared by the clients of a process, and keyed by a salted digest instead of the secret."""

_SALT_BYTES_MIN: Final = 12
_CHALLENGE: Final = re.compile(
    r"r=(?P<nonce>[!-+\--~]+),s=(?P<salt>[A-Za-z0-9+/=]+),i=(?P<iterations>[1-9][0-9]{0,6})"
    r"(,[A-Za-z]=[ -+\--~]+)*"
)
"""RFC 5802's `server-first-message`, without the mandatory extension that a client must refuse."""

_KEY: Final = "([A-Za-z0-9+/]{43}=)"
_VERIFIER: Final = re.compile(rf"{MECHANISM}\$([0-9]{{4,7}}):([A-Za-z0-9+/]{{22}}==)\${_KEY}:{_KEY}")


class _Scramp:
    """Provides the library, and raises `error` in place of its own errors, which may quote a secret."""

    def __init__(self, error: Exception) -> None:
        import scramp  # noqa: PLC0415

        self._library: Any = scramp
        self._error = error

    def __enter__(self) -> Any:
        return self._library

    def __exit__(self, _kind: object, raised: BaseException | None, _traceback: object) -> None:
        if isinstance(raised, (self._library.ScramException, ValueError)):
            try:
                raise self._error from None
            finally:
                del self._error  # Its traceback would keep the whole connection in a cycle.


def is_session_token(token_id: str) -> bool:
    """Return whether the token belongs to a dashboard login, and so is meant to expire soon."""
    return token_id.startswith(SESSION_ID_PREFIX)


def make_verifier(secret: str, salt: bytes, iterations: int = PASSWORD_ITERATIONS) -> str:
    """Hash a secret. This is slow, so call it off the event loop. Raises: InvalidArgument."""
    if not isinstance(secret, str) or not 1 <= len(secret) <= MAX_PASSWORD:
        raise InvalidArgument(f"a password is a string of 1 to {MAX_PASSWORD} characters")
    invalid = InvalidArgument("the password has a character that SCRAM forbids, such as a line break or an emoji")
    with _Scramp(invalid) as scramp:
        return _format(*scramp.ScramMechanism(MECHANISM).make_auth_info(secret, iterations, salt))


def decoy_verifier(seed: bytes, name: str) -> str:
    """A stable verifier that no secret matches, so that a login does not reveal who exists."""
    salt = hmac.digest(seed, name.encode(), "sha256")[:SALT_BYTES]
    iterations = TOKEN_ITERATIONS if name.startswith(TOKEN_LOGIN) else PASSWORD_ITERATIONS
    return _format(salt, bytes(32), bytes(32), iterations)


def _format(salt: bytes, stored_key: bytes, server_key: bytes, iterations: int) -> str:
    parts = [b64encode(each).decode() for each in (salt, stored_key, server_key)]
    return "{}${}:{}${}:{}".format(MECHANISM, iterations, *parts)


def parse_verifier(verifier: str) -> tuple[bytes, bytes, bytes, int]:
    """Return a verifier's salt, stored key, server key and iterations. Raises: InvalidArgument."""
    match = _VERIFIER.fullmatch(verifier)
    if match is None or not TOKEN_ITERATIONS <= int(match[1]) <= MAX_ITERATIONS:
        raise InvalidArgument(
            f"not a {MECHANISM} verifier with a salt of {SALT_BYTES} bytes and "
            f"{TOKEN_ITERATIONS} to {MAX_ITERATIONS} iterations"
        )
    return b64decode(match[2]), b64decode(match[3]), b64decode(match[4]), int(match[1])


def wrong_credentials() -> AuthenticationFailed:
    return AuthenticationFailed("authentication failed: wrong user name or password, or a revoked or expired token")


def _prepared(text: str) -> str:
    """Apply SASLprep, without its slow search for forbidden characters, which match no verifier anyway."""
    kept = (each for each in text if not stringprep.in_table_b1(each))
    mapped = "".join(" " if stringprep.in_table_c12(each) else each for each in kept)
    return unicodedata.ucd_3_2_0.normalize("NFKC", mapped)


def _salted_password(secret: str, salt: bytes, iterations: int) -> bytes:
    """The slow step of a login. Its result is cached until the password or its salt changes."""
    key = (hmac.digest(salt, secret.encode(errors="surrogatepass"), "sha256"), iterations)
    salted = _derived_keys.get(key)
    if salted is None:
        prepared = _prepared(secret).encode(errors="surrogatepass")
        salted = hashlib.pbkdf2_hmac("sha256", prepared, salt, iterations)
        if len(_derived_keys) >= _DERIVED_KEYS_MAX:
            _derived_keys.clear()  # One step, so threads need no lock.
        _derived_keys[key] = salted
    return salted


def _read_challenge(challenge: str, own_nonce: str) -> tuple[str, bytes, int]:
    """Return a challenge's nonce, salt and iterations. Raises: AuthenticationFailed.

    With a short salt or few iterations, a false node would get a proof from which the secret is easy to guess.
    """
    match = _CHALLENGE.fullmatch(challenge)
    if match is not None:
        with suppress(ValueError):
            nonce = match["nonce"]
            salt = b64decode(match["salt"], validate=True)
            iterations = int(match["iterations"])
            extends_own = nonce.startswith(own_nonce) and nonce != own_nonce
            has_safe_cost = TOKEN_ITERATIONS <= iterations <= MAX_ITERATIONS
            if extends_own and has_safe_cost and len(salt) >= _SALT_BYTES_MIN:
                return nonce, salt, iterations
    raise AuthenticationFailed("the node sent an invalid login challenge")


class ClientExchange:
    """The client's side of one login. Every method raises AuthenticationFailed.

    `nonce` must be new and unpredictable, or a node's recorded signature could be replayed to the client.
    """

    def __init__(self, user: str, secret: str, nonce: str) -> None:
        if token := TOKEN.fullmatch(secret):
            user = TOKEN_LOGIN + token[1]
        if len(user) > MAX_FIRST_MESSAGE or len(secret) > MAX_PASSWORD:
            raise wrong_credentials()
        user = _prepared(user)
        if not (user and user.isascii() and user.isprintable()):
            raise wrong_credentials()
        self._secret = secret
        self._signature = b""
        self._nonce = nonce
        escaped_user = user.replace("=", "=3D").replace(",", "=2C")
        self.first = f"n,,n={escaped_user},r={self._nonce}"

    def prove(self, challenge: str) -> str:
        """Return the response to the node's challenge. This may hash the secret, so call it off the event loop."""
        nonce, salt, iterations = _read_challenge(challenge, self._nonce)
        salted = _salted_password(self._secret, salt, iterations)
        final = f"c=biws,r={nonce}"  # "biws" encodes the header "n,,": no channel binding.
        message = f"{self.first.removeprefix('n,,')},{challenge},{final}".encode()
        client_key = hmac.digest(salted, b"Client Key", "sha256")
        signature = hmac.digest(hashlib.sha256(client_key).digest(), message, "sha256")
        proof = bytes(left ^ right for left, right in zip(client_key, signature, strict=True))
        server_key = hmac.digest(salted, b"Server Key", "sha256")
        self._signature = b"v=" + b64encode(hmac.digest(server_key, message, "sha256"))
        return f"{final},p={b64encode(proof).decode()}"

    def verify(self, signature: str) -> None:
        if not self._signature or not hmac.compare_digest(signature.encode(), self._signature):
            raise AuthenticationFailed("the node could not prove that it knows this user")


def _check_size(message: str, limit: int) -> None:
    if len(message) > limit or not message.isascii():
        raise wrong_credentials()


class ServerExchange:
    """The node's side of one login. Every method raises AuthenticationFailed."""

    def __init__(self, first: str, verifier_of: Callable[[str], str]) -> None:
        _check_size(first, MAX_FIRST_MESSAGE)
        verifiers: dict[str, str] = {}  # With `self` in the callback, each login would be a cycle.

        def look_up(name: str) -> tuple[bytes, bytes, bytes, int]:
            verifiers[name] = verifier_of(name)
            return parse_verifier(verifiers[name])

        with _Scramp(AuthenticationFailed("the login message is malformed")) as scramp:
            self._server = scramp.ScramMechanism(MECHANISM).make_server(look_up)
            self._server.set_client_first(first)
            self.challenge: str = self._server.get_server_first()
        self.name, self.verifier = verifiers.popitem()

    def verify(self, proof: str) -> str:
        """Check the client's proof and return the node's signature."""
        _check_size(proof, MAX_FINAL_MESSAGE)
        with _Scramp(wrong_credentials()):
            self._server.set_client_final(proof)
            return str(self._server.get_server_final())
