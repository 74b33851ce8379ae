//! The bar chart of the manual, as SVG: KVAtlas beside each row's best rival and round robin.

use std::fmt::{self, Formatter};

use super::figures::LatencyMetric;
use super::summary::{Baseline, ComparisonGroup};

const TITLE: &str = "Mean time to first token, as a multiple of KVAtlas's";
const SUBTITLE: &str = "Shorter is better. Simulated engines, generated traffic.";

/// The CSS class and the label of each bar of a group.
const SERIES: [(&str, &str); 3] = [
    ("ours", "KVAtlas"),
    ("rival", "Best rival of each row"),
    ("round-robin", "Round robin"),
];

/// The chart has its own background, because a page's theme can differ from the browser's.
const STYLE: &str = "
text { font: 13px system-ui, sans-serif; fill: #1f2328; dominant-baseline: central }
.title { font-size: 16px; font-weight: 600 }
.value { font-size: 11px }
.background { fill: #ffffff }
.ours { fill: #2f81f7 }
.rival { fill: #e08a1e }
.round-robin { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .background { fill: #0d1117 }
}
";

/// Longer bars are cut, or round robin's collapse would hide the differences between the others.
const MULTIPLE_MAX: f64 = 4.0;

// In pixels.
const WIDTH: usize = 720;
const MARGIN: usize = 20;
const HEADER_HEIGHT: usize = 100;
const LEGEND_PITCH: usize = 180;
const BARS_LEFT: usize = 116;
const BAR_HEIGHT: usize = 11;
const BAR_PITCH: usize = 13;
const GROUP_PITCH: usize = 52;
const UNIT_WIDTH: f64 = 120.0;

/// Displays as an SVG document. The groups' names must be free of XML's special characters.
pub(crate) struct Chart<'a>(pub(crate) &'a [ComparisonGroup]);

impl fmt::Display for Chart<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self(groups) = self;
        let all = ComparisonGroup::union(groups);
        let height = HEADER_HEIGHT + GROUP_PITCH * (groups.len() + 1);

        writeln!(
            f,
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">"#
        )?;
        writeln!(f, "<title>{TITLE}</title>")?;
        writeln!(f, "<style>{STYLE}</style>")?;
        writeln!(
            f,
            r#"<rect class="background" width="100%" height="100%" rx="6"/>"#
        )?;

        write_header(f)?;
        for (position, group) in groups.iter().chain([&all]).enumerate() {
            write_group(f, group, HEADER_HEIGHT + GROUP_PITCH * position)?;
        }
        writeln!(f, "</svg>")
    }
}

fn write_header(f: &mut Formatter<'_>) -> fmt::Result {
    write_text(f, "title", MARGIN, 24, TITLE)?;
    write_text(f, "label", MARGIN, 46, SUBTITLE)?;

    let top = 70;
    for (position, (class, label)) in SERIES.into_iter().enumerate() {
        let left = BARS_LEFT + LEGEND_PITCH * position;
        write_bar(f, class, left, top, BAR_HEIGHT)?;
        write_text(
            f,
            "label",
            left + BAR_HEIGHT + 6,
            top + BAR_HEIGHT / 2,
            label,
        )?;
    }
    Ok(())
}

fn write_group(f: &mut Formatter<'_>, group: &ComparisonGroup, group_top: usize) -> fmt::Result {
    let middle = group_top + BAR_PITCH + BAR_HEIGHT / 2;
    write_text(f, "label", MARGIN, middle, group.name)?;

    let multiples = [
        Some(1.0),
        group.multiple(Baseline::BestRival, LatencyMetric::TtftMean),
        group.multiple(Baseline::round_robin(), LatencyMetric::TtftMean),
    ];
    for (position, ((class, _), multiple)) in SERIES.into_iter().zip(multiples).enumerate() {
        let Some(multiple) = multiple else { continue };
        let top = group_top + BAR_PITCH * position;
        let width = (multiple.min(MULTIPLE_MAX) * UNIT_WIDTH).round() as usize;
        let right = BARS_LEFT + width;
        write_bar(f, class, BARS_LEFT, top, width)?;

        let mut value = format!("{multiple:.2}");
        if multiple > MULTIPLE_MAX {
            write_bar(f, "background", right - 16, top, 4)?;
            value.push_str(" (bar cut)");
        }
        write_text(f, "value", right + 6, top + BAR_HEIGHT / 2, &value)?;
    }
    Ok(())
}

fn write_bar(f: &mut Formatter<'_>, class: &str, x: usize, y: usize, width: usize) -> fmt::Result {
    writeln!(
        f,
        r#"<rect class="{class}" x="{x}" y="{y}" width="{width}" height="{BAR_HEIGHT}"/>"#
    )
}

fn write_text(f: &mut Formatter<'_>, class: &str, x: usize, y: usize, text: &str) -> fmt::Result {
    writeln!(f, r#"<text class="{class}" x="{x}" y="{y}">{text}</text>"#)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::results::summary::tests::row;

    #[test]
    fn bars_are_to_scale_unless_they_are_marked_as_cut() {
        let groups = [ComparisonGroup {
            name: "chats",
            rows: vec![row(2.0, 1.0, 20.0)],
        }];
        let svg = Chart(&groups).to_string();
        let has_bar = |class: &str, multiple: f64| {
            let width = format!(r#"width="{}""#, multiple * UNIT_WIDTH);
            svg.lines()
                .any(|line| line.contains(class) && line.contains(&width))
        };

        assert!(has_bar("ours", 1.0), "{svg}");
        assert!(has_bar("rival", 0.5), "{svg}");
        assert!(has_bar("round-robin", MULTIPLE_MAX), "{svg}");
        for text in [">chats<", ">all<", ">0.50<", ">10.00 (bar cut)<"] {
            assert!(svg.contains(text), "{text} is missing from {svg}");
        }
    }
}
