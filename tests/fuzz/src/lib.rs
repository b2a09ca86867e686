//! Fuzz targets for what root parses from untrusted sources, and for manifests and Compose files.
//!
//! Each target's module has `seeds`, which returns valid inputs, and `run`. `run` returns an error
//! if the input is rejected, and panics if it finds a bug. A fuzzer can't guess checksums, so `run`
//! adds the correct ones.
//!
//! `make fuzz` runs the targets. To keep a crash as a test, copy its input to
//! `regressions/TARGET/`.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]

pub mod checkpoint_file;
pub mod compose;
pub mod criu_images;
pub mod file_stream;
pub mod manifest;
mod parts;
pub mod pre_restore;
mod scratch;
pub mod tar_layer;
pub mod volume_stream;

/// Writes the seeds into the directory that `DRAY_FUZZ_SEEDS` names, if it is set.
///
/// # Panics
/// If a seed can't be written.
pub fn write_seeds(seeds: Vec<Vec<u8>>) {
    let Some(dir) = std::env::var_os("DRAY_FUZZ_SEEDS").map(std::path::PathBuf::from) else {
        return;
    };
    for (number, seed) in seeds.iter().enumerate() {
        std::fs::write(dir.join(format!("seed-{number}")), seed).expect("write a seed");
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// A rejected seed would leave the fuzzer in the first few checks of its parser.
    fn replay(target: &str, seeds: &[Vec<u8>], run: fn(&[u8]) -> anyhow::Result<()>) {
        assert!(!seeds.is_empty());
        for (number, seed) in seeds.iter().enumerate() {
            run(seed).unwrap_or_else(|error| panic!("seed {number} was rejected: {error:#}"));
        }

        let regressions = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions").join(target);
        for file in std::fs::read_dir(regressions).into_iter().flatten() {
            let path = file.unwrap().path();
            println!("{}: {:?}", path.display(), run(&std::fs::read(&path).unwrap()));
        }
    }

    macro_rules! replay_tests {
        ($($target:ident),+) => {$(
            #[test]
            fn $target() {
                replay(stringify!($target), &crate::$target::seeds(), crate::$target::run);
            }
        )+};
    }

    replay_tests!(
        checkpoint_file,
        compose,
        criu_images,
        file_stream,
        manifest,
        pre_restore,
        tar_layer,
        volume_stream
    );
}
