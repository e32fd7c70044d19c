"""The errors of the gateway's SQS API, with AWS's codes and HTTP statuses, and their mapping from raftq's errors."""

import re
from typing import Final

from raftq import errors

_PREFIXED: Final = (
    "BatchEntryIdsNotDistinct",
    "BatchRequestTooLong",
    "EmptyBatchRequest",
    "InvalidBatchEntryId",
    "MessageNotInflight",
    "QueueDeletedRecently",
    "TooManyEntriesInBatchRequest",
    "UnsupportedOperation",
)
_QUERY_CODES: Final = {
    **{name: f"AWS.SimpleQueueService.{name}" for name in _PREFIXED},
    "QueueDoesNotExist": "AWS.SimpleQueueService.NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
}
"""Codes of the older query protocol, which SDKs report instead of the shape's name."""
_COMMON_SHAPES: Final = {
    "InvalidParameterValue": "com.amazon.coral.service#InvalidParameterValueException",
    "MissingParameter": "com.amazon.coral.service#MissingRequiredParameterException",
}
"""The JSON protocol's names for errors that all AWS services share."""

_STATUS: Final = {
    "AccessDenied": 403,
    "InvalidClientTokenId": 403,
    "MissingAuthenticationToken": 403,
    "OverLimit": 403,
    "RequestThrottled": 403,
    "SignatureDoesNotMatch": 403,
    "InvalidAddress": 404,
    "ReceiptHandleIsInvalid": 404,
    "ResourceNotFoundException": 404,
    "UnknownOperationException": 404,
    "UnsupportedMediaType": 415,
    "InternalFailure": 500,
    "ServiceUnavailable": 503,
}
_NATIVE: Final[dict[type[Exception], str]] = {
    errors.QueueExists: "QueueNameExists",
    errors.QueueFull: "OverLimit",
    errors.QueueInStandby: "UnsupportedOperation",
    errors.Throttled: "RequestThrottled",
    errors.AccessDenied: "AccessDenied",
    errors.AuthenticationFailed: "AccessDenied",
    errors.UnsupportedVersion: "UnsupportedOperation",
    errors.InvalidArgument: "InvalidParameterValue",
    errors.InvalidQueueName: "InvalidParameterValue",
    errors.MessageTooLarge: "InvalidParameterValue",
}
_TOKEN: Final = re.compile(r"[!-~]{1,128}")


class SqsError(Exception):
    """An error response. `name` is the error's shape in the service model."""

    def __init__(self, name: str, message: str, *, parameter: str = "", reason: str = "") -> None:
        super().__init__(message[:1000])
        self.parameter = parameter
        self.reason = reason
        """What is wrong with the `parameter`, if the error is about one."""
        self.name = name
        self.code = _QUERY_CODES.get(name, name)
        self.status = _STATUS.get(name, 400)
        self.is_sender_fault = self.status < 500

    @property
    def shape(self) -> str:
        """The JSON protocol's `__type`."""
        return _COMMON_SHAPES.get(self.name) or f"com.amazonaws.sqs#{self.name}"

    @property
    def fault(self) -> str:
        return "Sender" if self.is_sender_fault else "Receiver"


def invalid(message: str) -> SqsError:
    return SqsError("InvalidParameterValue", message)


def invalid_value(parameter: str, value: object, reason: str) -> SqsError:
    """Return an `InvalidParameterValue` error in AWS's wording, because some clients match the reason."""
    message = f"Value {value!s:.600} for parameter {parameter} is invalid. Reason: {reason}"
    return SqsError("InvalidParameterValue", message, parameter=parameter, reason=reason)


def bad_attribute(name: str, reason: str) -> SqsError:
    message = f"Invalid value for the parameter {name}. Reason: {reason}"
    return SqsError("InvalidAttributeValue", message, parameter=name, reason=reason)


def missing(parameter: str) -> SqsError:
    message = f"The request must contain the parameter {parameter}."
    return SqsError("MissingParameter", message, parameter=parameter, reason="It needs a value.")


def check_range(name: str, value: int | None, low: int, high: int) -> None:
    if value is not None and not low <= value <= high:
        bounds = f"between {low} and {high}" if low else f">= 0 and <= {high}"
        raise invalid_value(name, value, f"Must be {bounds}, if provided.")


def check_token(name: str, value: str | None) -> None:
    if value is not None and not _TOKEN.fullmatch(value):
        raise invalid_value(
            name, value, f"{name} can only include alphanumeric and punctuation characters. 1 to 128 in length."
        )


def translate(error: errors.RaftqError | SqsError) -> SqsError:
    if isinstance(error, SqsError):
        return error
    if isinstance(error, errors.QueueNotFound):
        return SqsError("QueueDoesNotExist", "The specified queue does not exist.")
    if type(error) in _NATIVE:
        return SqsError(_NATIVE[type(error)], str(error))
    # Such messages name nodes and addresses, which belong in the gateway's log only.
    name = "ServiceUnavailable" if error.retriable else "InternalFailure"
    return SqsError(name, f"The cluster did not complete the request ({type(error).__name__}).")
