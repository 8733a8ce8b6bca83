//! The NVMe/TCP target of Cairn.
