//! Tables that say in which pool a key lives: customers in a list, numbered shards, and ranges of names.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::LazyLock;

use crate::support::plain::{Proxy, Server, wait_until_ready, with_file};
use crate::support::{Client, Process, eventually, refused, run, run_json, run_ok};

static CLIENT: LazyLock<Client> = LazyLock::new(Client::new);

/// Writes a file as programs do that replace it at once.
fn replace(dir: &Path, name: &str, text: &str) {
    fs::write(dir.join("new"), text).expect("a file");
    fs::rename(dir.join("new"), dir.join(name)).expect("a file");
}

/// The server that answers a request with these header fields, or the reason of the refusal.
fn answer(proxy: &Proxy, path: &str, headers: &[(&str, &str)]) -> String {
    let answer = CLIENT.send("GET", &format!("{}{path}", proxy.url), headers, b"");
    if answer.status == 200 { answer.text() } else { format!("{} {}", answer.status, answer.reason()) }
}

fn pools(servers: &[&Server]) -> String {
    let pool = |server: &&Server| format!("  {}: ['{}']\n", server.name, server.address);
    format!("pools:\n{}", servers.iter().map(pool).collect::<String>())
}

/// Waits until a change is in use.
fn soon(what: &str, check: impl Fn() -> bool) {
    eventually(what, || check().then_some(()));
}

/// What `ringway status` prints. Its exit code is not 0 for a minute after failed requests.
fn status(proxy: &Proxy) -> String {
    String::from_utf8_lossy(&run(&["status", "--admin", &proxy.admin]).stdout).into_owned()
}

/// The digest of a file that waits for `ringway commit`.
fn waiting_digest(proxy: &Proxy) -> String {
    let digest = |status: &str| Some(status.split("ringway commit ").nth(1)?.split('`').next()?.to_owned());
    eventually("a digest", || digest(&status(proxy))).0
}

const HOTELS: usize = 300;

/// The rows of all hotels, each under three names.
fn hotels(pool_of: impl Fn(usize) -> &'static str) -> String {
    (0..HOTELS).fold("hotel,pool\n".to_owned(), |mut text, n| {
        let _ = writeln!(text, "h-{n},{}", pool_of(n));
        let _ = writeln!(text, "www.inn-{n}.example,=h-{n}\ninn-{n}.stay.example,=h-{n}");
        text
    })
}

#[test]
fn keys_and_their_aliases_are_routed_to_the_pools_listed_in_a_table() {
    let [north, south, lake] = ["north", "south", "lake"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let by_number = |n: usize| ["north", "south", "lake"][n % 3];
    replace(dir.path(), "hotels.csv", &hotels(by_number));
    let text = format!(
        "{}tables: {{ hotels: {{ file: '{}', unlisted: refuse }} }}\nroutes: [ {{ match: {{ path: /book-a-demo }}, pool: \
         lake }}, {{ key: [ {{ header: X-Hotel }}, {{ host: true }} ], table: hotels }} ]\n",
        pools(&[&north, &south, &lake]),
        dir.path().join("hotels.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    let file = dir.path().join("proxy.yaml");
    let second = Process::start(dir.path(), "second", &["proxy", file.to_str().unwrap()]);
    let proxies = [proxy, wait_until_ready(second)];
    let of = |proxy: &Proxy, hotel: &str| answer(proxy, "/", &[("x-hotel", hotel)]);
    let by_host = |proxy: &Proxy, host: &str| answer(proxy, "/", &[("host", host)]);

    for proxy in &proxies {
        for n in 0..HOTELS {
            assert_eq!(of(proxy, &format!("h-{n}")), by_number(n));
            assert_eq!(by_host(proxy, &format!("www.inn-{n}.example")), by_number(n));
            assert_eq!(by_host(proxy, &format!("Inn-{n}.stay.example:80")), by_number(n));
        }
        assert_eq!(answer(proxy, "/book-a-demo", &[]), "lake");
        assert_eq!(of(proxy, "h-999"), "404 unlisted_key");
    }
    let [proxy, _] = &proxies;
    let explained = run_ok(&["explain", "www.inn-1.example", "--admin", &proxy.admin]);
    for part in ["pool       south", "www.inn-1.example,=h-1 (line 6)", "h-1,south (line 5)"] {
        assert!(explained.contains(part), "{part}: {explained}");
    }
    let request =
        ["explain", "--request", "curl -H 'X-Hotel: h-2' http://a.example/", "--admin", &proxy.admin];
    assert!(run_ok(&request).contains("pool       lake"));
    let unlisted = run_ok(&["explain", "h-999", "--admin", &proxy.admin]);
    assert!(unlisted.contains("has no row for the key; requests get 404"), "{unlisted}");

    // A new hotel, and a hotel that moves with all its names.
    let moved = hotels(|n| if n == 1 { "lake" } else { by_number(n) }) + "h-new,north\n";
    replace(dir.path(), "next.csv", &moved);
    replace(dir.path(), "keys.txt", "\u{feff}h-1\nh-2\nwww.inn-1.example\nh-1\n");
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let plan = ["plan", "--table", &path("next.csv"), "--keys", &path("keys.txt"), "--admin", &proxy.admin];
    let plan = run_json(&[&plan[..], &["--json"]].concat());
    assert_eq!((&plan["moved"], &plan["compared"]), (&4.into(), &901.into()), "{plan}");
    assert_eq!(plan["keys"][0], serde_json::json!({ "key": "h-1", "from": "south", "to": "lake" }));
    assert_eq!(plan["keys"].as_array().unwrap().len(), 2, "{plan}");
    assert_eq!(plan["requests"], serde_json::json!({ "total": 4, "moved": 3 }));
    replace(dir.path(), "hotels.csv", &moved);
    for proxy in &proxies {
        soon("the new hotel", || of(proxy, "h-new") == "north");
        assert_eq!([of(proxy, "h-1"), by_host(proxy, "inn-1.stay.example")], ["lake", "lake"]);
    }

    // Wrong files change nothing.
    for (text, cause) in [
        (String::new(), "has no rows"),
        (moved[..moved.len() * 4 / 5].to_owned(), "line "),
        (moved.replace("h-7,south", "h-7,east"), "line 23: `h-7`: there is no pool `east`"),
        (moved.replace("h-7,south", "h-7"), "line 23: `h-7` names no pool"),
        (moved.replace("h-7,south", "h-6,south"), "line 23: `h-6`: the key has two rows"),
        (
            moved.lines().take(300).fold(String::new(), |text, line| text + line + "\n"),
            "has 299 rows in place",
        ),
    ] {
        replace(dir.path(), "hotels.csv", &text);
        soon(cause, || status(proxy).contains(cause));
        proxy.process.log_with(cause);
        assert_eq!([of(proxy, "h-new"), of(proxy, "h-7")], ["north", "south"], "{cause}");
    }
    fs::remove_file(dir.path().join("hotels.csv")).unwrap();
    soon("the file is gone", || status(proxy).contains("No such file"));
    assert_eq!(of(proxy, "h-new"), "north");

    // Less than half of the rows need a confirmation.
    replace(dir.path(), "hotels.csv", "h-5,south\n");
    let digest = waiting_digest(proxy);
    let stale = refused(&["commit", "hotels-0", "--admin", &proxy.admin]);
    assert!(stale.contains("the file has changed; see `ringway status`"), "{stale}");
    assert_eq!(of(proxy, "h-7"), "south");
    let file = path("hotels.csv");
    let checked = String::from_utf8_lossy(&run(&["check", &file]).stdout).into_owned();
    assert!(checked.contains("check the file of the proxy that uses it"), "{checked}");
    // A plan compares with the rows in use, and not with the file that waits.
    let plan = run_json(&["plan", "--table", &file, "--admin", &proxy.admin, "--json"]);
    assert_eq!((&plan["moved"], &plan["compared"]), (&901.into(), &901.into()), "{plan}");
    let typing_error = format!("hotel={file}");
    let output = run(&["plan", "--table", &typing_error, "--admin", &proxy.admin]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("no table `hotel`; this proxy has hotels"), "{message}");
    run_ok(&["commit", &digest, "--admin", &proxy.admin]);
    assert_eq!([of(proxy, "h-7"), of(proxy, "h-5")], ["404 unlisted_key", "south"]);
    let metrics = Client::new().get(&format!("{}/metrics", proxy.admin)).text();
    for line in ["ringway_table_rows{table=\"hotels\"} 1", "ringway_table_readable{table=\"hotels\"} 1"] {
        assert!(metrics.contains(line), "{line}");
    }
}

#[test]
fn all_aliases_of_a_table_key_reach_the_same_server() {
    let [one, two, lake] = ["one", "two", "lake"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let row = |n| format!("h-{n},north\nwww.inn-{n}.example,=h-{n}\n");
    replace(dir.path(), "hotels.csv", &(0..20).map(row).collect::<String>());
    let text = format!(
        "pools: {{ north: ['{}', '{}'], lake: ['{}'] }}\ntables: {{ hotels: {{ file: '{}' }} }}\nroutes: [ {{ key: [ {{ header: X-Hotel }}, \
         {{ host: true }} ], table: hotels }} ]\n",
        one.address,
        two.address,
        lake.address,
        dir.path().join("hotels.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    let owner = |key: &str| {
        run_json(&["explain", key, "--json", "--admin", &proxy.admin])["owners"][0]["data"].clone()
    };
    for n in 0..20 {
        let (hotel, host) = (format!("h-{n}"), format!("www.inn-{n}.example"));
        let server = answer(&proxy, "/", &[("x-hotel", &hotel)]);
        assert_eq!(answer(&proxy, "/", &[("host", &host)]), server, "{hotel}");
        let address = if server == "one" { one.address } else { two.address };
        assert_eq!([owner(&hotel), owner(&host)], [address.to_string(), address.to_string()], "{hotel}");
    }
}

#[test]
fn table_keys_of_one_pool_are_served_while_another_pool_is_down() {
    let [north, south] = ["north", "south"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    replace(dir.path(), "hotels.csv", "h-1,north\nh-2,south\nh-3,hold\n");
    let text = format!(
        "{}tables: {{ hotels: {{ file: '{}', unlisted: {{ hash: [north, south] }} }} }}\nroutes: [ {{ key: {{ header: \
         X-Hotel }}, table: hotels }} ]\n",
        pools(&[&north, &south]),
        dir.path().join("hotels.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    let of = |hotel: &str| answer(&proxy, "/", &[("x-hotel", hotel)]);
    assert_eq!([of("h-1"), of("h-2")], ["north", "south"]);
    let unlisted: Vec<_> = (0..100).map(|n| of(&format!("other-{n}"))).collect();
    let on_north = unlisted.iter().filter(|server| *server == "north").count();
    assert!((30..70).contains(&on_north) && unlisted.iter().all(|server| !server.starts_with('4')));
    // A key that loses its row goes to the pool of its hash.
    replace(dir.path(), "next.csv", "h-1,north\nh-3,hold\nother-0,hold\n");
    let next = dir.path().join("next.csv").display().to_string();
    replace(dir.path(), "keys.txt", "other-0\nno\tkey of a load\n");
    let keys = dir.path().join("keys.txt").display().to_string();
    let plan = run_json(&["plan", "--table", &next, "--keys", &keys, "--admin", &proxy.admin, "--json"]);
    assert!(!plan.to_string().contains("unlisted"), "{plan}");
    let held = serde_json::json!({ "key": "other-0", "from": unlisted[0], "to": "hold" });
    assert!(plan["keys"].as_array().unwrap().contains(&held) && plan["requests"]["total"] == 2, "{plan}");

    drop(south);
    assert!(of("h-2").starts_with("50"), "{}", of("h-2"));
    assert_eq!(of("h-1"), "north");

    // A reload cannot change to a file with less than half of the rows.
    let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
    let write = |text: &str| fs::write(dir.path().join("proxy.yaml"), format!("{text}{listen}")).unwrap();
    replace(dir.path(), "short.csv", "h-1,south\n");
    write(&text.replace("hotels.csv", "short.csv"));
    let message = refused(&["reload", "--admin", &proxy.admin]);
    assert!(message.contains("short.csv has 1 rows in place of 3"), "{message}");
    assert_eq!(of("h-1"), "north");

    // A reload cannot take a pool away that rows name, and adds a pool before rows name it.
    let without =
        text.lines().filter(|line| !line.starts_with("  south")).collect::<Vec<_>>().join("\n") + "\n";
    write(&without.replace(", unlisted: { hash: [north, south] }", ""));
    let message = refused(&["reload", "--admin", &proxy.admin]);
    assert!(message.contains("hotels") && message.contains("`south`"), "{message}");
    let lake = Server::start("lake");
    replace(dir.path(), "hotels.csv", "h-1,north\nh-2,lake\n");
    soon("the missing pool", || status(&proxy).contains("there is no pool `lake`"));
    write(&text.replace("pools:\n", &pools(&[&lake])));
    run_ok(&["reload", "--admin", &proxy.admin]);
    soon("the new pool", || of("h-2") == "lake");
}

#[test]
fn status_and_explain_agree_with_the_routing_of_a_table() {
    let [north, south] = ["north", "south"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "{}hold: {{ time: 1s }}\ntables: {{ hotels: {{ file: '{}', unlisted: north }} }}\nroutes: [ {{ key: {{ header: X-Hotel }}, table: hotels \
         }} ]\n",
        pools(&[&north, &south]),
        dir.path().join("hotels.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    let of = |hotel: &str| answer(&proxy, "/", &[("x-hotel", hotel)]);
    let explain = |args: &[&str]| run_ok(&[&["explain", "--admin", &proxy.admin], args].concat());
    let status = || status(&proxy);

    assert_eq!(of("h-1"), "503 not_ready");
    let unread = explain(&["h-1"]);
    assert!(unread.contains("has not been read yet, or gives no response; requests get 503"), "{unread}");
    let without_rows = status();
    assert!(without_rows.contains("requests that need the table get 503"), "{without_rows}");
    assert!(!without_rows.contains("last good file"), "{without_rows}");

    replace(dir.path(), "hotels.csv", "h-1,north\nh-2,south\nh-3,hold\n");
    soon("the first rows", || of("h-2") == "south");
    assert_eq!(of("h-3"), "503 hold_expired");
    let on_hold = explain(&["h-3"]);
    assert!(on_hold.contains("requests wait, and get 503 after `hold.time`"), "{on_hold}");
    let elsewhere = explain(&["--pool", "north", "h-2"]);
    for part in ["pool       south", "the key does not live in the pool `north`"] {
        assert!(elsewhere.contains(part), "{part}: {elsewhere}");
    }
    let here = explain(&["--pool", "south", "h-2"]);
    assert!(here.contains("pool       south") && !here.contains("does not live"), "{here}");

    replace(dir.path(), "keys.txt", "h-1\nh-3\n");
    let keys = dir.path().join("keys.txt").display().to_string();
    let pools: Vec<_> =
        explain(&["--file", &keys]).lines().map(|line| line.split('\t').nth(6).unwrap().to_owned()).collect();
    assert_eq!(pools, ["north", "-"]);

    // The page of a pool counts the requests that the table sends there.
    eventually("requests of the pool", || {
        assert_eq!(of("h-2"), "south");
        let overview = Client::new().get(&format!("{}/pools/south/v1/overview", proxy.admin)).json();
        let of_route = overview["routes"][0]["minute"]["requests"].as_u64();
        of_route.is_some_and(|requests| requests > 0).then_some(())
    });

    // A proxy starts without the file of a table, but a reload refuses it.
    let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
    fs::write(dir.path().join("proxy.yaml"), text.replace("hotels.csv", "hotel.csv") + listen).unwrap();
    refused(&["reload", "--admin", &proxy.admin]);
    let after_reload = status();
    assert!(after_reload.contains("the last reload was refused: tables.hotels: "), "{after_reload}");
    assert!(!after_reload.contains("restart would fail"), "{after_reload}");
}

#[test]
fn routing_table_selects_the_server_by_key_modulo_or_by_key_range() {
    let servers = ["s1", "s2", "s3", "s4", "s5", "s6", "vip"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let shards = "0-170,s1\n171-341,s2\n342-511,s3\n512,s4\n513-852,s5\n853-1023,s6\n";
    let server_of = |shard: u32| {
        ["s1", "s2", "s3", "s4", "s5", "s6"]
            [[171, 342, 512, 513, 853, 1024].partition_point(|end| *end <= shard)]
    };
    replace(dir.path(), "famous.csv", "4711,vip\n");
    replace(dir.path(), "shards.csv", shards);
    replace(dir.path(), "clubs.csv", "a,s1\ne,s2\n");
    let file = |name: &str| dir.path().join(name).display().to_string();
    let text = format!(
        "{}tables:\n  famous: {{ file: '{}', unlisted: {{ table: players }} }}\n  players: {{ key: {{ mod: 1024 }}, file: \
         '{}' }}\n  clubs: {{ order: bytes, file: '{}' }}\nroutes:\n  - {{ match: {{ path: '/p/{{n}}/**' }}, key: {{ path: n \
         }}, table: famous }}\n  - {{ match: {{ path: '/club/{{c}}' }}, key: {{ path: c }}, table: clubs }}\n  - {{ match: {{ \
         path: '/repair/**' }}, key: {{ header: X-Server }}, pool: 's{{key}}' }}\n",
        pools(&servers.each_ref()),
        file("famous.csv"),
        file("shards.csv"),
        file("clubs.csv")
    );
    let proxy = with_file(dir.path(), &text);
    let player = |n: &str| answer(&proxy, &format!("/p/{n}/score"), &[]);
    let client = Client::new();
    for n in (0..5_000).filter(|n| *n != 4_711) {
        let answer = client.get(&format!("{}/p/{n}/score", proxy.url));
        assert_eq!(answer.text(), server_of(n % 1_024), "{n}");
    }
    assert_eq!(player("4711"), "vip");
    // 10^29 + 7 leaves 7: 10^29 is a multiple of 2^10.
    assert_eq!(player(&format!("1{}7", "0".repeat(28))), server_of(7));
    assert_eq!([player("007"), player("7")], [server_of(7), server_of(7)]);
    assert_eq!([player("-3"), player("7x")], ["404 unlisted_key", "404 unlisted_key"]);

    let club = |name: &str| answer(&proxy, &format!("/club/{name}"), &[]);
    let clubs = ["dz", "e", "E", "%C3%A9mile", "0"].map(club);
    assert_eq!(clubs, ["s1", "s2", "404 unlisted_key", "s2", "404 unlisted_key"]);
    let repair = |server: &str| answer(&proxy, "/repair/x", &[("x-server", server)]);
    let repairs = ["3", "9", "../vip", "vip"].map(repair);
    assert_eq!(repairs, ["s3", "404 unlisted_key", "404 unlisted_key", "404 unlisted_key"]);

    let explained = run_ok(&["explain", "513", "--route", "/p/{n}/**", "--admin", &proxy.admin]);
    assert!(
        explained.contains("table      players") && explained.contains("513-852,s5 (line 5)"),
        "{explained}"
    );
    let check = || {
        let output = run(&["check", &file("proxy.yaml")]);
        String::from_utf8_lossy(&output.stdout).into_owned() + &format!("{:?}", output.status.code())
    };
    for (wrong, cause) in [
        (shards.replace("512,s4\n", ""), "no row has shard 512"),
        (shards.replace("512,s4", "511-512,s4"), "has shard 511, too"),
    ] {
        replace(dir.path(), "shards.csv", &wrong);
        let checked = check();
        assert!(checked.contains(cause) && checked.ends_with("Some(2)"), "{checked}");
        soon(cause, || status(&proxy).contains(cause));
        assert_eq!(player("512"), "s4");
    }
    let next = shards.replace("0-170,s1\n171", "0-169,s1\n170");
    replace(dir.path(), "next.csv", &next);
    let table = format!("players={}", file("next.csv"));
    replace(dir.path(), "shards.csv", shards);
    let plan = run_ok(&["plan", "--table", &table, "--admin", &proxy.admin]);
    assert!(plan.contains("table players: 1 of 1024 rows change their pool"), "{plan}");
    replace(dir.path(), "shards.csv", &next);
    soon("one shard moves", || player("170") == "s2");
    assert_eq!([player("169"), player("1193"), player("1194")], ["s1", "s1", "s2"]);
}

#[test]
fn large_table_is_loaded_at_startup_and_updated_when_its_file_changes() {
    let server = Server::start_at("pod-1", SocketAddr::from(([127, 0, 0, 1], 0)));
    let dir = tempfile::tempdir().unwrap();
    let rows = (0..30_000).fold(String::new(), |mut text, n| {
        let _ = writeln!(text, "shop-{n:06}.example.com,pod-1");
        text
    });
    replace(dir.path(), "shops.csv", &rows);
    let text = format!(
        "{}tables: {{ shops: {{ file: '{}' }} }}\nroutes: [ {{ key: {{ host: true }}, table: shops }} ]\n",
        pools(&[&server]),
        dir.path().join("shops.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    let of = |host: &str| answer(&proxy, "/", &[("host", host)]);
    assert_eq!(of("shop-029999.example.com"), "pod-1");
    replace(dir.path(), "shops.csv", &(rows + "new.example,pod-1\n"));
    soon("the new row", || of("new.example") == "pod-1");

    // A proxy with a single pool uses a confirmed file, too.
    replace(dir.path(), "shops.csv", "new.example,pod-1\n");
    run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
    assert_eq!(of("shop-029999.example.com"), "404 unlisted_key");
}

#[test]
fn each_doubtful_line_of_a_table_file_is_logged_once() {
    let (north, dir) = (Server::start("north"), tempfile::tempdir().expect("a directory"));
    let rows = "firm,pool,note\na,north,xb,north,y\n";
    replace(dir.path(), "firms.csv", rows);
    let text = format!(
        "{}tables: {{ firms: {{ file: '{}' }} }}\nroutes: [{{ key: {{ header: X-Firm }}, table: firms }}]\n",
        pools(&[&north]),
        dir.path().join("firms.csv").display()
    );
    let proxy = with_file(dir.path(), &text);
    proxy.process.log_with("may be misread: line 2: the row has more fields");
    replace(dir.path(), "firms.csv", &format!("{rows}NULL,north,\n"));
    let log = proxy.process.log_with("may be misread: line 3: the key `NULL`");
    assert_eq!(log.matches("may be misread").count(), 2, "{log}");
}

#[test]
fn table_file_that_is_written_in_place_and_may_be_incomplete_waits_for_a_commit() {
    let servers = ["s1", "s12"].map(Server::start);
    for (settings, beginning, key) in
        [("unlisted: s1", "a,s1\nb,s1\n", "c"), ("order: bytes", "a,s1\nb,s1\nc,s12\ncc,s1\n", "d")]
    {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("shops.csv");
        fs::write(&file, "a,s1\nb,s1\nc,s12\n").unwrap();
        let text = format!(
            "{}tables: {{ shops: {{ file: '{}', {settings} }} }}\nroutes: [{{ key: {{ header: X-Shop }}, table: shops }}]\n",
            pools(&servers.each_ref()),
            file.display()
        );
        let proxy = with_file(dir.path(), &text);
        let pool_of_key = || answer(&proxy, "/", &[("x-shop", key)]);
        soon("the first rows", || pool_of_key() == "s12");
        fs::write(&file, beginning).unwrap();
        soon("the refusal", || {
            assert_eq!(pool_of_key(), "s12", "{beginning:?} is in use");
            status(&proxy).contains("was written in place")
        });
        run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
        assert_eq!(pool_of_key(), "s1");
    }
}
