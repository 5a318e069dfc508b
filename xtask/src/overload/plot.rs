//! Served against offered requests, as a picture for the manual.

use super::Curves;

const PANEL_WIDTH: usize = 300;
/// The size of the area inside the axes.
const WIDTH: f64 = 220.0;
const HEIGHT: f64 = 150.0;
const WITH: &str = "#0b6bcb";
const WITHOUT: &str = "#b3541e";

/// One panel for each workload, side by side.
pub(super) fn svg(panels: &[(&str, Curves)]) -> String {
    let width = PANEL_WIDTH * panels.len();
    let panels: String =
        panels.iter().enumerate().map(|(at, (name, curves))| panel(at, name, curves)).collect();
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} 265" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="white"/>
{panels}<text x="55" y="253" fill="{WITH}">━ default</text>
<text x="135" y="253" fill="{WITHOUT}">┅ overload_wait: 0s</text>
</svg>
"#
    )
}

fn panel(at: usize, name: &str, curves: &Curves) -> String {
    let points = curves.with_admission.iter().chain(&curves.without_admission);
    let (offered_max, served_max) = points.fold((1.0, 1.0), |max, it| (it.0.max(max.0), it.1.max(max.1)));
    let line = |points: &[(f64, f64)]| -> String {
        let point =
            |(x, y): &(f64, f64)| format!(" {:.0},{:.0}", x / offered_max * WIDTH, -y / served_max * HEIGHT);
        points.iter().map(point).collect()
    };
    let (with, without) = (line(&curves.with_admission), line(&curves.without_admission));
    let (left, middle) = (55 + at * PANEL_WIDTH, WIDTH / 2.0);
    format!(
        r#"<g transform="translate({left} 195)" text-anchor="middle">
<text x="{middle}" y="-172" font-weight="bold">{name}</text>
<path d="M0 -{HEIGHT}V0H{WIDTH}" fill="none" stroke="gray"/>
<text x="-5" y="-{HEIGHT}" dy="4" text-anchor="end">{served_max:.0}</text>
<text x="-5" y="15">0</text><text x="{WIDTH}" y="15">{offered_max:.0}</text>
<text x="{middle}" y="30">offered per second</text>
<text transform="rotate(-90)" x="70" y="-15">served per second</text>
<polyline points="0,0{without}" fill="none" stroke="{WITHOUT}" stroke-width="2" stroke-dasharray="4 3"/>
<polyline points="0,0{with}" fill="none" stroke="{WITH}" stroke-width="2"/>
</g>
"#
    )
}
