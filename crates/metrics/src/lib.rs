//! Counters, latency histograms and the reports that carry them.
