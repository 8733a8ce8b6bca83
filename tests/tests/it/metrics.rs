//! Metrics, their history and `cairn top`.
