"""The connection to the API: authentication, failover between instances, retries and errors."""

import contextlib
import re
import ssl
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, TypeVar

import httpx

from .generated import AuthenticatedClient
from .generated.models import Problem
from .generated.types import UNSET, Unset

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

CONNECT_SECONDS = 5.0
FIRST_PAUSE_SECONDS = 0.25
PAUSE_SECONDS_MAX = 4.0
_TRANSIENT = frozenset({"unreachable", "unavailable", "conflict", "in_progress"})


class CairnError(Exception):
    """A failed request. `code` is that of the API, or `unreachable` if no instance of the API answered."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.detail} ({self.code})"


def connect(
    urls: str | Sequence[str], token: str, *, ca_file: str | None = None, timeout: float = 60.0, retries: int = 5
) -> AuthenticatedClient:
    """Returns a client for the blocking functions of `generated.api`, which then raise `CairnError` on any failure.

    `urls` are instances of `cairn mgmt`, such as `https://10.0.0.11:2580`. After a transient failure, a request is
    sent to the next instance, up to `retries` times. Threads may share the client.
    """
    # The HTTP library would quote a malformed header in its error.
    if not re.fullmatch(r"[!-~]+", token):
        raise CairnError("invalid", "the API token is empty or has characters that no token has")
    instances = [_parse_url(url) for url in ([urls] if isinstance(urls, str) else urls)]
    if not instances:
        raise CairnError("invalid", "no URL of the API is given")
    try:
        tls = ssl.create_default_context(cafile=ca_file) if any(it.scheme == "https" for it in instances) else False
    except OSError as error:
        raise CairnError("invalid", f"cannot read the certificates in {ca_file}: {error}") from None
    session = httpx.Client(
        base_url=instances[0],
        headers={"Authorization": f"Bearer {token}"},
        timeout=httpx.Timeout(timeout, connect=CONNECT_SECONDS),
        transport=_Transport(instances, httpx.HTTPTransport(verify=tls), retries),
    )
    # The generated class shows its token in repr(), so only the session gets it.
    client = AuthenticatedClient(base_url=str(instances[0]), token="unused").set_httpx_client(session)
    return client.set_async_httpx_client(httpx.AsyncClient(base_url=instances[0], transport=_NoAsyncio()))


def unwrap(result: T | Problem | None) -> T:
    """Narrows the result of a generated function to the type that it has on success."""
    if isinstance(result, Problem):
        raise CairnError(result.code, result.detail)
    if result is None:
        raise CairnError("internal", "the response has no body")
    return result


class Page(Protocol[T_co]):
    @property
    def items(self) -> Sequence[T_co]: ...

    @property
    def next_cursor(self) -> str | Unset | None: ...


def pages(fetch: Callable[[str | Unset], Page[T] | Problem | None]) -> Iterator[T]:
    """Yields the items of all pages of a list. `fetch` is called with the cursor of each page."""
    cursor: str | Unset | None = UNSET
    while cursor is not None:
        page: Page[T] = unwrap(fetch(cursor))
        yield from page.items
        cursor = page.next_cursor or None


@contextlib.contextmanager
def ignoring(*codes: str) -> Iterator[None]:
    """Suppresses a `CairnError` that has one of the codes."""
    try:
        yield
    except CairnError as error:
        if error.code not in codes:
            raise


def _parse_url(text: str) -> httpx.URL:
    with contextlib.suppress(httpx.InvalidURL):
        url = httpx.URL(text)
        if url.scheme in ("http", "https") and url.host and url.raw_path == b"/" and not url.userinfo:
            return url
    raise CairnError("invalid", "a URL of the API has the form https://HOST:PORT, without a user or a path")


class _NoAsyncio(httpx.AsyncBaseTransport):
    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        raise CairnError("invalid", "the asyncio functions need a cairn_client.Client, not the result of connect()")


class _Transport(httpx.BaseTransport):
    def __init__(self, instances: list[httpx.URL], inner: httpx.BaseTransport, retries: int) -> None:
        self._instances = instances
        self._inner = inner
        self._retries = retries
        self._current = 0

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if request.method == "POST":
            request.headers.setdefault("Idempotency-Key", str(uuid.uuid4()))
        attempt = 0
        while True:
            index = self._current
            try:
                return self._send(request, self._instances[index])
            except CairnError as error:
                if error.code not in _TRANSIENT:
                    raise
                self._current = (index + 1) % len(self._instances)
                if attempt >= self._retries:
                    raise
            time.sleep(min(FIRST_PAUSE_SECONDS * 2**attempt, PAUSE_SECONDS_MAX))
            attempt += 1

    def _send(self, request: httpx.Request, instance: httpx.URL) -> httpx.Response:
        request.url = request.url.copy_with(scheme=instance.scheme, host=instance.host, port=instance.port)
        request.headers["Host"] = instance.netloc.decode()
        try:
            response = self._inner.handle_request(request)
            kind = response.headers.get("Content-Type", "")
            if kind.startswith("text/event-stream"):
                return response
            response.read()
        except httpx.TransportError as error:
            raise CairnError("unreachable", f"the API at {instance} does not answer: {error}") from None
        if kind.startswith("application/problem+json"):
            problem = Problem.from_dict(response.json())
            raise CairnError(problem.code, problem.detail)
        if not response.is_success or (response.content and not kind.startswith("application/json")):
            raise CairnError("unreachable", f"the answer of {instance} (HTTP {response.status_code}) is not Cairn's")
        return response

    def close(self) -> None:
        self._inner.close()
