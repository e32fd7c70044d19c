"""Classifies a failed S3 request as one of raftq's errors, with advice for the user.

Only an error document with a code is the store's own response. Anything else may come from a proxy or be cut
short, so it is a `ConnectionFailed`: nothing is concluded from it, and it is retried.
"""

import html
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.base.redaction import MASK, printable
from raftq.copies.stores.s3_settings import S3Settings
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    RaftqError,
    StorageFull,
    Timeout,
)

_MESSAGE_CHARACTERS_MAX: Final = 500
_BODY_BYTES_MAX: Final = 16_384
"""No more of a reply is searched for the error."""

_ADDRESS: Final = (InvalidArgument, "check AWS_ENDPOINT_URL and AWS_REGION")
_CREDENTIALS: Final = (AuthenticationFailed, "check the AWS credentials")
_DENIED: Final = (AccessDenied, "check the credentials and the bucket's policy")
_FOREIGN: Final = (
    ConnectionFailed,
    "that is not an answer of S3, so repeat the command, or check AWS_ENDPOINT_URL and any proxy",
)
_FULL: Final = (StorageFull, "free some space, or raise the bucket's quota")
_LOCKED: Final = (AccessDenied, "the object is locked until its retention or legal hold ends")
_STALLED: Final = (Timeout, "repeat the command")
_TRANSIENT: Final = (ConnectionFailed, "repeat the command")
_UNSUPPORTED: Final = (InvalidArgument, "check the server's and the bucket's settings")

WRONG_REGION: Final = frozenset(
    {"PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"}
)
_REGION_PATTERNS: Final = (
    r"<Region>([^<]+)</Region>",
    r"is wrong; expecting '([^']+)'",
    r"The (\S+-\d+) location constraint",
    r"[>.]s3(?:-fips)?(?:\.dualstack)?[.-]([a-z]+-[a-z-]+-\d+)\.[a-z.]+</Endpoint>",
)

EXPIRED: Final = frozenset({"InvalidToken", "ExpiredToken", "TokenRefreshRequired"})
UPLOAD_LOST: Final = frozenset({"NoSuchUpload", "InvalidPart"})
"""The server no longer has all parts of an upload, perhaps because it has completed it."""

_BY_CODE: Final[dict[str, tuple[type[RaftqError], str]]] = {
    code: meaning
    for codes, meaning in (
        ("InvalidAccessKeyId SignatureDoesNotMatch InvalidSecurity", _CREDENTIALS),
        (" ".join(EXPIRED), _CREDENTIALS),
        ("RequestTimeTooSkewed", (AuthenticationFailed, "set this machine's clock")),
        ("AccessDenied MethodNotAllowed", _DENIED),
        ("ObjectLocked ObjectLockedByBucketPolicy RetentionPolicyNotMet FileImmutable", _LOCKED),
        ("NoSuchBucket", (InvalidArgument, "there is no such bucket, so create it first")),
        ("InvalidObjectState", (InvalidArgument, "restore the object from its archive class")),
        ("PermanentRedirect", (InvalidArgument, "the bucket is in another region; set AWS_REGION")),
        ("AuthorizationHeaderMalformed IllegalLocationConstraintException", _ADDRESS),
        ("QuotaExceeded XMinioAdminBucketQuotaExceeded", _FULL),
        # What AWS's SDKs retry, and the conflicts for which its list of errors says to try again.
        ("RequestTimeout RequestTimeoutException", _STALLED),
        ("InternalError BadDigest IncompleteBody XAmzContentSHA256Mismatch", _TRANSIENT),
        ("OperationAborted ConditionalRequestConflict PriorRequestNotComplete", _TRANSIENT),
        ("SlowDown Throttling ThrottlingException RequestThrottled", _TRANSIENT),
        ("RequestLimitExceeded BandwidthLimitExceeded KMS.ThrottlingException", _TRANSIENT),
        (" ".join(UPLOAD_LOST), _TRANSIENT),
        # The store handles these where it expects them. Anywhere else they settle nothing.
        ("NoSuchKey PreconditionFailed TemporaryRedirect", _TRANSIENT),
    )
    for code in codes.split()
}
_BY_MESSAGE: Final[dict[str, tuple[type[RaftqError], str]]] = {
    "storage cap exceeded": _FULL,  # Backblaze B2 reports it as AccessDenied.
    "worm protected": _LOCKED,  # MinIO reports it as InvalidRequest.
    "protected by object lock": _LOCKED,
    "request body was too small": _TRANSIENT,  # B2 reports a cut upload as InvalidRequest.
}
_BY_STATUS: Final[dict[int, tuple[type[RaftqError], str]]] = {
    401: _CREDENTIALS,
    403: _DENIED,
    404: _FOREIGN,  # S3's own codes for what is missing are in the table above.
    408: _STALLED,
    412: _TRANSIENT,
    429: _TRANSIENT,
    501: _UNSUPPORTED,
    507: _FULL,
}


class ErrorReply(NamedTuple):
    """What an error reply says. `code` is empty if it is a proxy's page."""

    status: int
    code: str
    message: str

    def __str__(self) -> str:
        parts = (str(self.status), self.code, self.message and f"({self.message})")
        return " ".join(filter(None, parts))


@dataclass(eq=False)
class RequestError(Exception):
    """A failed request. It stays inside the store, which raises `explained` instead.

    `status` is 0 if no complete reply arrived, and `code` is empty unless S3 itself sent an error.
    """

    kind: type[RaftqError]
    problem: str
    status: int = 0
    code: str = ""
    follows_unknown: bool = False
    """Whether an earlier attempt may have had an effect, which this one's refusal does not undo."""

    @property
    def is_transient(self) -> bool:
        return self.kind in {ConnectionFailed, Timeout}

    @property
    def is_stall(self) -> bool:
        return self.kind is Timeout and not self.status

    @property
    def is_unclear_reply(self) -> bool:
        """Whether a reply arrived that may not be the store's own."""
        return self.is_transient and bool(self.status) and not self.code

    @property
    def is_missing(self) -> bool:
        return self.status == 404 and self.code == "NoSuchKey"

    @property
    def may_have_applied(self) -> bool:
        """Whether the server may have carried out this request, or an earlier attempt of it."""
        is_refusal = bool(self.code) and (400 <= self.status < 500 or self.code == "SlowDown")
        return self.is_transient and (not is_refusal or self.code in UPLOAD_LOST)

    @property
    def rejects_condition(self) -> bool:
        """Whether the server does not implement `If-None-Match`."""
        names_header = self.status == 400 and "if-none-match" in self.problem.lower()
        return self.status == 501 or self.code == "NotImplemented" or names_header

    def explained(self, verb: str, url: str) -> RaftqError:
        outcome: Final = "unknown" if self.is_transient or self.follows_unknown else None
        reason: Final = "store_unreachable" if self.is_transient else None
        return self.kind(f"cannot {verb} {url}: {self.problem}", outcome=outcome, reason=reason)


def unclear(what: str, settings: S3Settings) -> RequestError:
    """Build the error for a response that claims success, but is not what the request calls for."""
    kind, advice = _FOREIGN
    return RequestError(kind, f"{settings.server} answered with {what}; {advice}", 200)


def stall(settings: S3Settings) -> RequestError:
    return RequestError(
        Timeout,
        f"{settings.server} did not answer in {settings.timeout_seconds:g} s, or the link to it is "
        "too slow; RAFTQ_S3_TIMEOUT sets that limit",
    )


def read_error(status: int, body: bytes, secrets: tuple[str, ...]) -> ErrorReply:
    """Parse an error response. `secrets` are masked, because it may repeat the request's credentials."""
    text = body.lstrip()[:_BODY_BYTES_MAX].decode(errors="replace")
    code, message = _code_and_message(text)
    for secret in filter(None, secrets):
        message = message.replace(secret, MASK)
    return ErrorReply(status, code, printable(message[:_MESSAGE_CHARACTERS_MAX]))


def named_region(headers: Mapping[str, str], body: bytes) -> str:
    """The bucket's region according to an error reply. Empty if it names none."""
    text = html.unescape(body[:_BODY_BYTES_MAX].decode(errors="replace"))
    names = [headers.get("x-amz-bucket-region", "")]
    for pattern in _REGION_PATTERNS:
        names += re.findall(pattern, text)
    return next((name for name in names if re.fullmatch(r"[\w-]{1,32}", name, re.ASCII)), "")


def refusal(method: str, reply: ErrorReply, settings: S3Settings, bucket_region: str) -> RequestError:
    status, code = reply.status, reply.code
    if code:
        kind, advice = _meaning(status, code, reply.message)
    elif method == "DELETE" and status in {403, 405, 501}:
        kind, advice = _DENIED  # A gateway can make a bucket append-only in this way.
    else:
        kind, advice = _FULL if status == 507 else _FOREIGN
    if code in WRONG_REGION and bucket_region:
        advice = f"the bucket is in {bucket_region}; set AWS_REGION={bucket_region}"
        if bucket_region == settings.region:
            advice = f"the bucket is in {bucket_region}; check AWS_ENDPOINT_URL and the credentials"
    if code in EXPIRED and settings.can_renew_credentials:
        kind, advice = _TRANSIENT  # The next attempt gets new credentials.
    return RequestError(kind, f"{settings.server} answered {reply}; {advice}", status, code)


def _meaning(status: int, code: str, message: str) -> tuple[type[RaftqError], str]:
    for words, meaning in _BY_MESSAGE.items():
        if words in message.lower():
            return meaning
    usual = _UNSUPPORTED if 400 <= status < 500 else _TRANSIENT
    return _BY_CODE.get(code) or _BY_STATUS.get(status, usual)


def _code_and_message(body: str) -> tuple[str, str]:
    """Extract the code and message of an error body. A proxy's page is all message.

    The rest of S3's XML is left out, as it may quote the request.
    """
    code = re.search(r"<Code>([\w.]+)</Code>", body)
    if message := re.search(r"<Message>(.*?)</Message>", body, re.DOTALL):
        text = message[1]
    else:
        text = "" if code else re.sub(r"<[^<>]*>", " ", body)
    return code[1] if code else "", " ".join(html.unescape(text).split())
