"""A typed client of Cairn's REST API.

`generated.api` has a module for each operation, and `generated.models` has the objects. `volumes`, `exports`,
`subsystems` and `attachments` combine operations into steps that are safe to repeat.
"""

from .connection import CairnError, connect, ignoring, pages, unwrap
from .generated import AuthenticatedClient as Client

__all__ = ["CairnError", "Client", "connect", "ignoring", "pages", "unwrap"]
