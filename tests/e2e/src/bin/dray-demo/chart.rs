//! Renders the load-balancing demo as an SVG chart: CPU usage per node on top, p99 latency below,
//! and a marker for each migration.

use std::ops::Range;

/// Measurements of the load-balancing demo. Times are in seconds since its start.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    pub(crate) rise_s: f32,
    pub(crate) end_s: f32,
    /// Each request's latency, in milliseconds.
    pub(crate) latencies: Vec<(f32, f32)>,
    /// Each node's CPU usage, in percent.
    pub(crate) loads: Vec<(f32, Vec<u64>)>,
    /// Time and label of each migration.
    pub(crate) migrations: Vec<(f32, String)>,
}

impl Timeline {
    pub(crate) fn p99_ms(&self, period: &Range<f32>) -> f32 {
        let mut all: Vec<f32> = self
            .latencies
            .iter()
            .filter(|(at_s, _)| period.contains(at_s))
            .map(|(_, ms)| *ms)
            .collect();
        all.sort_by(f32::total_cmp);
        all.get(all.len() * 99 / 100).copied().unwrap_or(0.0)
    }

    pub(crate) fn requests_per_s(&self, period: &Range<f32>) -> f32 {
        let requests = self.latencies.iter().filter(|(at_s, _)| period.contains(at_s)).count();
        requests as f32 / (period.end - period.start).max(1.0)
    }
}

const COLORS: [&str; 3] = ["#d55e00", "#0072b2", "#009e73"];
const PANEL_HEIGHT: f32 = 120.0;
/// Width of each bucket of the latency curve, in seconds.
const BUCKET_S: f32 = 5.0;

pub(crate) fn svg(timeline: &Timeline) -> String {
    let x = |at_s: f32| 60.0 + 680.0 * at_s / timeline.end_s;
    let text = |x: f32, y: f32, color: &str, text: &str| {
        format!(r#"<text x="{x:.0}" y="{y:.0}" fill="{color}">{text}</text>"#)
    };

    let line = |points: Vec<(f32, f32)>, bottom: f32, top_value: f32, style: &str| {
        let point = |(at_s, value): (f32, f32)| {
            format!("{:.0},{:.0} ", x(at_s), bottom - PANEL_HEIGHT * value / top_value)
        };
        format!(
            r#"<polyline fill="none" {style} points="{}"/>"#,
            points.into_iter().map(point).collect::<String>()
        )
    };

    let starts = std::iter::successors(Some(0.0), |at_s| Some(at_s + BUCKET_S))
        .take_while(|at_s| *at_s + BUCKET_S <= timeline.end_s);
    let p99: Vec<_> = starts
        .map(|at_s| (at_s + BUCKET_S / 2.0, timeline.p99_ms(&(at_s..at_s + BUCKET_S))))
        .collect();
    let most_ms = (p99.iter().map(|(_, ms)| *ms).fold(1.0, f32::max) / 10.0).ceil() * 10.0;
    let mut parts = vec![line(p99, 350.0, most_ms, r##"stroke="#222" stroke-width="2""##)];

    for (title, bottom, top) in [
        ("CPU used per node", 190.0, "100%".into()),
        ("p99 latency of all clients", 350.0, format!("{most_ms} ms")),
    ] {
        parts.push(line(
            vec![(0.0, 1.0), (0.0, 0.0), (timeline.end_s, 0.0)],
            bottom,
            1.0,
            r##"stroke="#999""##,
        ));

        parts.extend([
            text(60.0, bottom - 128.0, "#222", title),
            text(10.0, bottom - 115.0, "#666", &top),
            text(45.0, bottom, "#666", "0"),
        ]);
    }

    for (node, color) in COLORS.iter().enumerate() {
        let points = timeline
            .loads
            .iter()
            .filter_map(|(at_s, load)| Some((*at_s, *load.get(node)? as f32)))
            .collect();
        parts.push(line(points, 190.0, 100.0, &format!(r#"stroke="{color}" stroke-width="2""#)));
        parts.push(text(748.0, 90.0 + 18.0 * node as f32, color, &format!("node-{}", node + 1)));
    }

    let migrations =
        timeline.migrations.iter().map(|(at_s, what)| (*at_s, format!("live migration: {what}")));
    for (nth, (at_s, what)) in
        [(timeline.rise_s, "load rises".into())].into_iter().chain(migrations).enumerate()
    {
        let top = 8.0 + 14.0 * (nth % 3) as f32;
        parts.push(line(
            vec![(at_s, 0.0), (at_s, 350.0 - top)],
            350.0,
            PANEL_HEIGHT,
            r##"stroke="#999" stroke-dasharray="3""##,
        ));

        parts.extend([
            text(x(at_s) + 4.0, top + 10.0, "#222", &what),
            text(x(at_s) - 10.0, 366.0, "#666", &format!("{at_s:.0} s")),
        ]);
    }

    let head = r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 375" font-family="sans-serif" font-size="12">"#;
    format!(
        "{head}\n<rect width=\"800\" height=\"375\" fill=\"white\"/>\n{}\n</svg>\n",
        parts.join("\n")
    )
}
