//! "Did you mean" suggestions for misspelled field names and values.

/// Returns the known name closest to `written`, or `None` if no name is close enough.
pub(super) fn nearest<'k>(written: &str, known: &[&'k str]) -> Option<&'k str> {
    let limit = 1 + written.chars().count() / 4;
    let lowercase = written.chars().take(64).collect::<String>().to_lowercase();
    let distance = |name: &str| strsim::osa_distance(&lowercase, &name.to_lowercase());
    let best = known.iter().copied().min_by_key(|name| distance(name))?;
    let prefix = written.len() > 2 && (best.starts_with(written) || written.starts_with(best));
    (distance(best) <= limit || prefix).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn suggests_closest_name() {
        let known = ["replicas", "template", "kind", "migration", "onNodeLoss"];
        for (written, meant) in [
            ("replcas", Some("replicas")),
            ("replica", Some("replicas")),
            ("Kind", Some("kind")),
            ("knid", Some("kind")),
            ("onnodeloss", Some("onNodeLoss")),
            ("temp", Some("template")),
            ("volumes", None),
            ("x", None),
        ] {
            assert_eq!(nearest(written, &known), meant, "{written}");
        }
    }
}
