//! Durations of the individual migration steps on source and target.

use std::collections::BTreeMap;

use dray_e2e::view::Migration;

use crate::report::{median, millis};

/// Step durations in milliseconds, keyed by side and step name, in start order.
#[derive(Debug, Clone, Default)]
pub(crate) struct StepDurations {
    took: BTreeMap<String, Vec<f64>>,
    order: Vec<String>,
}

impl StepDurations {
    pub(crate) fn add(&mut self, migration: &Migration) {
        let mut steps: Vec<_> = migration.steps.iter().collect();
        steps.sort_by_key(|step| step.started_at);
        for step in steps {
            let name = format!("{} {}", step.side, step.name);
            if !self.order.contains(&name) {
                self.order.push(name.clone());
            }
            self.took.entry(name).or_default().push(millis(step.took_us));
        }
    }

    /// Formats the median duration of each step.
    pub(crate) fn render(&self) -> String {
        let line = |name: &String| format!("  {name:<28} {:>9.1} ms\n", self.median(name));
        self.order.iter().map(line).collect()
    }

    /// Formats each step's median next to that of another case, with the difference.
    pub(crate) fn render_comparison(&self, other: &StepDurations) -> String {
        let line = |name: &String| {
            let own = self.median(name);
            let others = other.median(name);
            format!("  {name:<28} {own:>9.1} ms, {others:>9.1} ms: {:>+9.1} ms\n", own - others)
        };
        self.order.iter().map(line).collect()
    }

    fn median(&self, name: &str) -> f64 {
        self.took.get(name).map_or(f64::NAN, |values| median(values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(took: &[(&str, f64)]) -> StepDurations {
        let mut steps = StepDurations::default();
        for (name, ms) in took {
            steps.order.push((*name).to_owned());
            steps.took.insert((*name).to_owned(), vec![*ms]);
        }
        steps
    }

    #[test]
    fn steps_render_in_order_and_compare() {
        let large = steps(&[("b", 20.0), ("a", 1.5)]);
        let small = steps(&[("a", 1.0), ("b", 5.0)]);
        let words = |story: String| story.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(words(large.render()), "b 20.0 ms a 1.5 ms");
        assert_eq!(
            words(large.render_comparison(&small)),
            "b 20.0 ms, 5.0 ms: +15.0 ms a 1.5 ms, 1.0 ms: +0.5 ms"
        );
    }
}
