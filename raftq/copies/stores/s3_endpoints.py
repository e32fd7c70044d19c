"""Resolves the URLs of AWS's own S3 and STS servers, by the rules that come with botocore.

It sends no request.
"""

from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

from raftq.errors import InvalidArgument, NotInstalled


class AwsEndpoints(NamedTuple):
    """The endpoints of one region. Methods raise InvalidArgument and NotInstalled."""

    region: str
    uses_fips: bool
    uses_dual_stack: bool

    def bucket_url(self, bucket: str, *, has_virtual_host: bool) -> str:
        # AWS serves FIPS only with the bucket in the host name.
        is_in_path = not (has_virtual_host or self.uses_fips)
        return self._url("s3", Bucket=bucket, ForcePathStyle=is_in_path)

    def sts_url(self) -> str:
        return self._url("sts") + "/"

    def _url(self, service: str, **parameters: str | bool) -> str:
        unresolved = import_botocore("exceptions").EndpointProviderError
        try:
            endpoint = _rules(service).resolve_endpoint(
                Region=self.region, UseFIPS=self.uses_fips, UseDualStack=self.uses_dual_stack, **parameters
            )
        except unresolved as error:
            raise InvalidArgument(
                f"AWS has no such endpoint in {self.region} ({error}); check AWS_REGION, "
                "AWS_USE_FIPS_ENDPOINT and AWS_USE_DUALSTACK_ENDPOINT"
            ) from None
        return str(endpoint.url)


def import_botocore(module: str) -> Any:
    """Import a module of botocore, which is an optional dependency. Raises: NotInstalled."""
    try:
        return import_module(f"botocore.{module}")
    except ImportError as error:
        raise NotInstalled("s3:// needs the package botocore: pip install '.[s3]' in a checkout") from error


@cache
def _rules(service: str) -> Any:
    """Load botocore's endpoint rules. Unlike its clients, they read no profile and query no metadata service."""
    loader = import_botocore("loaders").Loader()
    rules = loader.load_service_model(service, "endpoint-rule-set-1")
    partitions = loader.load_data("partitions")
    return import_botocore("endpoint_provider").EndpointProvider(rules, partitions)
