//! `ringway man`: a man page for each command, for packages.

use std::fs;
use std::process::ExitCode;

use anyhow::Context;
use clap::CommandFactory;
use clap_mangen::Man;
use ringway_member::clock;
use ringway_proxy::access_log::rfc3339;

use crate::cli::{Cli, ManArgs, VERSION};
use crate::exit::Failure;

/// The environment variable with the time of a reproducible build, in seconds since 1970.
const BUILD_TIME_VARIABLE: &str = "SOURCE_DATE_EPOCH";

/// Longest line of text in a page, in bytes.
const LINE_BYTES_MAX: usize = 80;

/// Writes `ringway.1` and a page for each command, such as `ringway-status.1`.
///
/// # Errors
/// The directory cannot be written.
pub(crate) fn run(args: &ManArgs) -> Result<ExitCode, Failure> {
    let dir = &args.dir;
    let advice = || format!("{} cannot be written; name another directory", dir.display());
    fs::create_dir_all(dir).with_context(advice)?;
    let mut cli = Cli::command().disable_help_subcommand(true);
    cli.build();
    let date = date();
    let source = format!("ringway {VERSION}");
    for command in shown_commands(&cli) {
        let man = Man::new(command.clone()).date(&date).source(&source).manual("ringway manual");
        let title = man.get_filename().trim_end_matches(".1").to_uppercase();
        let man = man.title(title);
        let mut page = Vec::new();
        man.render(&mut page)?;
        let page = in_good_style(&String::from_utf8(page)?);
        fs::write(dir.join(man.get_filename()), page).with_context(advice)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The command and all its subcommands that `--help` lists.
fn shown_commands(command: &clap::Command) -> Vec<&clap::Command> {
    let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
    std::iter::once(command).chain(shown.flat_map(shown_commands)).collect()
}

/// The date of the pages, as `2026-11-22`.
fn date() -> String {
    let build_time = std::env::var(BUILD_TIME_VARIABLE).ok().and_then(|seconds| seconds.parse::<u64>().ok());
    let ms = build_time.map_or_else(clock::wall_generation, |seconds| seconds.saturating_mul(1_000));
    rfc3339(ms).chars().take_while(|c| *c != 'T').collect()
}

/// Removes what `mandoc -Tlint` reports in the pages of `clap_mangen`: blank lines, whose effect is not portable,
/// spaces at the end of lines, and long lines. Gives the examples their usual heading.
fn in_good_style(page: &str) -> String {
    let page = page.replace(".SH EXTRA\nExamples:\n", ".SH EXAMPLES\n");
    let mut lines: Vec<String> = Vec::new();
    for line in page.lines().map(str::trim_end) {
        let previous = lines.last().map_or("", String::as_str);
        match (previous, line) {
            // One request for vertical space is enough.
            (".br" | ".sp" | ".PP", "" | ".br") => {}
            (_, "") => lines.push(".sp".to_owned()),
            // The whole line behind `.TP` is the head of a paragraph.
            (".TP", _) => lines.push(line.to_owned()),
            _ if line.starts_with('.') => lines.push(line.to_owned()),
            _ => lines.extend(wrapped(line)),
        }
    }
    lines.join("\n") + "\n"
}

/// Breaks a line of text at spaces. The reader sees no difference.
fn wrapped(line: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in line.split(' ') {
        match lines.last_mut() {
            Some(last) if last.len() + 1 + word.len() <= LINE_BYTES_MAX => {
                last.push(' ');
                last.push_str(word);
            }
            // A line that begins with one of these characters would be a request.
            Some(_) if word.starts_with(['.', '\'']) => lines.push(format!("\\&{word}")),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_reference_is_up_to_date() {
        let mut page = "# Command line\n\nEvery command with its flags, as `ringway COMMAND --help` prints them. `cargo xtask docs` \
                        writes this page.\n[Exit codes and signals](exit-codes.md) have a page of their own.\n"
            .to_owned();
        let mut cli = Cli::command().disable_help_subcommand(true).term_width(116);
        cli.build();
        for (position, command) in shown_commands(&cli).into_iter().enumerate() {
            // The flags that all commands have stand once. The environment of this test stands nowhere.
            let mut command = command.clone().mut_args(|flag| {
                let is_repeated = position > 0 && (flag.is_global_set() || flag.get_id() == "help");
                let is_hidden = is_repeated || flag.is_hide_set();
                flag.hide(is_hidden).hide_env_values(true)
            });
            let help = command.render_long_help().to_string();
            let lines: Vec<&str> = help.lines().map(str::trim_end).collect();
            let name = command.get_bin_name().unwrap_or("ringway");
            page += &format!("\n## `{name}`\n\n```text\n{}\n```\n", lines.join("\n").trim_end());
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
        if std::env::var_os("RINGWAY_REGENERATE").is_some() {
            fs::write(path, &page).unwrap();
        }
        assert!(fs::read_to_string(path).unwrap() == page, "cli.md is outdated: run `cargo xtask docs`");
    }

    #[test]
    fn man_pages_have_no_blank_and_no_long_lines() {
        assert_eq!(in_good_style(".TP\na\n\nb \n.br\n\n.br\nc\n"), ".TP\na\n.sp\nb\n.br\nc\n");
        let long = "x".repeat(LINE_BYTES_MAX);
        assert_eq!(in_good_style(&format!("{long} .y z\n")), format!("{long}\n\\&.y z\n"));
    }

    #[test]
    fn man_pages_have_a_date() {
        let date = date();
        assert!(date.len() == 10 && date.starts_with("20"), "{date}");
    }
}
