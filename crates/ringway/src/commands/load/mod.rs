//! `ringway load`: an open-loop load generator that checks consistency. See docs/guide/load-testing.md.

mod action;
mod args;
pub(crate) mod scenario;
mod text;

use std::future::pending;
use std::path::PathBuf;
use std::process::ExitCode;

use ringway_load::report::Comparison;
use ringway_load::{ExperimentError, LoadError};
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::print;
use crate::exit::{self, Failure};
use crate::log;
use args::OutputTarget;
pub(crate) use args::{AdminAccess, LoadArgs};
use text::Progress;

/// Runs the load. Exit code 0 when the audit, the actions and the objectives pass, else 1.
///
/// # Errors
/// An option is invalid, the setup fails, the keys cannot be prepared, or a file cannot be written.
pub(crate) fn run(args: LoadArgs, access: AdminAccess) -> Result<ExitCode, Failure> {
    let (json, report) = (args.json.clone(), args.report.clone());
    let outputs = [json.as_ref(), report.as_ref()];
    // Check the outputs before the load, which may take hours.
    if outputs == [Some(&OutputTarget::Stdout); 2] {
        return Err(Failure::bad_input(
            "--json and --report cannot both go to standard output; name a file for one",
        ));
    }
    let mut others = args.compare.iter().cloned().map(OutputTarget::File).chain(json.clone());
    if others.any(|other| Some(other) == report) {
        return Err(Failure::bad_input(
            "--report would overwrite a JSON file of this command; name another file",
        ));
    }
    if !args.compare.is_empty() {
        return compare(&args.compare, args.max_regression, report.as_ref());
    }
    let body_file = args.body_file();
    let (options, experiment) = args.into_settings(access)?;
    for output in outputs.into_iter().flatten() {
        if let Some(input) = [&experiment.scenario, &experiment.keys_file, &body_file]
            .into_iter()
            .flatten()
            .find(|it| is_same_file(output, it))
        {
            return Err(Failure::bad_input(format!(
                "the result would overwrite {}; name another file",
                input.display()
            )));
        }
        check_writable(output)?;
    }
    // A run that fails must not leave the verdict of an earlier one.
    for output in outputs.into_iter().flatten() {
        if matches!(output, OutputTarget::File(file) if file.is_file()) {
            write(output, "")?;
        }
    }
    let mut progress = Progress::new();
    let has_commands = !experiment.setup.is_empty() || !experiment.actions.is_empty();
    let summary = ringway_load::run_experiment(
        options,
        &experiment,
        |tick| progress.show(tick),
        interrupted(has_commands),
    );
    progress.end();
    let summary = summary.map_err(|error| match error {
        ExperimentError::Load(LoadError::Options(_) | LoadError::Resolve { .. }) => Failure::bad_input(error),
        error => Failure::from(anyhow::Error::from(error)),
    })?;
    if let Some(output) = &json {
        write(output, &summary.to_json())?;
    }
    if let Some(output) = &report {
        write(output, &ringway_load::report::html(&summary))?;
    }
    show(&text::summary(&summary), outputs.contains(&Some(&OutputTarget::Stdout)))?;
    Ok(exit_code(summary.passed))
}

fn compare(
    files: &[PathBuf],
    regression_max: Option<f64>,
    report: Option<&OutputTarget>,
) -> Result<ExitCode, Failure> {
    let mut comparison = Comparison::read(files).map_err(Failure::bad_input)?;
    if let Some(share_max) = regression_max {
        comparison.limit_regressions(share_max);
    }
    if let Some(output) = report {
        write(output, &comparison.html())?;
    }
    show(&text::comparison(&comparison), report == Some(&OutputTarget::Stdout))?;
    Ok(exit_code(comparison.passed()))
}

fn exit_code(passed: bool) -> ExitCode {
    if passed { ExitCode::SUCCESS } else { ExitCode::from(exit::FAILED) }
}

/// Completes at Ctrl-C. A run with commands also stops at SIGTERM, SIGQUIT and SIGHUP, to end their processes.
async fn interrupted(has_commands: bool) {
    let next = async |kind, is_wanted: bool| match is_wanted.then(|| signal(kind)) {
        Some(Ok(mut signals)) => _ = signals.recv().await,
        // Without a handler, the signal has its usual effect.
        _ => pending().await,
    };
    tokio::select! {
        () = next(SignalKind::interrupt(), true) => {}
        () = next(SignalKind::terminate(), has_commands) => {}
        () = next(SignalKind::quit(), has_commands) => {}
        () = next(SignalKind::hangup(), has_commands && !ignores_hangup()) => {}
    }
}

/// Whether `nohup` has started this process. A handler would undo that.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|signals| signals & 1 == 1)
}

fn show(text: &str, is_stdout_taken: bool) -> Result<(), Failure> {
    if is_stdout_taken {
        log::write_text(text);
        return Ok(());
    }
    Ok(print(text)?)
}

fn is_same_file(output: &OutputTarget, input: &std::path::Path) -> bool {
    let OutputTarget::File(output) = output else { return false };
    output
        .canonicalize()
        .is_ok_and(|output| input.canonicalize().is_ok_and(|input| input == output && input.is_file()))
}

fn check_writable(output: &OutputTarget) -> Result<(), Failure> {
    let OutputTarget::File(file) = output else { return Ok(()) };
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(file);
    opened.map(drop).map_err(|error| {
        Failure::from(anyhow::Error::new(error).context(file.display().to_string())).of_input()
    })
}

fn write(output: &OutputTarget, text: &str) -> Result<(), Failure> {
    match output {
        OutputTarget::Stdout => Ok(print(text)?),
        OutputTarget::File(file) => {
            std::fs::write(file, text).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()).into())
        }
    }
}
