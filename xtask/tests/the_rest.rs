//! Says which tests `cargo test` has left out. Cargo runs packages in the order of their names, so this comes last.

fn main() {
    // Nextest asks for a list of tests, and `cargo xtask` runs all of them.
    if std::env::args().any(|word| word == "--list") {
        return;
    }
    eprintln!(
        "\n`cargo test` runs the tests of the crates. Those that need root or a missing client program were skipped.\n\
         `.ci/run` runs the rest too, as root: the system tests, the models, the fuzz corpus and the lints.\n\
         See docs/testing.md.\n"
    );
}
