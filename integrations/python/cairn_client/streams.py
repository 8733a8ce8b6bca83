"""The server-sent event streams, which the generated functions cannot read because they never end."""

import json
from collections.abc import Generator, Mapping
from typing import Any

import httpx

from .connection import CairnError
from .generated import AuthenticatedClient
from .generated.models import CurrentMetrics


def _follow(
    client: AuthenticatedClient, path: str, query: Mapping[str, str | None]
) -> Generator[tuple[str, Any], None, None]:
    params = {name: value for name, value in query.items() if value is not None}
    try:
        with client.get_httpx_client().stream("GET", f"/api/v1{path}", params=params) as response:
            if not response.is_success:
                raise CairnError("unreachable", f"the stream was refused with HTTP {response.status_code}")
            name = "message"
            for line in response.iter_lines():
                field, _, value = line.partition(":")
                if field == "event":
                    name = value.strip()
                elif field == "data":
                    yield name, json.loads(value)
                elif not line:
                    name = "message"
    except httpx.TransportError as error:
        raise CairnError("unreachable", f"the stream broke: {error}") from None


def metrics(
    client: AuthenticatedClient, scope: str = "cluster", id: str | None = None
) -> Generator[CurrentMetrics, None, None]:
    """Yields the figures of one thing each second, until it is gone or the instance stops."""
    for _, data in _follow(client, "/metrics/stream", {"scope": scope, "id": id}):
        yield CurrentMetrics.from_dict(data)


def events(client: AuthenticatedClient, *topics: str) -> Generator[tuple[str, Any], None, None]:
    """Yields the name and the data of each event of these topics, or of all."""
    return _follow(client, "/events/stream", {"topic": ",".join(topics) or None})
