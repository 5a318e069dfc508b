//! `ringway top`: a live view of pools, nodes, partitions, moves and request rates.

mod overview;
mod pools;
mod view;

use std::process::ExitCode;
use std::time::Duration;

use self::overview::Snapshot;
use self::view::View;
use crate::cli::TopArgs;
use crate::commands::print;
use crate::exit::Failure;
use crate::terminal::{Key, Line, Screen, Style};

/// Pause between two requests for the overview.
const INTERVAL: Duration = Duration::from_secs(1);
/// The width of the view without a terminal.
const COLUMNS_DEFAULT: usize = 80;

/// Shows the view until `q` or Ctrl-C. Without a terminal, prints it once.
///
/// # Errors
/// The admin listener does not answer the first request. Later failures are shown, because the process may come back.
pub(crate) async fn run(args: &TopArgs) -> Result<ExitCode, Failure> {
    let mut overview = overview::fetch(&args.admin).await?;
    let has_bars = shows_unicode();
    if !Screen::is_available() {
        let lines = View::new(&overview, COLUMNS_DEFAULT, has_bars).lines();
        print(&lines.iter().map(|line| line.text() + "\n").collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut screen = Screen::open()?;
    let (mut scroll, mut failure) = (0_usize, None);
    let mut next = Box::pin(fetch_next(&args.admin));
    loop {
        scroll = draw(&screen, &overview, scroll, failure.as_ref(), has_bars)?;
        tokio::select! {
            result = &mut next => {
                match result {
                    Ok(newer) => (overview, failure) = (newer, None),
                    Err(error) => failure = Some(error),
                }
                next.set(fetch_next(&args.admin));
            }
            key = screen.next_key() => match key {
                Key::Quit => return Ok(ExitCode::SUCCESS),
                Key::Up => scroll = scroll.saturating_sub(1),
                Key::Down => scroll += 1,
            },
        }
    }
}

async fn fetch_next(admin: &str) -> Result<Snapshot, Failure> {
    tokio::time::sleep(INTERVAL).await;
    overview::fetch(admin).await
}

/// Draws the view. Returns the number of nodes that were scrolled past: `scroll`, or less if the list ends earlier.
fn draw(
    screen: &Screen,
    overview: &Snapshot,
    scroll: usize,
    failure: Option<&Failure>,
    has_bars: bool,
) -> std::io::Result<usize> {
    let size = screen.size();
    let view = View::new(overview, size.columns, has_bars);
    let scroll = scroll.min(view.scroll_max(size));
    let note = failure.map(|failure| Line::new(Style::Bad, format!("outdated: {failure}")));
    screen.draw(&view.fit(size, scroll, note))?;
    Ok(scroll)
}

/// Whether the terminal shows characters beyond ASCII, according to the locale.
fn shows_unicode() -> bool {
    let value = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(value).unwrap_or_default();
    locale.to_ascii_lowercase().replace('-', "").contains("utf8")
}
