//! The keys of a real log, in `ringway load --in-order` and in `ringway plan --keys`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde_json::json;

use super::{BAD_INPUT, FAILED, LoadRun, text};
use crate::support::plain::{self, Server, ok};
use crate::support::{run, run_json, run_ok};

/// The key and the backend of each request, in the order of their arrival.
type Received = Arc<Mutex<Vec<(String, &'static str)>>>;

/// A backend that names itself in `X-Server`.
fn backend(name: &'static str, received: &Received) -> Server {
    let received = received.clone();
    let respond = move |head: &str| {
        if let Some((key, _)) = head.strip_prefix("GET /users/").and_then(|rest| rest.split_once(['/', ' ']))
        {
            received.lock().unwrap().push((key.to_owned(), name));
        }
        ok("page", &format!("x-server: {name}\r\n"))
    };
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

/// Writes the file `keys` with 300 lines. A third of them have one key.
fn write_skewed_keys(dir: &Path) -> Vec<String> {
    let key =
        |line: u32| if line.is_multiple_of(3) { "hot".to_owned() } else { format!("u{}", line * line % 101) };
    let keys = Vec::from_iter((0..300).map(key));
    fs::write(dir.join("keys"), keys.join("\n")).unwrap();
    keys
}

/// Sends 300 requests, one at a time.
fn replay(dir: &Path, url: &str, more: &[&str]) -> LoadRun {
    let flags = format!(
        "--target {url}/users/{{key}}/cart --keys-file keys --in-order --rate 600 --duration 500ms --connections 1 \
         --timeout 3m --server-header X-Server"
    );
    LoadRun::in_dir(dir, &Vec::from_iter(flags.split(' ').chain(more.iter().copied()))).expect(0, "")
}

fn counts(received: &[(String, &'static str)]) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for (_, backend) in received {
        *counts.entry(*backend).or_default() += 1;
    }
    counts
}

#[test]
fn keys_in_order_arrive_as_in_the_file_and_the_report_has_the_counts_of_the_backends() {
    let dir = tempfile::tempdir().unwrap();
    let keys = write_skewed_keys(dir.path());
    let received = Received::default();
    let servers = ["a", "b", "c"].map(|name| backend(name, &received));
    let proxy = plain::in_front_of(dir.path(), &servers.each_ref(), "");
    let load = replay(dir.path(), &proxy.url, &["--warmup", "100ms"]).expect(0, "began again");

    let received = received.lock().unwrap();
    let arrived = Vec::from_iter(received.iter().map(|(key, _)| key));
    assert_eq!(arrived, Vec::from_iter(keys.iter().cycle().take(360)));
    let measured = counts(&received[60..]);
    assert_eq!(load.json["backends"], json!(measured));
    assert_eq!(load.json["options"]["distribution"], "in order");
    let ratio = format!("{:.2}", *measured.values().max().unwrap() as f64 / 100.0);
    let has_ratio = |line: &str| line.starts_with("busiest ÷ mean") && line.ends_with(&ratio);
    assert!(load.printed.lines().any(has_ratio), "{ratio}: {}", load.printed);
    assert!(load.count("/load_ended_unix_ms") - load.count("/load_began_unix_ms") >= 600);
    assert!(load.printed.contains("\ntime: 20"), "{}", load.printed);
}

#[test]
fn in_order_needs_a_file_and_gives_way_to_a_flag_for_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    write_skewed_keys(dir.path());
    let server = Server::start("a");
    let target = format!("--target=http://{}/{{key}}", server.address);
    let load = |more: &[&str]| LoadRun::in_dir(dir.path(), &[&[&target, "--duration=10ms"], more].concat());
    load(&["--in-order"]).expect(BAD_INPUT, "--in-order needs --keys-file");
    fs::write(dir.path().join("s.yaml"), "keys_file: keys\nin_order: true\n").unwrap();
    load(&["--scenario=s.yaml"]).expect(0, "only the first 10 of the file's 300 keys");
    assert_eq!(
        load(&["--scenario=s.yaml", "--keys=3"]).expect(0, "").json["options"]["distribution"],
        "uniform"
    );
    for flag in ["--distribution=zipf", "--workload=c"] {
        load(&["--keys-file=keys", "--in-order", flag]).expect(BAD_INPUT, "cannot be used with");
        load(&["--scenario=s.yaml", flag]).expect(0, "left out; --in-order sends them");
    }
}

#[test]
fn run_with_only_404s_fails_unless_its_misses_are_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let respond = |head: &str| match head.starts_with("PUT") || head.starts_with("GET /found/k00000000") {
        true => ok("", ""),
        false => "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_owned(),
    };
    let server = Server::answering("a", ([127, 0, 0, 1], 0).into(), Arc::new(respond));
    let load = |path: &str, flags: &str| {
        let flags =
            format!("--target http://{}/{path}/{{key}} --duration 100ms --keys 5 {flags}", server.address);
        LoadRun::in_dir(dir.path(), &Vec::from_iter(flags.split(' ')))
    };
    load("typo", "--read-ratio 1").expect(FAILED, "NOT OK: none of 100 reads found a value");
    load("typo", "--read-ratio 0.5 --delete-ratio 0.5").expect(FAILED, "reads found a value");
    load("typo", "--read-ratio 1 --max-miss-rate 1").expect(0, "\nok\n");
    // A cold cache or a new store.
    load("found", "--read-ratio 1").expect(0, "\nok\n");
    load("typo", "--read-ratio 0.5").expect(0, "\nok\n");
}

#[test]
fn plan_predicts_the_requests_that_a_join_moves() {
    let dir = tempfile::tempdir().unwrap();
    write_skewed_keys(dir.path());
    let received = Received::default();
    let servers = ["a", "b", "c"].map(|name| backend(name, &received));
    let other_dir = tempfile::tempdir().unwrap();
    let proxies = [
        plain::in_front_of(dir.path(), &servers.each_ref()[..2], ""),
        plain::in_front_of(other_dir.path(), &servers.each_ref(), ""),
    ];
    for proxy in &proxies {
        replay(dir.path(), &proxy.url, &[]);
    }
    let received = received.lock().unwrap();
    let (before, after) = received.split_at(300);
    let moved = before.iter().zip(after).filter(|(before, after)| before != after).count();
    assert!(moved > 0);

    let file = dir.path().join("keys");
    let plan = ["plan", "--keys", text(&file), "--admin", &proxies[0].admin];
    let of_backend = |id| json!({ "before": counts(before).get(id), "after": counts(after).get(id) });
    let backends = BTreeMap::from(["a", "b", "c"].map(|id| (id, of_backend(id))));
    let result = run_json(&[&plan[..], &["--join", "c", "--json"]].concat());
    assert_eq!(result["requests"], json!({ "total": 300, "moved": moved, "backends": backends }));
    assert!(result["digest"].is_string(), "the plan keeps its fields");
    let printed = run_ok(&[&plan[..], &["--join", "c"]].concat());
    assert!(printed.contains(&format!("{moved} of 300 requests (")), "{printed}");
    let ratios = [(before, 150.0), (after, 100.0)]
        .map(|(sent, mean)| format!("{:.2}", counts(sent).into_values().max().unwrap() as f64 / mean));
    let row = printed.lines().find_map(|line| line.strip_prefix("busiest ÷ mean")).unwrap();
    assert_eq!(Vec::from_iter(row.split_whitespace()), ratios);

    let clean = fs::read_to_string(&file).unwrap();
    let encoded = |key: &str| String::from_iter(key.bytes().map(|byte| format!("%{byte:02X}"))) + "\n";
    fs::write(
        &file,
        "# from the access log\nuser_id\n".to_owned() + &String::from_iter(clean.lines().map(encoded)),
    )
    .unwrap();
    let of_log =
        |more: &[&str]| run_json(&[&plan[..], &["--join", "c", "--json"], more].concat())["requests"].clone();
    assert_eq!(of_log(&[]), result["requests"]);
    assert_eq!(of_log(&["--literal-keys"])["total"], 302);

    let refused = run(&[&plan[..], &["--placement=nginx"]].concat());
    let is_named = String::from_utf8_lossy(&refused.stderr).contains("hashes keys by crc32");
    assert!(refused.status.code() == Some(BAD_INPUT) && is_named, "{refused:?}");
    let refused = run(&[&plan[..], &["--join=c", "--route=x"]].concat());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("there is no route `x`"), "{refused:?}");
}

#[test]
fn plan_of_a_pool_leaves_out_the_requests_that_a_table_sends_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let [rows, keys] = ["rows.csv", "keys"].map(|name| dir.path().join(name));
    fs::write(&rows, "shop-1,north\nshop-2,south\n").unwrap();
    fs::write(&keys, "shop-1\nshop-2\nshop-1\nunlisted\nshop-1\n").unwrap();
    let server = Server::start("a");
    let pool = format!("{{ list: {{ a: '{}' }} }}", server.address);
    let file = format!(
        "pools: {{ north: {pool}, south: {pool} }}\ntables: {{ shops: {{ file: '{}' }} }}\n\
         routes: [{{ name: blog, match: {{ path: /blog }}, pool: south }}, {{ key: {{ header: X-Shop }}, table: shops }}]\n",
        rows.display()
    );
    let proxy = plain::with_file(dir.path(), &file);
    let change = ["plan", "--pool=north", "--join=b", "--drain=a", "--json"];
    let plan = run_json(&[&change[..], &["--keys", text(&keys), "--admin", &proxy.admin]].concat());
    let backends = json!({ "a": { "before": 3, "after": null }, "b": { "before": null, "after": 3 } });
    assert_eq!(plan["requests"], json!({ "total": 3, "moved": 3, "elsewhere": 2, "backends": backends }));
    let refused =
        run(&[&change[..], &["--keys", text(&keys), "--route=blog", "--admin", &proxy.admin]].concat());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("write --pool south"), "{refused:?}");
}
