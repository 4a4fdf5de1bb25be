"""Connections to servers on the internet, with the proxies and certificate authorities that the environment names."""

import os
from base64 import b64encode
from contextlib import suppress
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from typing import Any
from urllib.parse import unquote, unquote_to_bytes
from urllib.request import getproxies_environment

import certifi
from urllib3 import PoolManager, ProxyManager
from urllib3.util import Url, parse_url


def proxy_for(url: Url) -> tuple[str, str]:
    """Return the variable that names the proxy for a URL, and its value. Both are empty if there is no proxy."""
    proxies = getproxies_environment()
    name = next((name for name in (url.scheme, "all") if name in proxies), "")
    if not name or any(_exempts(entry.strip().lower(), url) for entry in proxies.get("no", "").split(",")):
        return "", ""
    return f"{name.upper()}_PROXY", proxies[name] if "://" in proxies[name] else f"http://{proxies[name]}"


def _exempts(entry: str, url: Url) -> bool:
    """Whether an entry of NO_PROXY covers a URL: `*`, an address, a network, or a domain with or without a port."""
    host = (url.host or "").strip("[]")
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry.strip("[]"), strict=False)
    domain = "." + entry.lstrip("*.")
    return entry == "*" or f".{host}".endswith(domain) or f".{url.netloc}".endswith(domain)


def connections_through(proxy: str) -> PoolManager:
    """Connect through a proxy, or directly if it is empty. Raise ValueError if the proxy cannot be used."""
    authorities = _authorities()
    if not proxy:
        return PoolManager(**authorities)
    url = parse_url(proxy)
    if url.scheme in {"socks5", "socks5h"} and find_spec("socks"):
        from urllib3.contrib.socks import SOCKSProxyManager  # noqa: PLC0415 (needs PySocks)

        user, _, password = (url.auth or "").partition(":")
        resolving_names = url._replace(scheme="socks5h", auth=None)
        return SOCKSProxyManager(resolving_names.url, unquote(user) or None, unquote(password) or None, **authorities)
    headers = {"Proxy-Authorization": basic_authorization(url.auth)} if url.auth else {}
    return ProxyManager(url._replace(auth=None).url, proxy_headers=headers, **authorities)


def basic_authorization(login: str) -> str:
    """Return the header's value for the `user:password` of a URL."""
    user, _, password = login.partition(":")
    return f"Basic {b64encode(unquote_to_bytes(f'{user}:{password}')).decode()}"


def _authorities() -> dict[str, Any]:
    """Some Pythons, such as python.org's for macOS, do not find the system's authorities, so certifi is the default."""
    if file := os.environ.get("SSL_CERT_FILE"):
        return {"ca_certs": file}
    if folder := os.environ.get("SSL_CERT_DIR"):
        return {"ca_cert_dir": folder}
    return {"ca_certs": certifi.where()}
