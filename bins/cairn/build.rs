//! Has the linker fold identical functions, if it can. Each crate has its own instances of generic code.

use std::env;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const FOLD: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if links_with(FOLD).unwrap_or(false) {
        println!("cargo::rustc-link-arg-bins={FOLD}");
    }
}

/// Links an empty program as Cargo will link the executable. LLD and mold know the flag; GNU ld does not.
fn links_with(flag: &str) -> Option<bool> {
    let out = PathBuf::from(env::var_os("OUT_DIR")?);
    std::fs::write(out.join("probe.rs"), "fn main() {}").ok()?;
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(out.join("probe.rs")).arg("--out-dir").arg(&out).args(["--target", &env::var("TARGET").ok()?]);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS").ok()?.split('\x1f').filter(|flag| !flag.is_empty()));
    Some(rustc.arg(format!("-Clink-arg={flag}")).stderr(Stdio::null()).status().ok()?.success())
}
