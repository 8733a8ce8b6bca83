//! Makes the executable smaller, as far as the linker allows. Each crate has its own instances of generic code.
//!
//! The linker folds identical functions. In a release, GCC also runs the linker through this program, which then
//! compacts the symbol table.

#[path = "build/symbols.rs"]
mod symbols;

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

const FOLD: &str = "-Wl,--icf=all";
/// The first argument of this program when it runs the linker.
const LINK: &str = "--link";
const PROBE: &str = r#"
    #[inline(never)]
    fn named_frame<T>() -> bool { std::backtrace::Backtrace::force_capture().to_string().contains("named_frame") }
    fn main() { assert!(named_frame::<u8>() && named_frame::<u16>()) }
"#;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    if let [mode, linker, arguments @ ..] = &arguments[..]
        && mode == LINK
    {
        return link(linker, arguments);
    }
    println!("cargo::rerun-if-changed=build.rs");
    for flags in [Some(vec![FOLD.to_owned()]), wrapper_flags()].into_iter().flatten() {
        if links_with(&flags).unwrap_or(false) {
            flags.iter().for_each(|flag| println!("cargo::rustc-link-arg-bins={flag}"));
        }
    }
    ExitCode::SUCCESS
}

/// Builds for tests and for debuggers keep every symbol.
fn wrapper_flags() -> Option<Vec<String>> {
    let is_release = env::var("OPT_LEVEL").ok()? == "2" && env::var("DEBUG").ok()? == "false";
    let wrapper = format!("{},{LINK}", env::current_exe().ok()?.to_str()?);
    is_release.then(|| vec!["-wrapper".to_owned(), wrapper])
}

/// Links a small program as Cargo will link the executable, and checks its backtrace if it can run here. LLD and mold
/// can fold, but GNU ld cannot. GCC takes a wrapper, but Clang does not.
fn links_with(flags: &[String]) -> Option<bool> {
    let (out, target) = (PathBuf::from(env::var_os("OUT_DIR")?), env::var("TARGET").ok()?);
    std::fs::write(out.join("probe.rs"), PROBE).ok()?;
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(out.join("probe.rs")).arg("--out-dir").arg(&out).args(["--target", &target, "-Cstrip=debuginfo"]);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS").ok()?.split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(flags.iter().map(|flag| format!("-Clink-arg={flag}")));
    let succeeds = |command: &mut Command| command.stderr(Stdio::null()).status().is_ok_and(|it| it.success());
    Some(succeeds(&mut rustc) && (env::var("HOST").ok()? != target || succeeds(&mut Command::new(out.join("probe")))))
}

/// Runs the linker, and compacts what it has written.
fn link(linker: &OsString, arguments: &[OsString]) -> ExitCode {
    if !Command::new(linker).args(arguments).status().expect("start the linker").success() {
        return ExitCode::FAILURE;
    }
    if let Some([_, output]) = arguments.windows(2).find(|pair| pair[0] == "-o")
        && let Some(compact) = symbols::compact(&std::fs::read(output).expect("read the executable"))
    {
        std::fs::write(output, compact).expect("write the executable");
    }
    ExitCode::SUCCESS
}
