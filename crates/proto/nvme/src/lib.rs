//! The NVMe/TCP protocol without sockets.
