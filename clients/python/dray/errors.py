"""The errors of calls."""

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status


class Error(Exception):
    """A call has failed.

    Attributes:
        code: The `grpc.StatusCode`.
        message: What has failed, for people.
        reason: A stable name such as `NOT_FOUND`. Empty if there is none, as when no scheduler has responded.
        violations: The invalid fields, as pairs of a path and a description.
    """

    def __init__(self, code, message, reason="", violations=()):
        super().__init__(code, message)
        self.code, self.message, self.reason, self.violations = code, message, reason, list(violations)

    def __str__(self):
        return f"{self.message} ({self.reason or self.code.name})"

    @classmethod
    def of(cls, failure: grpc.RpcError):
        info, request = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest()
        status = rpc_status.from_call(failure)
        for detail in status.details if status else ():
            detail.Unpack(info) or detail.Unpack(request)
        violations = [(violation.field, violation.description) for violation in request.field_violations]
        return cls(failure.code(), failure.details(), info.reason, violations)
