//! The full screen of `ringway top` and `--watch`. The terminal is restored at every end: after `q`, Ctrl-C and
//! SIGTERM, and after an error or a panic.
//!
//! The screen is plain ANSI. [`Line`] holds text with styles, so that views can be tested without a terminal.

use std::io::{self, BufRead, IsTerminal, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::mpsc;

use crate::process::StopSignals;

/// Switches to the alternate screen and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
/// Shows the cursor and switches back.
const LEAVE: &str = "\x1b[0m\x1b[?25h\x1b[?1049l";
/// The assumed size of a terminal that does not report its size.
const SIZE_DEFAULT: Size = Size { columns: 80, rows: 24 };

/// The settings to restore, while a screen is open. A panic must be able to restore them from any thread.
static SAVED: Mutex<Option<SavedTerminal>> = Mutex::new(None);

/// The state of the terminal before the screen was opened.
struct SavedTerminal {
    /// `None` if standard input is not a terminal.
    input: Option<Termios>,
}

/// The size of a screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) columns: usize,
    pub(crate) rows: usize,
}

/// A key that views react to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    /// `q`, or a signal to stop.
    Quit,
    /// `k` or the arrow.
    Up,
    /// `j` or the arrow.
    Down,
}

/// The open screen. Dropping this value restores the terminal.
pub(crate) struct Screen {
    keys: mpsc::UnboundedReceiver<Key>,
    signals: StopSignals,
    has_color: bool,
}

impl Screen {
    /// Whether standard output is a terminal that can place text anywhere.
    pub(crate) fn is_available() -> bool {
        io::stdout().is_terminal()
            && std::env::var("TERM").is_ok_and(|name| !name.is_empty() && name != "dumb")
    }

    /// Opens the screen.
    ///
    /// # Errors
    /// The terminal refuses its settings.
    pub(crate) fn open() -> io::Result<Self> {
        let signals = StopSignals::install()?;
        let (sender, keys) = mpsc::unbounded_channel();
        let stdin = io::stdin();
        let input = if stdin.is_terminal() { Some(tcgetattr(&stdin)?) } else { None };
        let with_keys = input.clone().map(without_echo);
        *saved() = Some(SavedTerminal { input });
        let screen = Self { keys, signals, has_color: has_color(std::env::var_os("NO_COLOR").as_deref()) };
        if let Some(settings) = with_keys {
            tcsetattr(&stdin, OptionalActions::Now, &settings)?;
            // The thread ends with the process, because a read from a terminal cannot be cancelled.
            std::thread::Builder::new()
                .name("keys".to_owned())
                .spawn(move || read_keys(io::stdin().lock(), &sender))?;
        }
        write_out(ENTER)?;
        Ok(screen)
    }

    /// The current size, which the user may change at any time.
    pub(crate) fn size(&self) -> Size {
        let size = tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
        size.map_or(SIZE_DEFAULT, |size| Size { columns: size.ws_col.into(), rows: size.ws_row.into() })
    }

    /// Shows these lines in place of the previous ones. Lines that do not fit are cut off.
    ///
    /// # Errors
    /// The terminal is gone.
    pub(crate) fn draw(&self, lines: &[Line]) -> io::Result<()> {
        let Size { columns, rows } = self.size();
        let mut frame = "\x1b[H".to_owned();
        for (index, line) in lines.iter().take(rows).enumerate() {
            frame.push_str(if index > 0 { "\r\n" } else { "" });
            frame.push_str(&line.render(columns, self.has_color));
            frame.push_str("\x1b[K");
        }
        frame.push_str("\x1b[J");
        write_out(&frame)
    }

    /// Waits for the next key.
    pub(crate) async fn next_key(&mut self) -> Key {
        tokio::select! {
            Some(key) = self.keys.recv() => key,
            _ = self.signals.next() => Key::Quit,
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

/// Restores the terminal if a screen is open. A panic calls this before it prints its message.
pub(crate) fn restore() {
    let Some(SavedTerminal { input }) = saved().take() else { return };
    // Errors are ignored: the terminal may be gone.
    let _ = write_out(LEAVE);
    if let Some(settings) = input {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
    }
}

fn saved() -> MutexGuard<'static, Option<SavedTerminal>> {
    SAVED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_out(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// The settings with which keys arrive at once and are not shown. Ctrl-C still interrupts. Ctrl-Z and Ctrl-\ have no
/// effect, because they would leave the shell with this screen.
fn without_echo(mut settings: Termios) -> Termios {
    /// The character code that switches a special key off (`_POSIX_VDISABLE` on Linux).
    const DISABLED: u8 = 0;
    settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    settings.special_codes[SpecialCodeIndex::VSUSP] = DISABLED;
    settings.special_codes[SpecialCodeIndex::VQUIT] = DISABLED;
    settings
}

/// Whether to use colours: see <https://no-color.org>.
fn has_color(no_color: Option<&std::ffi::OsStr>) -> bool {
    no_color.is_none_or(std::ffi::OsStr::is_empty)
}

fn read_keys(input: impl BufRead, sender: &mpsc::UnboundedSender<Key>) {
    let mut before = [0; 2];
    for byte in input.bytes().map_while(Result::ok) {
        // An arrow key sends ESC [ or ESC O, and then a letter: A for up, B for down.
        let is_arrow = matches!(before, [0x1b, b'[' | b'O']);
        let key = match byte {
            b'q' | b'Q' => Some(Key::Quit),
            b'k' => Some(Key::Up),
            b'j' => Some(Key::Down),
            b'A' if is_arrow => Some(Key::Up),
            b'B' if is_arrow => Some(Key::Down),
            _ => None,
        };
        before = [before[1], byte];
        if key.is_some_and(|key| sender.send(key).is_err()) {
            return;
        }
    }
}

/// How a text looks. Every style also works without colour, so a style must never be the only difference between two
/// texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    Plain,
    Bold,
    Dim,
    Good,
    Warning,
    Bad,
    /// The head of a table.
    Inverse,
}

impl Style {
    /// The ANSI codes of the style, with and without colour.
    fn codes(self, has_color: bool) -> &'static str {
        match (self, has_color) {
            (Self::Plain, _) | (Self::Good | Self::Dim, false) => "",
            (Self::Bold, _) | (Self::Warning | Self::Bad, false) => "1",
            (Self::Dim, true) => "2",
            (Self::Good, true) => "32",
            (Self::Warning, true) => "33",
            (Self::Bad, true) => "1;31",
            (Self::Inverse, _) => "7",
        }
    }
}

/// A line of the screen: texts with their styles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Line(Vec<(Style, String)>);

impl Line {
    /// A line in one style.
    pub(crate) fn new(style: Style, text: impl Into<String>) -> Self {
        Self::default().add(style, text)
    }

    /// Appends a text.
    pub(crate) fn add(mut self, style: Style, text: impl Into<String>) -> Self {
        self.0.push((style, ringway_admin::text::printable(&text.into())));
        self
    }

    /// The text without styles.
    pub(crate) fn text(&self) -> String {
        self.0.iter().map(|(_, text)| text.as_str()).collect()
    }

    /// The line with ANSI codes, cut off at this width.
    fn render(&self, columns: usize, has_color: bool) -> String {
        let (mut out, mut room) = (String::new(), columns);
        for (style, text) in &self.0 {
            let text: String = text.chars().take(room).collect();
            room -= text.chars().count();
            match style.codes(has_color) {
                "" => out.push_str(&text),
                codes => out.push_str(&format!("\x1b[{codes}m{text}\x1b[0m")),
            }
        }
        out
    }
}

impl From<&str> for Line {
    fn from(text: &str) -> Self {
        Self::new(Style::Plain, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_line_is_truncated_to_the_width_of_the_terminal() {
        let line = Line::new(Style::Plain, "n1  ").add(Style::Bad, "dead").add(Style::Good, " ok");
        assert_eq!(line.render(80, true), "n1  \x1b[1;31mdead\x1b[0m\x1b[32m ok\x1b[0m");
        assert_eq!(line.render(6, false), "n1  \x1b[1mde\x1b[0m");
        assert_eq!(line.text(), "n1  dead ok");
    }

    #[test]
    fn no_color_variable_disables_colours_unless_it_is_empty() {
        assert!(has_color(None) && has_color(Some("".as_ref())) && !has_color(Some("1".as_ref())));
    }

    #[test]
    fn control_characters_in_remote_text_are_escaped_for_the_terminal() {
        assert_eq!(Line::from("a\x1b]0;title\x07\nb").text(), "a\\u{1b}]0;title\\u{7}\\nb");
    }

    #[test]
    fn terminal_input_is_decoded_to_letters_and_arrow_keys() {
        let (sender, mut keys) = mpsc::unbounded_channel();
        read_keys(&b"xA\x1b[A\x1bOBjkq"[..], &sender);
        let read: Vec<Key> = std::iter::from_fn(|| keys.try_recv().ok()).collect();
        assert_eq!(read, [Key::Up, Key::Down, Key::Down, Key::Up, Key::Quit]);
    }
}
