"""Protects the credentials in a backup: password verifiers, tokens, access keys and master keys.

With a passphrase, the users are encrypted with AES-256-GCM under a key from scrypt. The result is
the salt, the nonce and the ciphertext. The queues' quotas stay readable, so that a single queue
can be restored without the passphrase.
"""

import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, Final

import msgspec
from msgspec import Raw, Struct

from raftq.base.env.entropy import secure_bytes
from raftq.copies.backup.repository import BackupRepository, Manifest, Protection
from raftq.copies.backup.store import Store
from raftq.errors import AuthenticationFailed, InvalidArgument, NotInstalled

PASSPHRASE_VARIABLE: Final = "RAFTQ_BACKUP_PASSPHRASE"  # noqa: S105 - a name.
ADVICE: Final = f"give a passphrase in {PASSPHRASE_VARIABLE} or with --passphrase-file"
_SALT_BYTES: Final = 16
_NONCE_BYTES: Final = 12
_SCRYPT: Final = {"length": 32, "n": 1 << 15, "r": 8, "p": 3}
"""OWASP's setting for 32 MiB. It is part of the format."""

Passphrases = str | Sequence[str] | None
"""A passphrase, or several to try in turn."""


class SavedUsers(Struct, omit_defaults=True):
    """The users in a backup: the response to `backup_users`, and the object that a manifest's `users` names.

    With a passphrase, `encrypted` replaces `users`.
    """

    users: dict[str, Raw]
    queue_quotas: dict[str, dict[str, Any]]
    encrypted: bytes = b""
    policies: dict[str, list[tuple[str, str]]] = {}
    """By queue, the users and permissions that its policy grants."""


@dataclass(frozen=True)
class CredentialProtector:
    """Decides whether a new backup or archive stores the users' credentials plain, encrypted or not at all."""

    store: Store
    passphrase: str | None = field(repr=False)
    with_users: bool

    def choose(self, *, has_users: bool) -> Protection:
        """Choose the protection. Raises: InvalidArgument if the credentials would be exposed; NotInstalled."""
        if not has_users:
            return "none"
        if not self.with_users:
            return "omitted"
        if self.passphrase:
            _library("exceptions")
            return "encrypted"
        if not self.store.is_private:
            raise InvalidArgument(
                f"the cluster has users, and {self.store} cannot keep their credentials private; "
                f"{ADVICE} to encrypt them, or leave them out with --no-users"
            )
        return "plain"

    def protect(self, reply: bytes, cluster: str) -> tuple[bytes, Protection]:
        """Return the object to store for the cluster's users, and its protection. Raises: as `choose`."""
        saved = msgspec.json.decode(reply, type=SavedUsers)
        protection = self.choose(has_users=bool(saved.users))
        if protection == "encrypted":
            assert self.passphrase, "it was chosen"
            salt, users = new_salt(), msgspec.json.encode(saved.users)
            key = derive_key(self.passphrase, salt)
            saved.encrypted = salt + encrypt(key, users, cluster.encode())
        if protection != "plain":
            saved.users = {}
        return msgspec.json.encode(saved), protection


def read_users(
    repository: BackupRepository,
    manifest: Manifest,
    passphrase: Passphrases,
    *,
    needs_users: bool,
    corrects: bool = False,
) -> SavedUsers:
    """Read a backup's users, and decrypt them. A passphrase is checked even if the users are not needed.

    `corrects` is as for `BackupRepository.get`.

    Raises: AuthenticationFailed, Corrupted, NotInstalled, and what the store raises.
    """
    saved = msgspec.json.decode(repository.get(manifest.users, corrects=corrects), type=SavedUsers)
    if saved.encrypted and passphrase:
        users = _decrypt(saved.encrypted, manifest, passphrase)
        saved.users = msgspec.json.decode(users, type=dict[str, Raw])
    elif saved.encrypted and needs_users:
        raise AuthenticationFailed(
            f"the users in backup {manifest.name} are encrypted; {ADVICE}, or restore with --no-users"
        )
    return saved


def _decrypt(encrypted: bytes, manifest: Manifest, passphrases: str | Sequence[str]) -> bytes:
    """Decrypt the users with the first passphrase that fits. Raises: AuthenticationFailed, NotInstalled."""
    salt, rest = encrypted[:_SALT_BYTES], encrypted[_SALT_BYTES:]
    for each in [passphrases] if isinstance(passphrases, str) else passphrases:
        if (users := decrypt(derive_key(each, salt), rest, manifest.cluster.encode())) is not None:
            return users
    raise AuthenticationFailed(f"the passphrase of backup {manifest.name} is wrong")


def new_salt() -> bytes:
    return secure_bytes(_SALT_BYTES)


def derive_key(passphrase: str, salt: bytes) -> bytes:
    secret = unicodedata.normalize("NFC", passphrase).encode("utf-8", "surrogateescape")
    return bytes(_library("hazmat.primitives.kdf.scrypt").Scrypt(salt=salt, **_SCRYPT).derive(secret))


def encrypt(key: bytes, data: bytes, context: bytes) -> bytes:
    """Encrypt `data`, and return the nonce followed by the ciphertext."""
    nonce = secure_bytes(_NONCE_BYTES)
    return nonce + bytes(_cipher(key).encrypt(nonce, data, context))


def decrypt(key: bytes, data: bytes, context: bytes) -> bytes | None:
    """Decrypt the result of `encrypt`. Return None if the key or the context is wrong."""
    with suppress(_library("exceptions").InvalidTag):
        return bytes(_cipher(key).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], context))
    return None


def _cipher(key: bytes) -> Any:
    return _library("hazmat.primitives.ciphers.aead").AESGCM(key)


def _library(name: str) -> Any:
    try:
        return import_module(f"cryptography.{name}")
    except ImportError as error:
        raise NotInstalled(
            "a passphrase needs the package cryptography: pip install '.[security]' in a checkout"
        ) from error
