//! The picture at the top of the page: a bar for each row, beside the row's best peer.

use std::fmt::Write as _;

use super::ratios::BesideBest;
use super::stats::MedianEstimate;

/// Pixels to the left of the bars, for the rows' titles.
const TITLES_WIDTH: f64 = 480.0;
/// Pixels for the longest bar, and to its right for the names of the peers.
const BARS_WIDTH: f64 = 340.0;
const NAMES_WIDTH: f64 = 100.0;
/// Pixels above the first row, of each row, and below the last row.
const TOP: f64 = 56.0;
const ROW_HEIGHT: f64 = 19.0;
const BOTTOM: f64 = 26.0;
const AHEAD: &str = "#0b6bcb";
const BEHIND: &str = "#b3541e";
const PEER: &str = "#e2e5e9";

/// Draws the shipped build's CPU time inside a bar of the best peer's. A line marks the confidence interval.
pub(super) fn svg(rows: &[BesideBest]) -> String {
    let bars: Vec<(&BesideBest, MedianEstimate)> =
        rows.iter().filter_map(|best| Some((best, best.shipped?))).collect();
    let ratio_max = bars.iter().map(|(_, ratio)| ratio.interval.1).fold(1.0, f64::max);
    // The width of a peer's bar.
    let unit = BARS_WIDTH / ratio_max;
    let width = TITLES_WIDTH + BARS_WIDTH + NAMES_WIDTH;
    let axis = TOP + ROW_HEIGHT * bars.len() as f64;
    let height = axis + BOTTOM;
    let names = TITLES_WIDTH + BARS_WIDTH + 10.0;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="white"/>
<text x="10" y="22" font-size="14" font-weight="bold">CPU time per request, beside the best peer of each row. Shorter is better.</text>
<text x="{TITLES_WIDTH}" y="46" fill="{AHEAD}">ringway</text>
<text x="{names}" y="46" font-weight="bold">best peer</text>
"#
    );
    for (at, (best, ratio)) in bars.iter().enumerate() {
        svg.push_str(&bar(best, *ratio, TOP + ROW_HEIGHT * at as f64, unit));
    }
    for tick in [0.0, 0.25, 0.5, 0.75, 1.0] {
        let x = TITLES_WIDTH + tick * unit;
        let _ = writeln!(svg, r#"<text x="{x:.0}" y="{}" text-anchor="middle">{tick}</text>"#, axis + 14.0);
    }
    svg + "</svg>\n"
}

fn bar(best: &BesideBest, ratio: MedianEstimate, top: f64, unit: f64) -> String {
    let colour = if ratio.value <= 1.0 { AHEAD } else { BEHIND };
    let [length, low, high] = [ratio.value, ratio.interval.0, ratio.interval.1].map(|ratio| ratio * unit);
    let title = best.row.title();
    let peer = best.peer.name();
    let names = BARS_WIDTH + 10.0;
    format!(
        r#"<g transform="translate({TITLES_WIDTH} {top})">
<text x="-8" y="11" text-anchor="end">{title}</text><text x="{names}" y="11">{peer}</text>
<rect width="{unit:.0}" height="14" fill="{PEER}"/><rect width="{length:.0}" height="14" fill="{colour}"/>
<path d="M{low:.0} 7H{high:.0}" stroke="black" stroke-width="2"/>
</g>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::peer::Peer;
    use crate::peers::row::Row;

    #[test]
    fn bar_of_a_row_that_is_behind_is_longer_than_its_peers_and_fits_the_chart() {
        let row = |row, value| {
            let shipped = Some(MedianEstimate { value, interval: (value, value) });
            BesideBest { row, peer: Peer::Nginx, shipped, release: None }
        };
        let svg = svg(&[row(Row::Small, 0.5), row(Row::Large, 2.0)]);
        for (width, colour) in [(85, AHEAD), (340, BEHIND), (170, PEER)] {
            let bar = format!(r#"<rect width="{width}" height="14" fill="{colour}"/>"#);
            assert!(svg.contains(&bar), "{bar} is not in\n{svg}");
        }
    }
}
