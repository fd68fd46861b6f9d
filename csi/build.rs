//! Compiles the library that the share server loads into NFS-Ganesha. See `src/node/share/preload.rs`.

use std::path::Path;

const SOURCE: &str = "src/node/share/preload.c";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let compiler = cc::Build::new().try_get_compiler()?;
    let output = Path::new(&std::env::var("OUT_DIR")?).join("preload.so");
    // Only the compiler's path is used, because the flags of a static build do not apply to a shared library. Without
    // the C library, the result requires no symbol versions, and so also loads on older distributions.
    let status = std::process::Command::new(compiler.path())
        .args(["-shared", "-fPIC", "-nostdlib", "-O2", "-Wall", "-U_FORTIFY_SOURCE", "-s", SOURCE, "-o"])
        .arg(output)
        .status()?;
    if status.success() { Ok(()) } else { Err(format!("cannot compile {SOURCE}: {status}").into()) }
}
