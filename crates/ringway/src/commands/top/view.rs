//! The screen of `ringway top`, as lines.

use ringway_admin::api::{FindingView, Level, NodeHealth, NodePhase, ProtocolView};
use ringway_admin::diagnosis::{causes, node_state};
use ringway_admin::text;
use ringway_reason::finding::Finding;

use super::overview::{HistoryView, MovesView, NodeRow, Overview, Snapshot};
use crate::commands::pools::figure;
use crate::terminal::{Line, Size, Style};

/// Largest number of problems and warnings that are shown. `ringway status` lists all of them.
const PROBLEMS_MAX: usize = 4;
/// Longest name of a node or zone, in characters.
const NAME_CHARS_MAX: usize = 20;
/// The number of rows of the history over which the rates are averaged.
const RATE_ROWS: usize = 5;
/// The bars of the history, from low to high.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The lines above the table of nodes, and the table: its head first.
pub(super) struct View {
    head: Vec<Line>,
    table: Vec<Line>,
}

impl View {
    /// `has_bars`: whether the terminal shows the characters of the history.
    pub(super) fn new(Snapshot { overview, pools }: &Snapshot, columns: usize, has_bars: bool) -> Self {
        let findings = overview.as_ref().map_or_else(|| pools.findings.clone(), Overview::findings);
        let of_all = (!pools.pools.is_empty()).then(|| HistoryView::from(&pools.history));
        let history =
            of_all.as_ref().or(overview.as_ref().map(|it| &it.history)).cloned().unwrap_or_default();
        let protocol = overview.as_ref().map(Overview::protocol).unwrap_or_default();
        let name = match overview {
            Some(overview) => name(overview, &protocol),
            None => Line::new(Style::Bold, format!("{} pools", pools.pools.len()))
                .add(Style::Plain, format!(", seen by {}: ", pools.asked)),
        };
        let causes: Vec<_> = causes(&findings).into_iter().map(|cause| cause.summary).collect();
        let mut head = vec![title(name, &causes), requests(&history, &protocol.unit)];
        if has_bars && history.rows.len() > 1 {
            head.push(bars(&history, columns));
        }
        head.extend(overview.as_ref().and_then(partitions));
        head.push(Line::default());
        head.extend(problems(&causes, columns));
        let mut table = overview.as_ref().map(|overview| table(overview, &findings)).unwrap_or_default();
        if !pools.pools.is_empty() {
            table.extend(overview.as_ref().map(|_| Line::default()));
            table.extend(super::pools::table(&pools.pools));
        }
        Self { head, table }
    }

    /// All lines.
    pub(super) fn lines(self) -> Vec<Line> {
        self.head.into_iter().chain(self.table).collect()
    }

    /// The largest number of nodes to scroll past on a screen of this size.
    pub(super) fn scroll_max(&self, size: Size) -> usize {
        self.nodes().saturating_sub(self.room(size))
    }

    /// The lines that fit on the screen, without the first `scroll` nodes. The last line is `note` or lists the keys.
    pub(super) fn fit(mut self, size: Size, scroll: usize, note: Option<Line>) -> Vec<Line> {
        let (room, nodes) = (self.room(size), self.nodes());
        let mut lines = std::mem::take(&mut self.head);
        let mut table = self.table.into_iter();
        lines.extend(table.next());
        lines.extend(table.skip(scroll).take(room));
        lines.resize(size.rows.saturating_sub(1), Line::default());
        let keys = match nodes.saturating_sub(room) {
            0 => "q ends".to_owned(),
            _ => format!(
                "q ends, j and k scroll: nodes {} to {} of {nodes}",
                scroll + 1,
                (scroll + room).min(nodes)
            ),
        };
        lines.push(note.unwrap_or_else(|| Line::new(Style::Dim, keys)));
        lines
    }

    fn nodes(&self) -> usize {
        self.table.len().saturating_sub(1)
    }

    /// The number of nodes that fit below the head, with one row for the table's head and one for the keys.
    fn room(&self, size: Size) -> usize {
        size.rows.saturating_sub(self.head.len() + 2).max(1)
    }
}

/// The beginning of the first line.
fn name(overview: &Overview, protocol: &ProtocolView) -> Line {
    let Overview { cluster, asked, pool, nodes, .. } = overview;
    if overview.backends.is_some() {
        let plural = if nodes.len() == 1 { "" } else { "s" };
        let kind =
            if protocol.has_routes { "backend".to_owned() } else { format!("{} server", protocol.name) };
        let pool = pool.as_ref().map_or_else(String::new, |pool| format!(" in the pool {pool}"));
        return Line::new(Style::Bold, format!("{} {kind}{plural}", nodes.len()))
            .add(Style::Plain, format!("{pool}, seen by {asked}: "));
    }
    let copies = text::copies(cluster.replicas);
    Line::new(Style::Bold, cluster.name.as_str())
        .add(Style::Plain, format!(": {} partitions, {copies} each, seen by {asked}: ", cluster.partitions))
}

fn title(name: Line, findings: &[FindingView]) -> Line {
    match findings.iter().filter(|finding| finding.is_problem()).count() {
        0 => name.add(Style::Good, "ok"),
        1 => name.add(Style::Bad, "1 problem"),
        count => name.add(Style::Bad, format!("{count} problems")),
    }
}

/// The rates of the last seconds.
fn requests(history: &HistoryView, name: &str) -> Line {
    let recent = &history.rows[history.rows.len().saturating_sub(RATE_ROWS)..];
    let column = |index: usize| recent.iter().filter_map(move |row| *row.get(index)?);
    let rate = |index| {
        let count = column(index).count();
        (count > 0).then(|| column(index).sum::<f64>() / count as f64 * 1_000.0 / history.step_ms.max(1.0))
    };
    let Some(requests) = rate(0) else { return Line::from(format!("{name}: none yet").as_str()) };
    let mut line = Line::from(format!("{name}: {requests:.0}/s").as_str());
    if let Some(failed) = rate(1) {
        let style = if failed > 0.0 { Style::Bad } else { Style::Plain };
        line = line.add(style, format!(", failed {failed:.1}/s"));
    }
    for (counts, name) in [(&history.refused, "refused"), (&history.abandoned, "given up")] {
        let count: f64 = counts.iter().rev().take(RATE_ROWS).sum();
        if count > 0.0 {
            let rate = count / recent.len() as f64 * 1_000.0 / history.step_ms.max(1.0);
            line = line.add(Style::Warning, format!(", {name} {rate:.1}/s"));
        }
    }
    if let Some(latency) = column(2).reduce(f64::max) {
        line = line.add(Style::Plain, format!(", p99 {latency:.1} ms"));
    }
    if let Some(waiting) = column(3).next_back() {
        let style = if waiting > 0.0 { Style::Warning } else { Style::Plain };
        line = line.add(style, format!(", {waiting:.0} waiting"));
    }
    line
}

/// The requests of each second as a bar, the latest at the right.
fn bars(history: &HistoryView, columns: usize) -> Line {
    let counts: Vec<f64> =
        history.rows.iter().map(|row| row.first().copied().flatten().unwrap_or(0.0)).collect();
    let shown = &counts[counts.len().saturating_sub(columns)..];
    let max = shown.iter().copied().fold(1.0, f64::max);
    let bar = |count: &f64| BARS[((count / max * BARS.len() as f64) as usize).min(BARS.len() - 1)];
    Line::new(Style::Dim, shown.iter().map(bar).collect::<String>())
}

/// What is served, and what moves.
fn partitions(overview: &Overview) -> Option<Line> {
    let service = overview.service.as_ref().filter(|_| overview.backends.is_none())?;
    let all = u64::from(overview.cluster.partitions);
    let style = if service.served < all { Style::Bad } else { Style::Plain };
    let line = Line::new(style, format!("partitions: {} of {all} served", service.served));
    let Some(moves) = overview.moves.as_ref().filter(|moves| moves.to_move > 0) else { return Some(line) };
    Some(line.add(Style::Warning, format!(", {}", moves_text(moves))))
}

fn moves_text(moves: &MovesView) -> String {
    let MovesView { to_move, under_way, per_second, paused_by } = moves;
    if let Some(by) = paused_by {
        return format!("{to_move} to move, paused by {by}");
    }
    let mut text = format!("{to_move} to move");
    if let Some(under_way) = under_way {
        text.push_str(&format!(", {under_way} moving"));
    }
    if *per_second > 0.0 {
        text.push_str(&format!(", about {} more", text::seconds(*to_move as f64 / per_second)));
    }
    text
}

/// The screen cuts off long lines, so the next step of a long finding has a line of its own.
fn problems(findings: &[FindingView], columns: usize) -> Vec<Line> {
    let lines_of = |finding: &FindingView| {
        let fault =
            Line::new(style(finding.level), FindingView { next: None, ..finding.clone() }.to_string());
        match &finding.next {
            None => vec![fault],
            Some(next) if finding.to_string().chars().count() > columns => {
                vec![fault, Line::new(Style::Plain, format!("  {next}"))]
            }
            Some(next) => vec![fault.add(Style::Plain, format!("; {next}"))],
        }
    };
    let mut lines: Vec<Line> = findings.iter().take(PROBLEMS_MAX).flat_map(lines_of).collect();
    if findings.len() > PROBLEMS_MAX {
        lines.push(Line::from(
            format!("{} more: see `ringway status`", findings.len() - PROBLEMS_MAX).as_str(),
        ));
    }
    lines.extend((!findings.is_empty()).then(Line::default));
    lines
}

/// The nodes, those with problems first.
fn table(overview: &Overview, findings: &[FindingView]) -> Vec<Line> {
    let findings: Vec<Finding> = findings.iter().filter(|it| it.pool.is_none()).map(Finding::from).collect();
    let level = |row: &NodeRow| node_state(&row.node, row.failing, &findings).1;
    let mut nodes: Vec<&NodeRow> = overview.nodes.iter().collect();
    nodes.sort_by_key(|row| (level(row), row.node.health == NodeHealth::Alive, &row.node.id));
    let number = |value: &Option<f64>, digits| figure(*value, digits);
    // The columns that all nodes have.
    let common = |NodeRow { node, failing, per_second, p90_ms, .. }: &NodeRow| {
        let mut state = node_state(node, *failing, &findings).0.to_owned();
        if node.phase != NodePhase::Active {
            state = format!("{state}, {}", node.phase);
        }
        [short(&node.id), state, number(per_second, 0), number(p90_ms, 1)]
    };
    let text = if overview.backends.is_some() {
        let row = |row: &&NodeRow| {
            let [id, state, per_second, p90_ms] = common(row);
            let failed =
                row.minute.map_or_else(|| number(&row.failed, 0), |minute| minute.failed().to_string());
            let connections = row.connections.map_or_else(|| "-".to_owned(), |count| count.to_string());
            [id, state, per_second, p90_ms, failed, connections, row.node.data.clone()]
        };
        let rate = if overview.protocol().unit == "commands" { "cmd/s" } else { "req/s" };
        let header = ["backend", "state", rate, "p90 ms", "failed in 1 min", "connections", "address"];
        text::table(header, &nodes.iter().map(row).collect::<Vec<_>>())
    } else {
        let row = |row: &&NodeRow| {
            let ([id, state, per_second, p90_ms], node) = (common(row), &row.node);
            let (primaries, owned) = (node.primaries.to_string(), node.owned.to_string());
            [id, state, per_second, p90_ms, number(&row.failed, 0), primaries, owned, short(&node.zone)]
        };
        let header = ["node", "state", "req/s", "p90 ms", "failed", "primary of", "owns", "zone"];
        text::table(header, &nodes.iter().map(row).collect::<Vec<_>>())
    };
    styled_table(&text, nodes.into_iter().map(level))
}

/// The lines of a table: its head, and each row in the style of its level.
pub(super) fn styled_table(text: &str, levels: impl IntoIterator<Item = Level>) -> Vec<Line> {
    let styles = std::iter::once(Style::Inverse).chain(levels.into_iter().map(style));
    styles.zip(text.lines()).map(|(style, line)| Line::new(style, line)).collect()
}

fn style(level: Level) -> Style {
    match level {
        Level::Problem => Style::Bad,
        Level::Warning | Level::Leaving => Style::Warning,
        Level::Ok => Style::Plain,
        Level::Idle => Style::Dim,
    }
}

/// A name that fits into its column.
pub(super) fn short(name: &str) -> String {
    match name.char_indices().nth(NAME_CHARS_MAX) {
        Some(_) => name.chars().take(NAME_CHARS_MAX - 1).chain(['…']).collect(),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::top::overview::tests::{example, example_of_backends};
    use ringway_admin::api::MinuteView;

    const SMALL: Size = Size { columns: 80, rows: 24 };

    fn alone(overview: &Overview) -> Snapshot {
        Snapshot { overview: Some(overview.clone()), pools: Default::default() }
    }

    fn texts(lines: &[Line]) -> Vec<String> {
        lines.iter().map(Line::text).collect()
    }

    #[test]
    fn top_view_lists_problems_and_moves() {
        let lines = texts(&View::new(&alone(&example()), 80, true).lines());
        let expected = [
            "shop: 4096 partitions, 3 copies each, seen by proxy-1: 1 problem",
            "requests: 200/s, failed 1.0/s, p99 2.5 ms, 14 waiting",
            "▃█",
            "partitions: 4096 of 4096 served, 120 to move, 8 moving, about 80 s more",
            "",
            "n3 is dead and owns 4096 partitions; start it again",
            "",
            "node  state  req/s  p90 ms  failed  primary of  owns  zone",
            "n3    dead   412    1.9     0       1365        4096  z1",
            "n1    alive  412    1.9     0       1365        4096  z1",
            "n2    alive  412    1.9     0       1365        4096  z1",
        ];
        assert_eq!(lines, expected);
        assert!(lines.iter().all(|line| line.chars().count() <= 80));
    }

    #[test]
    fn top_view_of_backends_shows_errors_connections_and_addresses() {
        let mut overview = example_of_backends();
        overview.nodes[0].minute =
            Some(MinuteView { requests: 90, errors: 40, unanswered: 5, ..MinuteView::default() });
        overview.nodes[0].connections = Some(7);
        let lines = texts(&View::new(&alone(&overview), 80, false).lines());
        assert_eq!(lines[0], "3 backends, seen by proxy-1: 2 problems");
        let table = &lines[lines.len() - 4..];
        assert_eq!(table[0], "backend  state   req/s  p90 ms  failed in 1 min  connections  address");
        assert_eq!(table[2], "n1       errors  412    1.9     45               7            127.0.0.1:1");
    }

    #[test]
    fn top_view_scrolls_if_not_all_nodes_fit() {
        let mut overview = example();
        let node = overview.nodes[0].clone();
        overview.nodes = (10..60)
            .map(|n| {
                let mut row = node.clone();
                row.node.id = format!("n{n}");
                row
            })
            .collect();
        let view = || View::new(&alone(&overview), SMALL.columns, true);
        let scroll_max = view().scroll_max(SMALL);
        assert_eq!(scroll_max, 50 - 15);
        let lines = texts(&view().fit(SMALL, scroll_max, None));
        assert_eq!(lines.len(), SMALL.rows);
        assert!(lines[8].starts_with("n45") && lines[22].starts_with("n59"), "{lines:#?}");
        assert_eq!(lines[23], "q ends, j and k scroll: nodes 36 to 50 of 50");
        let few = View::new(&alone(&example()), 80, false);
        assert_eq!(few.scroll_max(SMALL), 0);
        assert_eq!(texts(&few.fit(SMALL, 0, None)).last().unwrap(), "q ends");
    }

    #[test]
    fn top_view_is_drawn_for_a_tiny_terminal_and_for_an_empty_cluster() {
        let mut overview = example();
        let tiny = Size { columns: 5, rows: 2 };
        assert!(!View::new(&alone(&overview), tiny.columns, true).fit(tiny, 0, None).is_empty());
        overview.nodes.clear();
        overview.history = HistoryView::default();
        let lines = texts(&View::new(&alone(&overview), 80, true).fit(SMALL, 0, None));
        assert_eq!(lines[1], "requests: none yet");
    }
}
