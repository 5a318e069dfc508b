//! `ringway check`: every problem of every configuration file, with its line. With `--servers` also what the servers of
//! Redis hold.

use std::path::Path;
use std::process::ExitCode;

use ringway_config::{Config, Problem};
use ringway_redis::StrayKeys;
use serde::Serialize;

use crate::cli::CheckArgs;
use crate::commands::init::quoted;
use crate::commands::{print, print_json, runtime};
use crate::exit::{self, Failure};
use crate::process::redis;

/// The output of `--json`: one object per file.
#[derive(Debug, Serialize)]
struct FileReport {
    file: String,
    ok: bool,
    /// `proxy`, `kv`, or `servers` for the list that `backends.file` names; `None` if the file is invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    problems: Vec<ProblemView>,
    /// Number of further problems that are not listed.
    omitted: usize,
    /// With `--servers`: each pool of Redis servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pools: Vec<PoolReport>,
}

#[derive(Debug, Serialize)]
struct PoolReport {
    pool: String,
    findings: Vec<String>,
    /// A proxy would answer some commands with errors.
    problems: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ProblemView {
    severity: &'static str,
    path: String,
    line: usize,
    column: usize,
    message: String,
    accepted: Option<String>,
    consequence: Option<String>,
    remedy: Option<String>,
}

/// Checks the files. Exit code 0 when all are valid, with or without warnings; 2 otherwise. 3 if the servers of a valid
/// file have a problem.
///
/// # Errors
/// Standard output cannot be written.
pub(crate) fn run(args: &CheckArgs) -> Result<ExitCode, Failure> {
    let (mut usable, mut are_servers_usable) = (true, true);
    for file in &args.files {
        let mut config = None;
        let result = match ringway_config::check_server_list(file) {
            Some(list) => {
                list.map(|()| (("servers", "for `backends.file` of a proxy".to_owned()), Vec::new()))
            }
            None => ringway_config::load(file).map(|loaded| {
                let kind = kind(&loaded.config);
                config = Some(loaded.config);
                ((kind, format!("for `ringway {kind}`")), loaded.warnings)
            }),
        };
        usable &= result.is_ok();
        let pools = match config.filter(|_| args.servers) {
            Some(config) => runtime()?.block_on(ask_servers(&config, &stray_keys(args, file))),
            None => Vec::new(),
        };
        are_servers_usable &= pools.iter().all(|pool| pool.problems.is_empty());
        let (purpose, problems, omitted) = match result {
            Ok((purpose, warnings)) => (Some(purpose), warnings, 0),
            Err(problems) => (None, problems.list, problems.dropped),
        };
        if args.json {
            let problems = problems.iter().map(ProblemView::from).collect();
            print_json(&FileReport {
                file: file.display().to_string(),
                ok: purpose.is_some(),
                kind: purpose.map(|(kind, _)| kind),
                problems,
                omitted,
                pools,
            })?;
        } else {
            let mut out: String = problems.iter().map(|problem| format!("{problem}\n")).collect();
            if omitted > 0 {
                out.push_str(&format!("{}: and {omitted} more problems\n", file.display()));
            }
            match purpose {
                Some((_, purpose)) => {
                    out.push_str(&format!("{}: ok, {purpose}\n", file.display()));
                    if args.servers && pools.is_empty() {
                        out.push_str("It has no pool of Redis servers, so no server was asked.\n");
                    }
                    out.extend(pools.iter().map(PoolReport::text));
                }
                None if file.extension().is_some_and(|extension| extension == "csv") => {
                    out.push_str("To check the rows of a table, check the file of the proxy that uses it.\n");
                }
                None => {}
            }
            print(&out)?;
        }
    }
    Ok(match (usable, are_servers_usable) {
        (true, true) => ExitCode::SUCCESS,
        (true, false) => ExitCode::from(exit::NOT_READY),
        (false, _) => ExitCode::from(exit::BAD_INPUT),
    })
}

fn stray_keys(args: &CheckArgs, file: &Path) -> StrayKeys {
    match args.moves_keys {
        true if args.allow_scripts => StrayKeys::MoveAny,
        true => StrayKeys::Move,
        false => {
            StrayKeys::Report(format!("ringway check --servers --move {}", quoted(&file.to_string_lossy())))
        }
    }
}

async fn ask_servers(config: &Config, stray_keys: &StrayKeys) -> Vec<PoolReport> {
    let Config::Proxy(proxy) = config else { return Vec::new() };
    let mut reports = Vec::new();
    for (name, pool) in &proxy.pools {
        let Some(survey) = redis::survey(name, pool, stray_keys).await else { continue };
        let texts = |are_warnings| {
            let chosen = survey.problems.iter().filter(|problem| problem.is_warning() == are_warnings);
            chosen.map(ToString::to_string).collect()
        };
        let (problems, warnings) = (texts(false), texts(true));
        reports.push(PoolReport { pool: name.clone(), findings: survey.findings, problems, warnings });
    }
    reports
}

impl PoolReport {
    fn text(&self) -> String {
        let kinds = [("", &self.findings), ("warning: ", &self.warnings), ("problem: ", &self.problems)];
        let lines = kinds
            .into_iter()
            .flat_map(|(kind, texts)| texts.iter().map(move |text| format!("  {kind}{text}\n")));
        format!("pool {}:\n{}", self.pool, lines.collect::<String>())
    }
}

fn kind(config: &Config) -> &'static str {
    match config {
        Config::Proxy(_) => "proxy",
        Config::Kv(_) => "kv",
    }
}

impl From<&Problem> for ProblemView {
    fn from(problem: &Problem) -> Self {
        Self {
            severity: problem.severity.as_str(),
            path: problem.path.clone(),
            line: problem.at.line,
            column: problem.at.column,
            message: problem.message.clone(),
            accepted: problem.accepted.clone(),
            consequence: problem.consequence.clone(),
            remedy: problem.remedy.clone(),
        }
    }
}
