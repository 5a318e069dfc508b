//! The parts that all HTML pages share.

use std::fmt::Write;

use super::plot::{Axis, Mark, Plot, trim};
use super::table::{Table, clock_time};

/// The start of a page, up to its first heading. `class` selects styles.
pub(super) fn open(title: &str, class: &str) -> String {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/>\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\
         <title>ringway load: {title}</title><style>{}</style></head><body><main class=\"{class}\">\n",
        include_str!("style.css"),
    )
}

/// Ends a page with the values of its plots as a table, and with the script that reads this table. With the clock
/// time of the axis' start, the last column has the clock time of each row.
pub(super) fn close(mut out: String, plots: &[Plot], axis: &Axis, start_unix_ms: Option<u64>) -> String {
    let curves = || plots.iter().flat_map(|plot| plot.curves.iter().map(move |curve| (plot, curve)));
    let _ = write!(
        out,
        "<details><summary>All numbers of the plots</summary><div class=\"wide\">\
         <table id=\"numbers\" data-end=\"{}\" data-warmup=\"{}\"><thead><tr><th>second</th>",
        axis.end, axis.warmup
    );
    for (plot, curve) in curves() {
        let _ = write!(out, "<th>{}</th>", escape(format!("{} {}", curve.name, plot.column).trim()));
    }
    if start_unix_ms.is_some() {
        out.push_str("<th id=\"time\">time</th>");
    }
    out.push_str("</tr></thead><tbody>");
    for (row, (second, _)) in curves().take(1).flat_map(|(_, curve)| curve.points.iter().enumerate()) {
        let _ = write!(out, "<tr><td>{}</td>", ((second - axis.warmup) * 1e3).round() / 1e3);
        for (_, curve) in curves() {
            let _ = write!(out, "<td>{}</td>", curve.points[row].1.map_or_else(|| "–".to_owned(), trim));
        }
        if let Some(start) = start_unix_ms {
            let _ = write!(out, "<td>{}</td>", clock_time(start, *second));
        }
        out.push_str("</tr>");
    }
    let _ = writeln!(
        out,
        "</tbody></table></div></details></main><div id=\"tip\"></div>\
         <script>/*<![CDATA[*/{}/*]]>*/</script></body></html>",
        include_str!("hover.js"),
    );
    out
}

/// The plots. The first one has the labels of the marks.
pub(super) fn figures(out: &mut String, plots: &[Plot], axis: &Axis, marks: &[Mark]) {
    let mut first_column = 1;
    for (index, plot) in plots.iter().enumerate() {
        let _ = writeln!(
            out,
            "<figure><figcaption data-first=\"{first_column}\" data-count=\"{}\"><b>{}</b> <span>{}</span>\
             <span class=\"legend\">{}</span></figcaption><div class=\"wide\">{}</div></figure>",
            plot.curves.len(),
            escape(&plot.title),
            escape(plot.unit),
            if plot.has_legend { plot.legend() } else { String::new() },
            plot.svg(axis, marks, index == 0)
        );
        first_column += plot.curves.len();
    }
}

/// A table below a heading. A row with one cell is a heading in the table.
pub(super) fn table(out: &mut String, heading: &str, Table { head, rows }: &Table) {
    let _ = write!(out, "<h2>{heading}</h2><div class=\"wide\"><table><thead><tr>");
    head.iter().for_each(|cell| _ = write!(out, "<th>{}</th>", escape(cell)));
    out.push_str("</tr></thead><tbody>");
    for (name, cells) in rows.iter().filter_map(|row| row.split_first()) {
        let span = if cells.is_empty() {
            format!(" class=\"group\" colspan=\"{}\"", head.len())
        } else {
            String::new()
        };
        let _ = write!(out, "<tr><th{span}>{}</th>", escape(name));
        cells.iter().for_each(|cell| _ = write!(out, "<td>{}</td>", escape(cell)));
        out.push_str("</tr>");
    }
    out.push_str("</tbody></table></div>\n");
}

pub(super) fn list(out: &mut String, class: &str, lines: &[String]) {
    if !lines.is_empty() {
        let items: String = lines.iter().map(|line| format!("<li>{}</li>", escape(line))).collect();
        let _ = writeln!(out, "<ul class=\"{class}\">{items}</ul>");
    }
}

/// Escapes text for HTML and XML.
pub(super) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c if c.is_control() && !matches!(c, '\n' | '\t') => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}
