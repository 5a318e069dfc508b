//! Counts the instructions that a request costs the proxy's worker. Unlike a time, this figure is the same on a busy
//! machine as on a quiet one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};

use crate::locked::InstructionCounts;
use crate::peers::usable_cores;
use crate::profiles::RELEASE;
use crate::run::{self, check, root, target_dir};
use crate::{store_instructions, tools};

/// The example program that is counted. It forwards requests.
pub(crate) const EXAMPLE: &str = "forward_requests";
const RECORDED: &str = "benches/instructions.txt";
const LINKER_SCRIPT: &str = "crates/ringway/request-path.ld";
/// The kinds of request that the example can run.
const CASES: [&str; 16] = [
    "get-128",
    "get-16k",
    "put-128",
    "put-16k",
    "tls-get-128",
    "h2-get-128",
    "h2-put-128",
    "pool-get-128",
    "table-get-128",
    "movable-get-128",
    "spread-get-128",
    "queue-get-128",
    "traced-get-128",
    "prefixes-get-128",
    "hosts-get-128",
    "escapes-get-128",
];
/// The example program that forwards commands of Redis, and its cases: one `GET` at a time, and sixteen in a row.
const REDIS_EXAMPLE: &str = "forward_commands";
const REDIS_CASES: [&str; 2] = ["redis-get", "redis-pipeline"];
/// As [`REQUESTS`], in multiples of the commands that are open at a time.
const REDIS_COMMANDS: [u64; 2] = [2_560, 28_160];
/// Requests in the two runs of a case. Their difference is counted, so that the start-up does not count.
pub(crate) const REQUESTS: [u64; 2] = [500, 2_500];
/// How far a figure may exceed the recorded one, in percent. A change that costs more must record its figures with
/// `--write`.
///
/// The same sources in another directory differ by up to 5 %, because names decide which code is compiled together.
const TOLERANCE_PERCENT: u64 = 10;
/// Callgrind's number for the worker's thread, which is the second thread of the process.
const WORKER: &str = "02";

/// `cargo xtask instructions [--write]`. Fails if a case exceeds its recorded figure by more than
/// [`TOLERANCE_PERCENT`].
pub(crate) fn run(args: &[&str]) -> Result<()> {
    if !matches!(args, [] | ["--write"]) {
        bail!("instructions takes --write and nothing else");
    }
    let mut counted = count_examples()?;
    counted.extend(store_instructions::count()?);
    if args == ["--write"] {
        return fs::write(root().join(RECORDED), show(&counted)).context(RECORDED);
    }
    compare(&counted, &recorded()?)
}

/// The step of CI. It leaves out the cases of the store, because CI has no time to optimise the whole program.
pub(crate) fn check_examples() -> Result<()> {
    compare(&count_examples()?, &recorded()?)
}

fn recorded() -> Result<BTreeMap<String, u64>> {
    parse(&fs::read_to_string(root().join(RECORDED)).context(RECORDED)?)
}

fn count_examples() -> Result<BTreeMap<String, u64>> {
    tools::install_missing(&[tools::VALGRIND])?;
    crate::redis::install_server()?;
    for arguments in builds()? {
        check("cargo", &Vec::from_iter(arguments.iter().map(String::as_str)))?;
    }
    let of_http = path_of(EXAMPLE);
    let of_redis = path_of(REDIS_EXAMPLE);
    let mut counted = BTreeMap::new();
    // Each run of callgrind uses one core, so two cases run at the same time.
    for pair in CASES.chunks(2).chain([&REDIS_CASES[..]]) {
        let figures = std::thread::scope(|scope| {
            let count = |case: &'static str| {
                let program = if REDIS_CASES.contains(&case) { &of_redis } else { &of_http };
                (case, scope.spawn(move || per_request(program, case, &[])))
            };
            let counting: Vec<_> = pair.iter().copied().map(count).collect();
            counting.into_iter().map(|(case, counted)| (case, counted.join())).collect::<Vec<_>>()
        });
        for (case, figure) in figures {
            let figure = figure.map_err(|_| anyhow!("xtask panicked while it counted {case}"))??;
            counted.insert(case.to_owned(), figure);
        }
    }
    counted.extend(footprint(&of_http)?);
    counted.insert("data-misses".to_owned(), data_misses(&of_http)?);
    Ok(counted)
}

/// Builds [`EXAMPLE`] without the linker script, for whose section callgrind names no file. Returns the program's path.
pub(crate) fn build() -> Result<PathBuf> {
    check(
        "cargo",
        &["build", "--locked", "--profile", RELEASE, "-p", "ringway-proxy", "--example", EXAMPLE],
    )?;
    Ok(path_of(EXAMPLE))
}

/// Builds the examples with CPU time that other programs leave, and prints nothing. [`run()`] then finds them built, or
/// shows their errors.
pub(crate) fn build_in_idle_time() {
    for arguments in builds().unwrap_or_default() {
        let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
        run::succeeds("nice", &[&["-n", "19", "cargo"], &arguments[..]].concat());
    }
}

/// The arguments of cargo for each example.
fn builds() -> Result<[Vec<String>; 2]> {
    // The example for HTTP gets the program's order of code. Cargo notices a changed script only by its changed argument.
    let script = fs::read(root().join(LINKER_SCRIPT)).context(LINKER_SCRIPT)?;
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&script);
    let copy = target_dir().join(format!("request-path-{hash:x}.ld"));
    fs::write(&copy, script).with_context(|| copy.display().to_string())?;
    let link = format!("-Clink-arg=-T{}", copy.display());
    let of_http = ["--example", EXAMPLE, "--", &link];
    let of_redis = ["--package", "ringway-redis", "--example", REDIS_EXAMPLE];
    // With the proxy's package in both, the shared crates have the same features, and are compiled once.
    let shared = ["--locked", "--profile", RELEASE, "--package", "ringway-proxy"];
    let arguments = |command: &str, own: &[&str]| {
        [&[command], &shared[..], own].concat().into_iter().map(str::to_owned).collect()
    };
    Ok([arguments("build", &of_redis), arguments("rustc", &of_http)])
}

fn path_of(example: &str) -> PathBuf {
    target_dir().join(RELEASE).join("examples").join(example)
}

/// Counts the worker's instructions per request of a case. `more` are further arguments of the example. Fails if a
/// request failed, or nothing could be counted.
pub(crate) fn per_request(program: &Path, case: &str, more: &[&str]) -> Result<u64> {
    let [few, many] = if REDIS_CASES.contains(&case) { REDIS_COMMANDS } else { REQUESTS };
    let count = |requests| -> Result<u64> {
        let text = profile(program, case, requests, &[], more)?;
        total(&text, "Ir").with_context(|| format!("{case}: no `totals:` in what callgrind wrote"))
    };
    let (few_cost, many_cost) = (count(few)?, count(many)?);
    if many_cost <= few_cost {
        bail!("{case}: {many} requests cost {many_cost} instructions and {few} cost {few_cost}");
    }
    Ok((many_cost - few_cost) / (many - few))
}

/// The cache lines and the pages with the code that most requests run. After a pause, a request must load them all.
fn footprint(program: &Path) -> Result<[(String, u64); 2]> {
    let requests = REQUESTS[1];
    let text = profile(program, "pool-get-128", requests, &["--dump-instr=yes"], &["--connections", "1"])?;
    let counts = InstructionCounts::read(&text);
    Ok([("code-lines", 64), ("code-pages", 4_096)].map(|(name, bytes)| {
        let blocks =
            counts.executed_at_least(requests / 2).map(|(object, address)| (object, address / bytes));
        (name.to_owned(), BTreeSet::from_iter(blocks).len() as u64)
    }))
}

/// How often a request misses a data cache of 4 KiB, which keeps next to nothing of the request before it.
fn data_misses(program: &Path) -> Result<u64> {
    let options = ["--cache-sim=yes", "--D1=4096,64,64", "--I1=32768,8,64", "--LL=1048576,16,64"];
    let [few, many] = REQUESTS.map(|requests| -> Result<u64> {
        let text = profile(program, "pool-get-128", requests, &options, &["--connections", "1"])?;
        ["D1mr", "D1mw"].iter().map(|event| total(&text, event).context("callgrind counted no misses")).sum()
    });
    Ok(many?.checked_sub(few?).context("more requests had fewer misses")? / (REQUESTS[1] - REQUESTS[0]))
}

/// Runs a case under callgrind, and returns the profile of the worker's thread. `options` are arguments of callgrind,
/// and `more` of the example. Fails if a request failed.
pub(crate) fn profile(
    program: &Path,
    case: &str,
    requests: u64,
    options: &[&str],
    more: &[&str],
) -> Result<String> {
    let out = program.with_file_name(format!("callgrind-{case}"));
    let (to, example, requests) = (
        format!("--callgrind-out-file={}", out.display()),
        program.display().to_string(),
        requests.to_string(),
    );
    // On several cores, the scheduler decides how many requests share a turn of the worker, and figures vary by 6 %.
    let (cores, position) = (usable_cores()?, CASES.iter().chain(&REDIS_CASES).position(|it| *it == case));
    let core = cores[position.unwrap_or(0) % cores.len()].to_string();
    let fixed =
        ["--cpu-list", &core, "valgrind", "--quiet", "--tool=callgrind", "--separate-threads=yes", &to];
    let words = [&fixed[..], options, &[&example, case, &requests], more].concat();
    let mut command = run::command("taskset", &words);
    let output = command.output().context("cannot start valgrind")?;
    if !output.status.success() {
        bail!("{case} failed under valgrind: {}", String::from_utf8_lossy(&output.stderr).trim_end());
    }
    let profile = PathBuf::from(format!("{}-{WORKER}", out.display()));
    fs::read_to_string(&profile).with_context(|| profile.display().to_string())
}

/// The total at the end of a thread's profile.
pub(crate) fn total(profile: &str, event: &str) -> Option<u64> {
    let words = |name| profile.lines().find_map(|line| line.strip_prefix(name)).map(str::split_whitespace);
    words("events:")?.zip(words("totals:")?).find(|(name, _)| *name == event)?.1.parse().ok()
}

fn show(counted: &BTreeMap<String, u64>) -> String {
    let mut text = String::from(
        "# Instructions of one worker per request, by `cargo xtask instructions --write`.\n\
         # Sixteen connections, and one for Redis. Each has one request at a time, or sixteen with HTTP/2 (h2) and in a pipeline.\n\
         # code-lines and code-pages count the blocks of 64 B and of 4 KiB with the code of pool-get-128, on one connection.\n\
         # data-misses counts its misses in a data cache of 4 KiB.\n\
         # store-* count all threads of a proxy, and of one of three nodes, for values of 1 KiB.\n",
    );
    for (case, instructions) in counted {
        let _ = writeln!(text, "{case} {instructions}");
    }
    text
}

fn parse(text: &str) -> Result<BTreeMap<String, u64>> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines
        .map(|line| {
            let (case, instructions) =
                line.split_once(' ').with_context(|| format!("no figure in `{line}`"))?;
            Ok((case.to_owned(), instructions.parse().with_context(|| format!("`{line}`"))?))
        })
        .collect()
}

fn compare(counted: &BTreeMap<String, u64>, recorded: &BTreeMap<String, u64>) -> Result<()> {
    let mut too_expensive = Vec::new();
    println!("instructions of the worker per request:\n{:<16} {:>8} {:>8}", "", "now", "recorded");
    for (case, current) in counted {
        let Some(recorded_cost) = recorded.get(case) else {
            bail!("benches/instructions.txt has no figure for {case}: record one with --write")
        };
        println!("{case:<16} {current:>8} {recorded_cost:>8}");
        if current * 100 > recorded_cost * (100 + TOLERANCE_PERCENT) {
            too_expensive.push(format!("{case} costs {current} instead of {recorded_cost}"));
        }
    }
    if too_expensive.is_empty() {
        return Ok(());
    }
    bail!(
        "a request costs more than {TOLERANCE_PERCENT} % above benches/instructions.txt: {}; \
         if the change is worth it, record the figures with `cargo xtask instructions --write`",
        too_expensive.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_instructions_are_read_from_a_callgrind_profile() {
        assert_eq!(total("events: Ir\nfn=(1)\n1 5\n\ntotals: 1234\n", "Ir"), Some(1_234));
        assert_eq!(total("events: Ir D1mr\ntotals: 9 7\n", "D1mr"), Some(7));
        assert_eq!(total("events: Ir\n", "Ir"), None);
    }

    #[test]
    fn instruction_counts_above_the_tolerance_are_refused() {
        let written = BTreeMap::from([("get-128".to_owned(), 10_000), ("put-128".to_owned(), 9)]);
        assert_eq!(parse(&show(&written)).unwrap(), written);
        let now = |get| BTreeMap::from([("get-128".to_owned(), get), ("put-128".to_owned(), 9)]);
        compare(&now(11_000), &written).unwrap();
        let refused = compare(&now(11_001), &written).unwrap_err().to_string();
        assert!(refused.contains("get-128 costs 11001 instead of 10000"), "{refused}");
        let unknown = BTreeMap::from([("new".to_owned(), 1)]);
        assert!(compare(&unknown, &written).unwrap_err().to_string().contains("--write"));
    }
}
