"""Creates the urllib3 connection pools for S3 and the other hosts that it needs, such as STS, with the
environment's proxies and certificate authorities.
"""

import os
import ssl
import threading
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from ipaddress import ip_address, ip_network
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit

from raftq.errors import InvalidArgument

_IDLE_CONNECTIONS_MAX: Final = 32


class ConnectionPools:
    """A cache of connection pools by host. It is safe for threads and across a fork."""

    def __init__(self, ca_bundle: bytes) -> None:
        self._ca_bundle = ca_bundle
        self._mutex = threading.Lock()
        self._pools: dict[tuple[int, str, str], Any] = {}

    def for_url(self, url: str) -> Any:
        """Return the urllib3 pool manager for this URL's host. Raises: InvalidArgument."""
        address = urlsplit(url)
        # On an inherited connection, a forked process could read the reply to its parent's request.
        key = (os.getpid(), address.scheme, address.netloc)
        with self._mutex:
            if key not in self._pools:
                self._pools[key] = _new_pool(address, self._ca_bundle)
            return self._pools[key]


def _new_pool(address: SplitResult, ca_bundle: bytes) -> Any:
    urllib3 = import_module("urllib3")
    options: dict[str, Any] = {"maxsize": _IDLE_CONNECTIONS_MAX}
    if address.scheme == "https":
        options["ssl_context"] = _tls_context(ca_bundle)
    proxy = _proxy_for(address)
    if not proxy:
        return urllib3.PoolManager(**options)
    if proxy.lower().startswith("https:"):
        options["ssl_context"] = options["proxy_ssl_context"] = _tls_context(ca_bundle)
    try:
        parsed = urllib3.util.parse_url(proxy if "://" in proxy else f"http://{proxy}")
        login = urllib3.make_headers(proxy_basic_auth=parsed.auth and unquote(parsed.auth))
        return urllib3.ProxyManager(parsed._replace(auth=None).url, proxy_headers=login, **options)
    except ValueError:
        raise InvalidArgument(
            "the proxy for S3 must be http://HOST[:PORT] or https://HOST[:PORT]; "
            "check HTTPS_PROXY, HTTP_PROXY and ALL_PROXY"
        ) from None


def _proxy_for(address: SplitResult) -> str:
    """Return the proxy for an address; "" if the environment names none, or `NO_PROXY` covers the address."""
    library = import_module("urllib.request")  # It is slow to load, and a directory needs none.
    proxies: dict[str, str] = library.getproxies()
    proxy = proxies.get(address.scheme) or proxies.get("all")
    if not proxy or library.proxy_bypass(address.netloc):
        return ""
    # `NO_PROXY` may list networks too, which the standard library does not understand.
    for entry in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ip_address(address.hostname or "") in ip_network(entry.strip(), strict=False):
                return ""
    return proxy


@lru_cache(maxsize=4)
def _tls_context(ca_bundle: bytes) -> ssl.SSLContext:
    """Build a TLS context. It is cached, as loading the authorities is slow and each Spark task opens a store."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A bundle may hold only an intermediate.
    context.load_default_certs()
    if ca_bundle:
        try:
            context.load_verify_locations(cadata=ca_bundle.decode("ascii", "ignore"))
        except ssl.SSLError:
            raise InvalidArgument("AWS_CA_BUNDLE must be a file with PEM certificates") from None
    return context
