"""A stand-in for the registrar, which tells real kubelets where the node plug-in listens."""

import socketserver
import struct

from claims import encode

# RFC 9113, sections 3.4 and 6.
PREFACE_SIZE = 24
FRAME_HEAD = struct.Struct(">3sBBI")
DATA = 0
HEADERS = 1
SETTINGS = 4
END_STREAM = 1
ACK = 1
END_HEADERS = 4
# RFC 7541: the entry `:status: 200` of the static table, and fields without indexing.
HEAD = b"\x88\x00\x0ccontent-type\x10application/grpc"
TRAILERS = b"\x00\x0bgrpc-status\x010"


class Registrar(socketserver.StreamRequestHandler):
    """Answers each gRPC call as `GetInfo`. The kubelet's other call has a reply without fields, and so accepts any."""

    info = encode({1: "CSIPlugin", 2: "csi.cairn", 3: "/var/lib/kubelet/plugins/csi.cairn/csi.sock", 4: "1.0.0"})

    def send(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        self.wfile.write(FRAME_HEAD.pack(len(payload).to_bytes(3), kind, flags, stream) + payload)

    def handle(self) -> None:
        self.rfile.read(PREFACE_SIZE)
        self.send(SETTINGS, 0, 0)
        while head := self.rfile.read(FRAME_HEAD.size):
            size, kind, flags, stream = FRAME_HEAD.unpack(head)
            self.rfile.read(int.from_bytes(size))
            if kind == SETTINGS and not flags & ACK:
                self.send(SETTINGS, ACK, stream)
            elif kind == DATA and flags & END_STREAM:
                self.send(HEADERS, END_HEADERS, stream, HEAD)
                self.send(DATA, 0, stream, struct.pack(">BI", 0, len(self.info)) + self.info)
                self.send(HEADERS, END_HEADERS | END_STREAM, stream, TRAILERS)
