//! `ringway load --scenario FILE`: the file's settings become further flags of the command line.

use std::error::Error;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use ringway_config::{Flag, FlagForm, parse_flags, read_flags};
use ringway_load::Header;

use crate::exit::Failure;

/// The scenario `demo`.
const DEMO: &str = include_str!("demo.yaml");
/// The flags that are no settings of an experiment.
const NOT_SETTINGS: [&str; 6] = ["scenario", "without", "compare", "max-regression", "help", "version"];
/// Flags that exclude each other. One on the command line also replaces the other one in the file.
const ALTERNATIVES: [[&str; 2]; 6] = [
    ["keys", "keys-file"],
    ["keys", "in-order"],
    ["distribution", "in-order"],
    ["workload", "in-order"],
    ["workload", "read-ratio"],
    ["workload", "delete-ratio"],
];

/// The flags that the scenario adds to the flags `given` to the command `load`. Empty without a scenario.
///
/// # Errors
/// Exit code 2 with every problem of the file.
pub(crate) fn flags(load: &Command, given: &ArgMatches) -> Result<Vec<String>, Failure> {
    let Some(file) = given.get_one::<PathBuf>("scenario") else { return Ok(Vec::new()) };
    let flags = Vec::from_iter(load.get_arguments().filter_map(flag));
    let check = |name: &str, value: &str| check(load, name, value);
    let settings = if is_demo(file) {
        parse_flags(file, DEMO, &flags, &check)
    } else {
        read_flags(file, &flags, &check)
    };
    let settings = settings
        .map_err(|problems| Failure::bad_input(format!("{} cannot be used:\n{problems}", file.display())))?;
    let ignored = Vec::from_iter(
        given.get_many::<String>("without").into_iter().flatten().map(|it| it.replace('_', "-")),
    );
    if let Some(unknown) = ignored.iter().find(|name| flags.iter().all(|flag| flag.name != **name)) {
        return Err(Failure::bad_input(format!("--without {unknown}: a scenario has no such setting")));
    }
    let is_given = |name: &str| given.value_source(&name.replace('-', "_")) == Some(ValueSource::CommandLine);
    let is_replaced = |name: &str| {
        let alternatives = ALTERNATIVES.into_iter().filter(|pair| pair.contains(&name)).flatten();
        alternatives.chain([name]).any(is_given) || ignored.iter().any(|ignored| ignored == name)
    };
    let kept = settings.into_iter().filter(|(name, _)| !is_replaced(name));
    Ok(kept
        .map(|(name, value)| value.map_or(format!("--{name}"), |value| format!("--{name}={value}")))
        .collect())
}

/// Whether this name means the built-in scenario. A file with the same name comes first.
pub(super) fn is_demo(file: &Path) -> bool {
    file == Path::new("demo") && !file.is_file()
}

fn flag(argument: &Arg) -> Option<Flag> {
    let name = argument.get_long().filter(|name| !NOT_SETTINGS.contains(name))?;
    let form = match (name, argument.get_action()) {
        ("at", _) => FlagForm::Actions,
        ("header", _) => FlagForm::Pairs(": "),
        (_, ArgAction::SetTrue) => FlagForm::Switch,
        (_, ArgAction::Append) => FlagForm::List,
        _ => FlagForm::Single,
    };
    Some(Flag { name: name.to_owned(), form, is_command: matches!(name, "at" | "setup") })
}

/// Checks one value as the command line would.
fn check(load: &Command, name: &str, value: &str) -> Result<(), String> {
    if name == "header" {
        return value.parse::<Header>().map(drop).map_err(|error| error.to_string());
    }
    if name == "p99" && value.parse::<f64>().is_ok() {
        return Err(format!("has no unit; write `{value}ms` or `{value}s`"));
    }
    let Err(error) = load.clone().try_get_matches_from(["load", &format!("--{name}={value}")]) else {
        return Ok(());
    };
    match (error.kind(), error.source()) {
        (ErrorKind::ValueValidation, Some(cause)) => Err(cause.to_string()),
        (ErrorKind::InvalidValue, _) => {
            Err(format!("is not accepted; `ringway load --help` describes --{name}"))
        }
        _ => Ok(()),
    }
}
