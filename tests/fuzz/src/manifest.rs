//! Manifests, as `clusterctl apply -f` parses and validates them and prints their errors.

use anyhow::Result;

pub fn run(input: &[u8]) -> Result<()> {
    crate::scratch::confined(|dir| {
        let path = dir.join("manifest.yaml");
        std::fs::write(&path, input)?;
        clusterctl::validate_files(&[path.display().to_string()])
    })
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let reference = include_str!("../../../docs/manifest.md").split("```yaml\n").nth(1);
    let seeds = [
        reference.and_then(|block| block.split("```").next()).expect("the reference manifest"),
        include_str!("../../../examples/postgres.yaml"),
        include_str!("../../../examples/site.yaml"),
        r#"{"apiVersion": "dray/v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"key": "dmFsdWU="}}"#,
    ];
    seeds.map(Vec::from).into()
}
