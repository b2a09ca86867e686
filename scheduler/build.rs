//! Packs the relocations of optimized binaries. The loader reads them all, and unpacked they add
//! 1.3 MiB to a scheduler's memory. Needs glibc 2.36, which every supported system has.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
