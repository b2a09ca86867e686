//! Compiles each `src/NAME.bpf.c` to `NAME.bpf.o`, which the module of that name embeds.

use std::env;
use std::error::Error;
use std::path::Path;
use std::process::{Command, ExitCode};

const OBJECTS: [&str; 5] = ["devices", "fail_closed", "kernel", "peers", "services"];

fn main() -> ExitCode {
    println!("cargo::rerun-if-env-changed=CLANG");

    for name in OBJECTS {
        if let Err(error) = compile(name) {
            println!("cargo::error={error}");
            return ExitCode::FAILURE;
        }
    }

    ExitCode::SUCCESS
}

fn compile(name: &str) -> Result<(), Box<dyn Error>> {
    let source = format!("src/{name}.bpf.c");
    println!("cargo::rerun-if-changed={source}");

    let clang = env::var("CLANG").unwrap_or_else(|_| "clang".into());
    let libbpf_headers = env::var("DEP_BPF_INCLUDE")?;
    // For BPF, clang doesn't search the directory in which Debian has `asm/types.h`.
    let system_headers = format!("/usr/include/{}-linux-gnu", env::consts::ARCH);
    let object = Path::new(&env::var("OUT_DIR")?).join(format!("{name}.bpf.o"));

    // The verifier rejects unoptimized code, and libbpf needs the types that `-g` records. The
    // instruction set is named because clang's default depends on its version.
    let status = Command::new(&clang)
        .args(["-target", "bpf", "-mcpu=v3", "-O2", "-g", "-Wall"])
        .args(["-fno-stack-protector", "-fdebug-compilation-dir=."])
        .args(["-isystem", &libbpf_headers, "-idirafter", &system_headers])
        .args(["-c", &source, "-o"])
        .arg(object)
        .status()
        .map_err(|cause| {
            format!(
                "failed to run {clang}, which compiles the BPF programs: {cause}. Run `make \
                 setup`, install clang 14 or newer, or set CLANG to its path"
            )
        })?;

    if !status.success() {
        return Err(format!("{clang} failed to compile {source}").into());
    }
    Ok(())
}
