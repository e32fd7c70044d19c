"""Turns the text of obstore's errors, which is all that they carry, into raftq's."""

import html
import re
from typing import Final, NamedTuple

from raftq.env.s3_settings import S3Settings
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ConnectionFailed,
    InvalidArgument,
    RaftqError,
    StorageFull,
    Timeout,
)
from raftq.redaction import MASK, printable

_MESSAGE_CHARACTERS_MAX: Final = 500
_ADDRESS: Final = (InvalidArgument, "check AWS_ENDPOINT_URL and AWS_REGION")
_CREDENTIALS: Final = (AuthenticationFailed, "check the AWS credentials")
_FULL: Final = (StorageFull, "free some space, or raise the bucket's quota")
_STALLED: Final = (Timeout, "repeat the command")
_TRANSIENT: Final = (ConnectionFailed, "repeat the command")
_UNSUPPORTED: Final = (InvalidArgument, "check the server's and the bucket's settings")

_BY_CODE: Final[dict[str, tuple[type[RaftqError], str]]] = {
    code: meaning
    for codes, meaning in (
        ("InvalidAccessKeyId SignatureDoesNotMatch InvalidSecurity", _CREDENTIALS),
        ("InvalidToken ExpiredToken TokenRefreshRequired", _CREDENTIALS),
        ("RequestTimeTooSkewed", (AuthenticationFailed, "set this machine's clock")),
        ("NoSuchBucket", (InvalidArgument, "there is no such bucket, so create it first")),
        ("InvalidObjectState", (InvalidArgument, "restore the object from its archive class")),
        ("AuthorizationHeaderMalformed IllegalLocationConstraintException", _ADDRESS),
        ("QuotaExceeded XMinioAdminBucketQuotaExceeded", _FULL),
        # What AWS's SDKs retry, and the conflicts for which its list of errors says to try again.
        ("RequestTimeout RequestTimeoutException", _STALLED),
        ("InternalError BadDigest IncompleteBody XAmzContentSHA256Mismatch", _TRANSIENT),
        ("OperationAborted ConditionalRequestConflict PriorRequestNotComplete", _TRANSIENT),
        ("SlowDown Throttling ThrottlingException RequestThrottled", _TRANSIENT),
        ("RequestLimitExceeded BandwidthLimitExceeded KMS.ThrottlingException", _TRANSIENT),
    )
    for code in codes.split()
}
_BY_STATUS: Final[dict[int, tuple[type[RaftqError], str]]] = {
    401: _CREDENTIALS,
    403: (AccessDenied, "check the credentials and the bucket's policy"),
    408: _STALLED,
    429: _TRANSIENT,
    501: _UNSUPPORTED,
    507: _FULL,
}


class Failure(NamedTuple):
    """A failed request. `status` is 0 if the server did not answer."""

    error: RaftqError | FileNotFoundError
    status: int = 0
    was_retried: bool = False
    """Whether obstore has already used up its own retries."""
    needs_checksum: bool = False

    @property
    def is_stall(self) -> bool:
        return isinstance(self.error, Timeout) and not self.status

    @property
    def is_transient(self) -> bool:
        return isinstance(self.error, ConnectionFailed | Timeout)


def failure_of(error: Exception, verb: str, url: str, settings: S3Settings) -> Failure:
    """Secrets are masked, because a server's reply may repeat the request's credentials."""
    text, what = str(error), f"cannot {verb} {url}"
    for secret in filter(None, (settings.secret_key, settings.session_token)):
        text = text.replace(secret, MASK)
    server = settings.endpoint or f"AWS in {settings.region}"
    was_retried = bool(re.search(r", after \d+ retries", text))
    if reply := re.search(
        r"status code: (\d{3})[^:\n]*:?(.*?)(\n\nDebug source:|$)", text, re.DOTALL
    ):
        status, (code, message) = int(reply[1]), _code_and_message(reply[2])
        if isinstance(error, FileNotFoundError) and verb != "write" and code != "NoSuchBucket":
            return Failure(FileNotFoundError(f"{what}: it does not exist"), status)
        usual = _TRANSIENT if status >= 500 else _UNSUPPORTED if code else _ADDRESS
        kind, advice = _BY_CODE.get(code) or _BY_STATUS.get(status, usual)
        if "storage cap exceeded" in message:  # Backblaze B2 reports it as AccessDenied.
            kind, advice = _FULL
        answer = " ".join(filter(None, (str(status), code, message and f"({message})")))
        found = kind(
            f"{what}: {server} answered {answer}; {advice}",
            outcome="unknown" if was_retried or kind in {ConnectionFailed, Timeout} else None,
        )
        asks = code == "InvalidRequest" or re.search(
            "checksum|md5|object ?lock", answer, re.IGNORECASE
        )
        return Failure(found, status, was_retried, bool(asks))
    if isinstance(error, TimeoutError) or re.search(r"kind: Timeout|TimedOut", text):
        return Failure(
            Timeout(
                f"{what}: {server} did not answer in {settings.timeout_seconds:g} s, or the link "
                "to it is too slow; RAFTQ_S3_TIMEOUT sets that limit"
            )
        )
    if "redirect without LOCATION" in text:
        return Failure(InvalidArgument(f"{what}: the bucket is in another region; set AWS_REGION"))
    causes = re.findall(r'message: "([^"]+)"|(Invalid(?:Certificate|Message)\(\s*\w+)', text)
    summary = text.partition("\n")[0].partition("<")[0].rpartition(" - ")[2]
    reason = re.sub(r"\(\s+", ": ", "".join(causes[-1])) if causes else summary
    found = ConnectionFailed(f"{what} at {server}: {printable(reason)}", outcome="unknown")
    return Failure(found, was_retried=was_retried)


def _code_and_message(body: str) -> tuple[str, str]:
    """Of S3's XML only these, because the rest may quote the request. Of a proxy's page, the text."""
    code = re.search(r"<Code>([\w.]+)</Code>", body)
    if message := re.search(r"<Message>(.*?)</Message>", body, re.DOTALL):
        text = message[1]
    else:
        text = "" if code else re.sub(r"<[^<>]*>", " ", body)
    line = " ".join(html.unescape(text).split())[:_MESSAGE_CHARACTERS_MAX]
    return code[1] if code else "", printable(line)
