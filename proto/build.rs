//! Compiles the `.proto` files without protoc.

use std::path::PathBuf;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    println!("cargo:rerun-if-changed=dray");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let (public, internal) = (files_in("dray/v1")?, files_in("dray/internal/v1")?);
    for (name, has_comments) in [("descriptors", false), ("commented.descriptors", true)] {
        let mut compiler = protox::Compiler::new(["."])?;
        compiler.include_imports(true).include_source_info(has_comments).open_files(&public)?;
        // Unlike `protox::compile`, this encoding keeps our own options.
        std::fs::write(out.join(name), compiler.encode_file_descriptor_set())?;
    }
    let all = protox::compile(public.iter().chain(&internal), ["."])?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .bytes(".dray")
        .btree_map(".dray")
        .skip_debug([
            ".dray.v1.RegistrySettings",
            ".dray.v1.Secret",
            ".dray.v1.SecretValues",
            ".dray.v1.ApplyRequest",
        ])
        .compile_fds_with_config(all, config)?;
    Ok(())
}

fn files_in(dir: &str) -> Result<Vec<PathBuf>> {
    let mut files = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}
