"""What the driver remembers about attaches and detaches of one volume that overlap.

Cinder updates the row of an attachment only after the driver has returned and its lock is free. So the next call may
find a row that has ended, or one that does not name its host yet. Notes in the volume's tags fill that gap, for every
`cinder-volume`. A volume with a single attachment needs none.
"""

import hashlib
import textwrap
from collections.abc import Callable, Mapping
from typing import Any

TAG_PREFIX = "cinder.overlap."
TAG_SIZE_MAX = 128
HOST_KEYS = ("initiator", "nqn", "host")


def has_notes(tags: Mapping[str, str]) -> bool:
    return any(key.startswith(TAG_PREFIX) for key in tags)


class Overlaps:
    """Cinder's attachments of a volume, corrected by the notes. A note is a letter and a digest of a row or a host."""

    def __init__(self, rows: list[Any], tags: Mapping[str, str]) -> None:
        self._rows = rows
        self._stored = {key: value for key, value in tags.items() if key.startswith(TAG_PREFIX)}
        notes = " ".join(self._stored.values()).split()
        # Rows whose detach is done.
        self._ended = {note[1:] for note in notes if note[0] == "e"}
        # Rows that had no host at an attach, and the hosts of those attaches.
        self._waiting = {note[1:] for note in notes if note[0] == "w"}
        self._attaching = [note[1:] for note in notes if note[0] == "a"]
        # Hosts that have detached, and have kept their access for another attachment.
        self._kept = {note[1:] for note in notes if note[0] == "k"}
        if notes:
            self._drop_outdated()

    @property
    def live_rows(self) -> list[Any]:
        return [row for row in self._rows if not self._ended or _digest(row.id) not in self._ended]

    def attach(self, connector: Mapping[str, Any], host: str, admitted: Callable[[], list[str]]) -> None:
        unnamed = {_digest(row.id) for row in self._rows if not row.connector}
        if self._ended and not unnamed:
            # An existing attachment is connected again.
            self._ended -= {_digest(row.id) for row in self._rows if row.connector == connector}
        elif unnamed and len(self._rows) > 1:
            self._waiting |= unnamed
            is_known = _digest(host) in self._needed_hosts() | self._kept
            if len(unnamed) > 1 and not is_known and _digest(host) in map(_digest, admitted()):
                # The volume's first attach is still in progress. It was alone then, and so has left no note.
                self._attaching.append(_digest(host))
            if self._attaching.count(_digest(host)) < len(self._waiting):
                self._attaching.append(_digest(host))

    def detach(self, connector: Mapping[str, Any]) -> None:
        matching = [row for row in self._rows if row.connector == connector]
        # Among rows with equal connectors, a second detach looks like the first one repeated. Their host keeps its
        # access until Cinder has deleted them.
        if len(matching) == len(self._rows) == 1:
            self._rows = []
        elif len(matching) == 1:
            self._ended.add(_digest(matching[0].id))
        elif not matching:
            # Cinder undoes an attach that has failed.
            self._end_attach(connector)
        self._kept |= _hosts(connector)

    def is_released(self, host: str) -> bool:
        """Whether a host has detached, and no attachment needs it."""
        return _digest(host) in self._kept - self._needed_hosts()

    @property
    def has_released_hosts(self) -> bool:
        return bool(self._kept - self._needed_hosts())

    def forget(self) -> None:
        """All hosts have lost their access."""
        self._rows = []
        self._drop_outdated()

    def tags(self) -> dict[str, str]:
        """The notes that are left once the released hosts have lost their access."""
        if not self.live_rows:
            return {}
        kinds = {"e": self._ended, "w": self._waiting, "a": self._attaching, "k": self._kept & self._needed_hosts()}
        text = " ".join(kind + digest for kind, digests in kinds.items() for digest in sorted(digests))
        return {f"{TAG_PREFIX}{index}": line for index, line in enumerate(textwrap.wrap(text, TAG_SIZE_MAX))}

    def tag_changes(self) -> dict[str, str | None]:
        wanted = self.tags()
        return {key: wanted.get(key) for key in self._stored | wanted if wanted.get(key) != self._stored.get(key)}

    def _needed_hosts(self) -> set[str]:
        return set(self._attaching).union(*(_hosts(row.connector or {}) for row in self.live_rows))

    def _end_attach(self, connector: Mapping[str, Any]) -> None:
        for host in _hosts(connector).intersection(self._attaching):
            self._attaching.remove(host)

    def _drop_outdated(self) -> None:
        for row in self._rows:
            if row.connector and _digest(row.id) in self._waiting:
                self._end_attach(row.connector)
        self._ended &= {_digest(row.id) for row in self._rows}
        self._waiting &= {_digest(row.id) for row in self._rows if not row.connector}
        if not self._waiting or not self._attaching:
            self._waiting.clear()
            self._attaching.clear()


def _hosts(connector: Mapping[str, Any]) -> set[str]:
    return {_digest(connector[key]) for key in HOST_KEYS if connector.get(key)}


def _digest(name: str) -> str:
    """Names may be longer than a tag. Cairn stores those of initiators in lower case."""
    return hashlib.sha256(name.lower().encode()).hexdigest()[:10]
