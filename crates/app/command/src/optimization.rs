//! A bare `cargo run` and the tests compile without optimization, and nobody should judge Cairn's speed by that.

/// Says on stderr that this executable is slow, if it is.
pub fn note_if_unoptimized() {
    if cfg!(unoptimized) {
        eprintln!(
            "note: this build is not optimized, so it is several times slower than a release; for real use and for \
             benchmarks, build with `cargo build --release`"
        );
    }
}
