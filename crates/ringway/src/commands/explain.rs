//! `ringway explain`: which node a key or a request goes to, and why.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use percent_encoding::percent_decode_str;
use ringway_admin::api::{
    BriefExplanation, Explanation, MembersView, PartitionView, PlaceView, PoolExplanationView,
    RequestExplanation, RowView, SampleRequest,
};
use ringway_admin::client::{AdminClient, member_url, names_pool};
use ringway_admin::percent_encode;
use ringway_admin::text::{printable, table};
use ringway_topology::KEY_BYTES_MAX;

use crate::cli::ExplainArgs;
use crate::commands::status::waits_for;
use crate::commands::watch::{self, Output, Repeat};
use crate::commands::{pasted, print, print_json};
use crate::exit::Failure;

/// Largest number of keys in one request to the admin listener.
const BATCH_KEYS: usize = 2_000;
/// Largest total size of the encoded keys in one request, in bytes. The admin listener accepts 8 MiB.
const BATCH_BYTES: usize = 4 << 20;
/// Explains one key, every line of a file, or a request.
///
/// # Errors
/// Exit code 2 for an invalid key or request, 4 when the admin listener does not answer.
pub(crate) async fn run(args: &ExplainArgs) -> Result<ExitCode, Failure> {
    match (&args.key, &args.file, &args.request) {
        (Some(key), ..) => explain_key(args, key).await,
        (None, Some(file), _) => explain_file(args, file).await,
        (None, None, Some(request)) => pasted_request(args, request).await,
        (None, None, None) => {
            Err(Failure::bad_input("explain takes a KEY, --file KEYS or --request REQUEST"))
        }
    }
}

async fn pasted_request(args: &ExplainArgs, text: &str) -> Result<ExitCode, Failure> {
    let text = match text {
        "-" => std::io::read_to_string(std::io::stdin()).context("standard input")?,
        text => text.to_owned(),
    };
    let request = sample(args, &text).map_err(|error| Failure::from(error).of_input())?;
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let path = "/v1/explain/request";
    let result: RequestExplanation = admin.post(path, serde_json::to_string(&request)?).await?;
    if args.admin.json {
        print_json(&result)?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut out = format!("route      {}\n", result.route);
    out.extend(result.rewritten.iter().map(|to| format!("path       {}\nrewritten  {to}\n", request.target)));
    out.extend(result.pool.iter().map(|pool| format!("pool       {pool}\n")));
    out.extend(
        result
            .backup
            .iter()
            .map(|pool| format!("backup     {pool}, if no backend of the route can be reached\n")),
    );
    if let Some(cause) = &result.for_some_addresses {
        _ = writeln!(out, "guarded    for some addresses, {cause}; `--from ADDRESS` tries one");
    }
    out.extend(result.rule.iter().map(|rule| format!("rule       {rule}\n")));
    match (result.own_status, &result.key_from, &result.explanation) {
        (Some(status), ..) => {
            _ = writeln!(out, "response   {status}, by the proxy itself");
            out.extend(result.own_cause.iter().map(|cause| format!("because    {cause}\n")));
        }
        (None, Some(key_source), Some(explanation)) => {
            let _ = write!(out, "key from   {key_source}\n{}", render(explanation));
        }
        _ => out.push_str("key        none: such a request goes to any healthy backend\n"),
    }
    print(&out)?;
    Ok(ExitCode::SUCCESS)
}

/// The pasted request, with what the flags add.
fn sample(args: &ExplainArgs, text: &str) -> anyhow::Result<SampleRequest> {
    let mut request = SampleRequest { client: args.from, ..pasted::parse(text)? };
    request.certificate |= args.with_certificate;
    for header in &args.header {
        let (name, value) = header.split_once(':').context("`--header` takes `Name: value`")?;
        request.headers.retain(|(own, _)| !(own == "host" && name.eq_ignore_ascii_case(own)));
        request.headers.push((name.trim().to_owned(), value.trim().to_owned()));
    }
    if args.body.is_some() && !text.trim().contains(char::is_whitespace) {
        "POST".clone_into(&mut request.method);
    }
    request.body = match args.body.as_deref().or(request.body.as_deref()).map(body_text).transpose() {
        // Most routes need no body, and a pasted command may name a file of another machine.
        Err(error) if args.body.is_none() => {
            tracing::warn!("the body is left out: {error:#}");
            None
        }
        body => body?,
    };
    Ok(request)
}

/// A text, or the content of `@FILE`.
fn body_text(argument: &str) -> anyhow::Result<String> {
    let text = match argument.strip_prefix('@') {
        Some(file) => read(Path::new(file))?,
        None => argument.to_owned(),
    };
    anyhow::ensure!(text.len() <= BATCH_BYTES, "the body has more than 4 MiB; shorten its other members");
    Ok(text)
}

/// A hint for a key that looks like a path, if a request for this path has another key.
async fn path_hint(args: &ExplainArgs, key: &OsStr) -> Option<String> {
    let path = key.to_str().filter(|path| path.starts_with('/') && args.route.is_none())?;
    let request = serde_json::to_string(&pasted::parse(path).ok()?).ok()?;
    let mut admin = AdminClient::connect(&args.admin.admin).await.ok()?;
    let result: RequestExplanation = admin.post("/v1/explain/request", request).await.ok()?;
    let key = result.explanation.map(|explanation| explanation.key);
    if key.as_ref() == Some(&percent_encode(path.as_bytes())) {
        return None;
    }
    let key = key.map_or_else(|| "no key".to_owned(), |key| format!("the key `{key}`"));
    Some(format!(
        "the path is taken as a key, but a request for it has {key}; use `ringway explain --request {path}`"
    ))
}

async fn explain_key(args: &ExplainArgs, key: &OsStr) -> Result<ExitCode, Failure> {
    if [&b"http://"[..], b"https://"].iter().any(|scheme| key.as_bytes().starts_with(scheme)) {
        tracing::warn!(
            "the URL is taken as a key; to explain a request for it, use `ringway explain --request URL`"
        );
    }
    if let Some(hint) = path_hint(args, key).await {
        tracing::warn!("{hint}");
    }
    let key = encode(key.as_bytes()).map_err(Failure::bad_input)?;
    let (path, json) = (format!("/v1/explain?key={key}{}", route(args)), args.admin.json);
    let output = || async {
        let mut admin = AdminClient::connect(&args.admin.admin).await?;
        let mut explanation: Result<Explanation, _> = admin.get(&path).await;
        // The key may belong to any of several pools, or to another one than those of the default route's table.
        let is_open = match &explanation {
            Ok(Explanation { place, .. }) => {
                !json && place.as_ref().is_some_and(|place| place.pool.is_none())
            }
            Err(failure) => !failure.is_unreachable(),
        };
        if is_open && args.route.is_none() && !names_pool() {
            let all: Vec<PoolExplanationView> =
                admin.get(&format!("/v1/explain/all?key={key}")).await.unwrap_or_default();
            match &all[..] {
                [] => {}
                [only] => explanation = Ok(only.explanation.clone()),
                _ => return Ok(Output::of(&all, json, |all| render_all(all))?),
            }
        }
        let mut explanation = explanation?;
        // Only claims name the move of one partition, and ordinary servers have none.
        if explanation.epoch > 0 {
            explanation.moving = pending_move(&mut admin, explanation.partition).await;
        }
        Ok(Output::of(&explanation, json, render)?)
    };
    watch::show(Repeat::of(args.watch, json), output).await
}

/// The desired owners of a partition, and why it does not move to them. `None` if it has them.
async fn pending_move(admin: &mut AdminClient, partition: u32) -> Option<String> {
    let path = format!("/v1/partitions/{partition}");
    let seen: PartitionView = admin.get(&path).await.ok()?;
    let desired = seen.desired.filter(|desired| *desired != seen.owners)?;
    let primary = seen.owners.first()?;
    let members: MembersView = admin.get("/v1/members").await.ok()?;
    let url = members.members.iter().find(|member| member.id == *primary)?.admin.as_ref().map(member_url)?;
    let report = async { AdminClient::connect(&url).await?.get::<PartitionView>(&path).await };
    let state = match report.await {
        Ok(PartitionView { moving: Some(moving), .. }) => {
            format!("{}, {:.0} %", moving.phase, 100.0 * moving.progress)
        }
        Ok(PartitionView { waiting, .. }) if !waiting.is_empty() => {
            let reasons: Vec<String> = waiting.iter().map(waits_for).collect();
            format!("the partition waits {}", reasons.join(", and "))
        }
        Ok(_) => "the move has not begun".to_owned(),
        Err(_) => {
            format!("the admin listener of {primary}, which knows the progress, does not respond from here")
        }
    };
    Some(format!("to {}: {state}", desired.join(", ")))
}

/// Prints one line per key: JSON with `--json`, else hash, partition, epoch, owners, choice and key, separated by tabs. If
/// the key decides about the pool, the pool follows.
async fn explain_file(args: &ExplainArgs, file: &Path) -> Result<ExitCode, Failure> {
    let text = read(file).map_err(|error| Failure::from(error).of_input())?;
    let mut keys = Vec::new();
    for (number, line) in text.lines().enumerate().filter(|(_, line)| !line.is_empty()) {
        let key = encode(line.as_bytes()).map_err(|problem| {
            Failure::bad_input(format!("{} line {}: {problem}", file.display(), number + 1))
        })?;
        keys.push(key);
    }
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let path = format!("/v1/explain?brief={}{}", !args.admin.json, route(args));
    for batch in batches(&keys) {
        let mut out = String::new();
        if args.admin.json {
            let explanations: Vec<Explanation> = admin.post(&path, batch.join("\n")).await?;
            for explanation in &explanations {
                let _ = writeln!(out, "{}", serde_json::to_string(explanation)?);
            }
        } else {
            let explanations: Vec<BriefExplanation> = admin.post(&path, batch.join("\n")).await?;
            for (key, explanation) in batch.iter().zip(&explanations) {
                write_line(&mut out, key, explanation);
            }
        }
        print(&out)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn write_line(out: &mut String, key: &str, explanation: &BriefExplanation) {
    let BriefExplanation { hash, partition, epoch, owners, choice, place, .. } = explanation;
    let owners = Vec::from_iter(owners.iter().map(|owner| owner.id.as_str())).join(",");
    let choice = choice.as_deref().unwrap_or("-");
    let _ = write!(out, "{hash}\t{partition}\t{epoch}\t{owners}\t{choice}\t{key}");
    if let Some(place) = place {
        let _ = write!(out, "\t{}", place.pool.as_deref().unwrap_or("-"));
    }
    out.push('\n');
}

/// The query parameter for `--route`, or nothing.
fn route(args: &ExplainArgs) -> String {
    args.route.as_ref().map_or_else(String::new, |name| format!("&route={}", percent_encode(name.as_bytes())))
}

fn read(file: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    if file == Path::new("-") {
        std::io::stdin().read_to_end(&mut bytes).context("standard input")?;
    } else {
        bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    }
    let text =
        ringway_text::decode_text(&bytes).with_context(|| format!("cannot read {}", file.display()))?;
    anyhow::ensure!(
        !text.contains('\0'),
        "{} has zero bytes, like UTF-16 without a byte order mark; save it as UTF-8",
        file.display()
    );
    Ok(text)
}

fn encode(key: &[u8]) -> Result<String, String> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", key.len()));
    }
    Ok(percent_encode(key))
}

pub(super) fn batches(keys: &[String]) -> impl Iterator<Item = &[String]> {
    let mut rest = keys;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take(BATCH_KEYS).take_while(|key| {
            bytes += key.len() + 1;
            bytes <= BATCH_BYTES
        });
        let (batch, later) = rest.split_at(fitting.count());
        rest = later;
        (!batch.is_empty()).then_some(batch)
    })
}

fn render(explanation: &Explanation) -> String {
    let Explanation {
        key,
        hashed,
        hash,
        hashed_by,
        partition,
        epoch,
        owners,
        choice,
        substitute: _,
        why,
        moving,
        digest,
        place,
    } = explanation;
    let mut out = render_key(key);
    if let Some(place) = place {
        out.push_str(&render_place(place));
        if place.pool.is_none() {
            let _ = writeln!(out, "why        {why}");
            return out;
        }
    }
    if let Some(hashed) = hashed {
        let _ = writeln!(out, "hashed     {hashed}");
    }
    let _ = writeln!(
        out,
        "hash       {hash} ({hashed_by})\npartition  {partition}\nepoch      {epoch}\nmap        {digest}"
    );
    for owner in owners {
        let on_ring =
            owner.ring_name.as_ref().map_or_else(String::new, |name| format!(", `{name}` on the ring"));
        // Ordinary servers have no store.
        let is_plain = owner.store.trim_matches('0').is_empty();
        let store = if is_plain { String::new() } else { format!(", store {}", owner.store) };
        let _ = writeln!(
            out,
            "{:<9}  {} in zone {}, {}, {}, at {}{on_ring}{store}",
            owner.role, owner.id, owner.zone, owner.health, owner.phase, owner.data
        );
    }
    let _ = writeln!(out, "choice     {}\nwhy        {why}", choice.as_deref().unwrap_or("none"));
    if let Some(moving) = moving {
        let _ = writeln!(out, "move       {moving}");
    }
    out
}

/// A percent-encoded key, and the text that other commands take for it.
fn render_key(encoded: &str) -> String {
    let mut out = format!("key        {encoded}\n");
    if let Ok(text) = percent_decode_str(encoded).decode_utf8()
        && text != encoded
        && printable(&text) == text
    {
        let _ = writeln!(out, "as text    {text}");
    }
    out
}

/// One line for each route, and for each pool with a listener of its own.
fn render_all(all: &[PoolExplanationView]) -> String {
    let row = |PoolExplanationView { route, pool, explanation }: &PoolExplanationView| {
        let [route, pool, server] =
            [route, pool, &explanation.choice].map(|name| name.as_deref().unwrap_or("-"));
        [route, pool, server, &explanation.why].map(str::to_owned)
    };
    table(["route", "pool", "backend", "why"], &all.iter().map(row).collect::<Vec<_>>())
        + "\n`--route NAME` or `--pool NAME` shows the details\n"
}

/// The pool of a key, and the rows that say so.
fn render_place(place: &PlaceView) -> String {
    let PlaceView { pool, table, rows, has_no_file, is_unread } = place;
    let mut out = pool.as_ref().map_or_else(String::new, |pool| format!("pool       {pool}\n"));
    if let Some(table) = table {
        let _ = match rows.is_empty() && !is_unread {
            true => writeln!(out, "table      {table} has no row for the key"),
            false => writeln!(out, "table      {table}"),
        };
    }
    for RowView { key, target, line } in rows {
        let line = match line {
            Some(line) => format!(" (line {line})"),
            None if *has_no_file => String::new(),
            None => " (not in the file any more)".to_owned(),
        };
        let _ = writeln!(out, "row        {key},{target}{line}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_to_explain_are_split_into_batches_of_limited_size() {
        let keys: Vec<String> = (0..5_000).map(|i| format!("{i:01000}")).collect();
        let batches: Vec<_> = batches(&keys).collect();
        assert_eq!(batches.concat(), keys);
        assert!(batches.iter().all(|b| b.len() <= BATCH_KEYS));
        let long = vec!["x".repeat(3 * KEY_BYTES_MAX); 1_000];
        assert!(super::batches(&long).all(|b| b.join("\n").len() <= BATCH_BYTES));
    }

    #[test]
    fn key_to_explain_must_have_1_to_4096_bytes() {
        assert_eq!(encode(b"a/b c").unwrap(), "a%2Fb%20c");
        assert!(encode(b"").is_err() && encode(&[b'x'; 4_097]).is_err());
    }

    #[test]
    fn encoded_key_is_also_shown_as_the_text_that_move_takes() {
        assert_eq!(render_key("ada%40b%C3%BCro"), "key        ada%40b%C3%BCro\nas text    ada@büro\n");
        for key in ["user-7", "a%1B", "a%FF"] {
            assert_eq!(render_key(key), format!("key        {key}\n"));
        }
    }

    #[test]
    fn file_of_keys_is_utf_8_or_marked_utf_16() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let keys = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| read(file.path())).unwrap();
        for bytes in [&b"\xef\xbb\xbfa"[..], b"\xff\xfea\0", b"\xfe\xff\0a"] {
            assert_eq!(keys(bytes).unwrap(), "a");
        }
        for bytes in [&b"a\0b\0"[..], b"\0a\0b", b"m\xfcller"] {
            assert!(format!("{:#}", keys(bytes).unwrap_err()).contains("as UTF-8"));
        }
    }
}
