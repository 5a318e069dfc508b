//! What each step of a move does when something fails.

use std::cell::Cell;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::firms::{COPY, FIRM, FirmProxy, Firms, NEIGHBOUR, PATIENT, TO_SOUTH, TableHome, outcome};
use crate::support::plain::{Gate, Server};
use crate::support::relay::Relay;
use crate::support::{Client, Process, TIMEOUT, addr_of, eventually, finish, pause, run, run_ok, succeed};

fn write(proxy: &FirmProxy, path: &str, entry: &str) -> String {
    let url = format!("{}{path}", proxy.proxy.url);
    outcome(&Client::new().send("POST", &url, &[("x-firm", FIRM)], entry.as_bytes()))
}

/// Repeats a call with a short `hold_max` until it is refused for this reason. On a busy machine, an earlier step can take
/// all of the time. Returns the text of the refusal.
fn wait_for_refusal(proxy: &FirmProxy, verb: &str, reason: &str, detail: &str) -> String {
    let refusal = || {
        let answer = proxy.call(verb, "key=baker-17&to=south&mover=short&hold_max=1s");
        assert_eq!(answer.status, 409, "{}", answer.text());
        Some(answer.text()).filter(|text| answer.reason() == reason && text.contains(detail))
    };
    eventually(reason, refusal).0
}

/// Lets the proxy `one` reach its table at another address.
fn reload_with_address(firms: &Firms, one: &FirmProxy, address: SocketAddr) {
    reload_with(firms, one, &format!("//{}", one.relay.address), &format!("//{address}"));
}

/// Replaces a text in the file of the proxy `one`, and confirms that keys may move.
fn reload_with(firms: &Firms, one: &FirmProxy, old: &str, new: &str) {
    let file = firms.dir.path().join("one/proxy.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
    eventually("the reload", || {
        let output = run(&["reload", "--admin", &one.proxy.admin]);
        let refusal = String::from_utf8_lossy(&output.stderr);
        if let Some(line) = refusal.split('`').find(|part| part.starts_with("confirm: ")) {
            fs::write(&file, format!("{line}\n{}", fs::read_to_string(&file).unwrap())).unwrap();
        }
        output.status.success().then_some(())
    });
}

#[test]
#[ignore = "needs etcd"]
fn held_requests_go_to_the_new_pool_and_other_keys_do_not_wait() {
    let firms = Firms::in_etcd();
    let (one, two) = (firms.proxy("one"), firms.proxy("two"));
    firms.etcd().change(&[("/firms/baker.example".to_owned(), Some(format!("={FIRM}")))]);
    [&one, &two].iter().for_each(|proxy| proxy.wait_for_server("baker.example", "north"));
    let held = one.call("hold", &TO_SOUTH.replace(FIRM, "baker.example")).json();
    assert_eq!((&held["row"], &held["from"], &held["to"]), (&FIRM.into(), &"north".into(), &"south".into()));

    // A proxy that starts now holds the requests, too.
    let three = firms.proxy("three");
    std::thread::scope(|scope| {
        let writes = [&one, &two, &three].map(|proxy| scope.spawn(move || write(proxy, "/", "entry")));
        for proxy in [&one, &two, &three] {
            proxy.wait_for_metric("ringway_held_requests 1");
            assert_eq!(proxy.server_of(NEIGHBOUR), "north");
        }
        two.wait_for_status("baker-17 is on hold for at most 300s: test moves it from north to south");
        let second = two.call("hold", &TO_SOUTH.replace("=test", "=second"));
        assert!(
            second.reason() == "row_on_hold" && second.text().contains("test is moving"),
            "{}",
            second.text()
        );
        assert_eq!(two.call("switch", "key=baker-17&mover=second").reason(), "hold_ended");
        assert_eq!(two.call("set", "key=baker-17&to=north").reason(), "row_on_hold");
        assert_eq!(two.call("set", "key=baker.example&to=north").reason(), "row_on_hold");
        two.call_ok("switch", TO_SOUTH);
        assert_eq!(writes.map(|write| write.join().unwrap()), ["south"; 3]);
    });
    assert_eq!((firms.north.entries(FIRM).len(), firms.south.entries(FIRM).len()), (0, 3));
    let events = run_ok(&["events", "--admin", &three.proxy.admin]);
    assert!(events.contains("table firms: baker-17 was moved from north to south by test"), "{events}");
}

#[test]
#[ignore = "needs etcd"]
fn output_of_the_copy_command_stays_out_of_the_json() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let output = finish(firms.mover(&proxy, "south", &["--json"], "echo 7 rows copied"));
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("the output is only JSON");
    assert_eq!(result["to"], "south");
    assert!(String::from_utf8_lossy(&output.stderr).contains("7 rows copied"), "{output:?}");
    let output = finish(firms.mover(&proxy, "north", &[], "echo 7 rows copied"));
    assert!(output.stdout.starts_with(b"7 rows copied\n"), "{output:?}");
}

#[test]
#[ignore = "needs etcd"]
fn failed_slow_or_interrupted_command_leaves_the_key_in_its_old_pool() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let (code, printed) = firms.run_mover(&proxy, "south", &[], "echo no space left >&2; exit 3");
    assert_eq!(code, 1, "{printed}");
    assert!(
        printed.contains("no space left") && printed.contains("status: 3; baker-17 was not moved"),
        "{printed}"
    );
    assert_eq!(proxy.server_of(FIRM), "north");

    // The output ends only when the command's child has been ended, too.
    eventually("a command that takes too long", || {
        let (code, printed) = firms.run_mover(&proxy, "south", &["--hold-max", "1s"], "sleep 600 & wait");
        assert_eq!(proxy.server_of(FIRM), "north");
        (code == 1 && printed.contains("was ended, because requests may wait for 1s")).then_some(())
    });
    eventually("the end of the hold", || (proxy.call("check", TO_SOUTH).status == 200).then_some(()));
    let (code, printed) = firms.run_mover(&proxy, "south", &[], "kill -INT $PPID; sleep 600");
    assert!(code == 1 && printed.contains("was ended after SIGINT"), "{printed}");
    assert_eq!(proxy.server_of(FIRM), "north");

    // The same holds for the command of a mover that is killed.
    let killed = finish(firms.mover(&proxy, "south", &[], "kill -KILL $PPID; sleep 600"));
    assert_eq!(killed.status.code(), None);
}

#[test]
#[ignore = "needs etcd"]
fn move_whose_output_cannot_be_written_still_exits_with_success() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    for (pool, options) in [("south", &[][..]), ("north", &["--json"])] {
        let full = fs::File::create("/dev/full").unwrap();
        let output = firms.mover(&proxy, pool, options, "true").stdout(full).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        proxy.wait_for_server(FIRM, pool);
    }
}

#[test]
#[ignore = "needs curl and etcd"]
fn mover_that_wakes_after_its_hold_has_expired_changes_nothing() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    assert_eq!(write(&proxy, "/", "first"), "north");
    let file = |name: &str| firms.dir.path().join(name);
    // The mover sleeps while its command runs, and the command before its copy.
    let script = format!(
        "kill -STOP $PPID; touch asleep; until [ -e awake ]; do sleep 0.02; done; {COPY}; echo $? >copied"
    );
    let (mut sleeper, _) = eventually("a mover that sleeps", || {
        let mover = firms.mover(&proxy, "south", &["--hold-max", "2s"], &script);
        let mover = Process::start_without_ready_file(mover, firms.dir.path(), "sleeper", &[]);
        let is_asleep = || file("asleep").exists();
        eventually("its command", || (is_asleep() || !mover.log().is_empty()).then_some(()));
        fs::write(file("sleeper.log"), "").unwrap();
        is_asleep().then_some(mover)
    });
    assert_eq!(write(&proxy, "/", "second"), "north", "the hold expires");

    let (code, printed) = firms.run_mover(&proxy, "south", &[], COPY);
    assert_eq!(code, 0, "{printed}");
    assert_eq!(write(&proxy, "/", "third"), "south");
    fs::write(file("awake"), "").unwrap();
    let (copied, _) =
        eventually("the late copy", || fs::read_to_string(file("copied")).ok()?.trim().parse::<u8>().ok());
    assert_ne!(copied, 0, "the new server refuses the version of the earlier hold");
    proxy.call_ok("set", "key=baker-17&to=north");
    sleeper.signal("CONT");
    assert!(!sleeper.wait().success());
    assert_eq!(firms.south.entries(FIRM), ["first", "second", "third"]);
    let row = proxy.call("check", TO_SOUTH).json();
    assert_eq!(row["from"], "north", "the late switch is refused: {}", sleeper.log());
}

#[test]
#[ignore = "needs curl and etcd"]
fn move_is_refused_before_any_hold_unless_every_proxy_is_ready() {
    let firms = Firms::in_etcd();
    let (one, mut two, mut three) = (firms.proxy("one"), firms.proxy("two"), firms.proxy("three"));
    let (code, printed) = firms.run_mover(&one, "south", &["--check"], "touch ran");
    assert!(code == 0 && printed.contains("ready to move baker-17 from north to south"), "{printed}");
    for (query, reason) in [
        ("key=baker-17&to=closed&hold_max=2m", "proxy_not_ready"),
        ("key=baker-17&to=north", "already_there"),
        ("key=baker-17&to=west", "unknown_pool"),
        ("key=baker-18&to=south", "no_row"),
        ("key=baker-17&to=south&hold_max=1h", "bad_hold_max"),
        ("key=baker-17&to=south&mover=a%20b", "bad_query"),
        ("key=baker-17&pool=south", "bad_query"),
        ("key=baker-17&to=north&to=south", "bad_query"),
        ("key=baker-18&to=south&key=baker-17", "bad_query"),
        ("key=baker-17&to=north&to=north", "already_there"),
    ] {
        assert_eq!(one.call("check", query).reason(), reason, "{query}");
    }

    let name = format!(":{}-", two.proxy.process.id());
    two.relay.cut();
    eventually("the mark of the silent proxy", || {
        wait_for_refusal(&one, "hold", "proxy_silent", &name);
        one.status().contains("(did not respond to the last move)").then_some(())
    });
    // A proxy that stops leaves the registry, and one that is killed stays in it.
    three.proxy.process.stop();
    two.proxy.process.kill();
    let events = run_ok(&["events", "--admin", &one.proxy.admin]);
    assert!(!events.contains("on hold") && !firms.dir.path().join("ran").exists(), "{events}");
    let status = one.status();
    let names = status.lines().find_map(|line| line.strip_prefix("proxies of firms: ")).unwrap();
    let dead = names.split(", ").find(|proxy| proxy.contains(&name)).unwrap();
    let dead = dead.strip_suffix(" (did not respond to the last move)").unwrap();
    let (code, printed) = firms.run_mover(&one, "south", &["--without", &format!("{dead},typo")], COPY);
    assert!(code == 0 && printed.contains("no proxy `typo` is registered"), "{printed}");
}

#[test]
#[ignore = "needs curl and etcd"]
fn move_waits_for_a_proxy_that_is_cut_off_while_the_registry_is_deleted() {
    // A mover that is cut off, too, may register again before it sees the empty registry.
    for (start, is_mover_cut) in
        [(Firms::in_etcd as fn() -> Firms, false), (Firms::in_etcd, true), (Firms::in_store, false)]
    {
        let firms = start();
        let (one, mut two) = (firms.proxy("one"), firms.proxy("two"));
        let process = format!(":{}-", two.proxy.process.id());
        let status = one.wait_for_status(&process);
        let name = status.split([' ', ',', '\n']).find(|word| word.contains(&process)).unwrap();
        two.relay.cut();
        if is_mover_cut {
            one.relay.cut();
        }
        if let TableHome::Store(cluster) = &firms.home {
            let url = format!("{}/kv/firms.proxies", cluster.proxy.url);
            assert_eq!(Client::new().send("DELETE", &url, &[], b"").status, 204);
        } else {
            let [key, end] = ["/firms.proxies/", "/firms.proxies0"].map(|key| BASE64_STANDARD.encode(key));
            let range = serde_json::json!({ "key": key, "range_end": end });
            assert_eq!(firms.etcd().call("/v3/kv/deleterange", &range)["deleted"], "2");
        }
        one.relay.mend();
        wait_for_refusal(&one, "hold", "proxy_silent", &format!("the proxy {name} within"));
        assert!(one.status().contains(name));

        let other_path = Relay::start(one.relay.address);
        reload_with_address(&firms, &one, other_path.address);
        wait_for_refusal(&one, "hold", "proxy_silent", &format!("the proxy {name} within"));

        two.proxy.process.kill();
        let (code, printed) = firms.run_mover(&one, "south", &["--without", name], COPY);
        assert!(code == 0 && !printed.contains("no proxy"), "{printed}");
        assert!(!one.status().contains(name));
    }
}

#[test]
fn late_read_of_a_deleted_registry_does_not_make_a_move_forget_a_proxy() {
    // The server has a thread for each connection.
    thread_local!(static IS_WATCH: Cell<bool> = const { Cell::new(false) });
    let firms = Firms::in_store();
    let (one, two) = (firms.proxy("one"), firms.proxy("two"));
    let (store, gate, is_next_late) = (one.relay.address, Gate::default(), Arc::new(AtomicBool::new(false)));
    let (late_reads, is_late) = (gate.clone(), Arc::clone(&is_next_late));
    let forward = move |request: &str| {
        const CLOSE: &str = "\r\nConnection: close\r\n";
        let mut stream = TcpStream::connect(store).unwrap();
        stream.write_all(request.replacen("\r\n", CLOSE, 1).as_bytes()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        IS_WATCH.set(IS_WATCH.get() || request.starts_with("HEAD /kv/firms.proxies"));
        if IS_WATCH.get() && request.starts_with("GET") && is_late.swap(false, Ordering::SeqCst) {
            late_reads.wait();
        }
        response.replacen(CLOSE, "\r\n", 1)
    };
    let path = Server::answering("path", SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(forward));
    reload_with_address(&firms, &one, path.address);
    let name = format!(":{}-", two.proxy.process.id());
    one.wait_for_status(&name);
    two.relay.cut();
    let expect_refusal = || wait_for_refusal(&one, "check", "proxy_silent", &name);

    // Each check changes the registry.
    is_next_late.store(true, Ordering::SeqCst);
    eventually("a late read", || Some(expect_refusal()).filter(|_| gate.waiting() == 1));
    let url = format!("http://{store}/kv/firms.proxies");
    assert_eq!(Client::new().send("DELETE", &url, &[], b"").status, 204);
    expect_refusal();
    gate.open();
    expect_refusal();
}

#[test]
#[ignore = "needs etcd"]
fn proxy_that_loses_the_table_during_a_hold_answers_503_until_it_knows_the_pool() {
    let firms = Firms::in_etcd();
    let (one, two) = (firms.proxy("one"), firms.proxy_with("two", "hold: { time: 1s }\n"));
    one.call_ok("hold", TO_SOUTH);
    two.relay.cut();
    one.call_ok("switch", TO_SOUTH);
    assert_eq!(write(&one, "/", "entry"), "south");
    assert_eq!(write(&two, "/", "entry"), "503 hold_expired");
    assert_eq!(two.server_of(NEIGHBOUR), "north");
    two.relay.mend();
    two.wait_for_server(FIRM, "south");
    assert_eq!(firms.north.entries(FIRM), [""; 0]);
}

#[test]
#[ignore = "needs curl and etcd"]
fn move_waits_for_the_answer_to_a_write_that_has_timed_out() {
    let firms = Firms::in_etcd();
    let (one, mut two) = (firms.proxy("one"), firms.proxy("two"));
    eventually("a write that times out at the server", || {
        assert!(write(&two, "/slow", "late").starts_with("504"));
        (firms.north.gate.waiting() > 0).then_some(())
    });
    wait_for_refusal(&one, "hold", "not_quiet", "(open requests: 0, writes that timed out");
    assert_eq!(one.server_of(FIRM), "north");

    eventually("the end of the hold", || (one.call("check", TO_SOUTH).status == 200).then_some(()));
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| firms.run_mover(&one, "south", &[], COPY));
        two.wait_for_metric("ringway_table_holds{table=\"firms\"} 1");
        firms.north.gate.open();
        let (code, printed) = mover.join().unwrap();
        assert_eq!(code, 0, "{printed}");
    });
    assert!(
        firms.south.entries(FIRM).contains(&"late".to_owned()),
        "the copy has the write that nobody acknowledged"
    );

    // A proxy that stops cannot wait for the answer, so it stays registered.
    eventually("a write that times out at the server", || {
        assert!(write(&two, "/slow", "later").starts_with("504"));
        (firms.south.gate.waiting() > 0).then_some(())
    });
    two.proxy.process.stop();
    assert!(two.proxy.process.log().contains("this proxy may stay registered: backends have not responded"));
}

#[test]
#[ignore = "needs etcd"]
fn move_waits_for_the_end_of_a_streamed_answer_to_a_write_whose_client_has_left() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    for (path, accept) in [("/events", "*/*"), ("/half", "text/event-stream"), ("/half", "*/*")] {
        let mut stream = TcpStream::connect(addr_of(&proxy.proxy.url)).unwrap();
        let fields = format!("host: a\r\nx-firm: {FIRM}\r\naccept: {accept}\r\ncontent-length: 0");
        write!(stream, "POST {path} HTTP/1.1\r\n{fields}\r\n\r\n").unwrap();
        // With unread bytes, the connection ends in a reset.
        stream.read_exact(&mut [0; 1]).unwrap();
    }
    wait_for_refusal(&proxy, "hold", "not_quiet", "lost their client: 3)");
}

#[test]
#[ignore = "needs etcd"]
fn key_of_a_hashed_shard_moves_with_its_whole_row() {
    let mut firms = Firms::in_etcd();
    firms.table_settings = ", key: { hash: murmur2, mod: 16 }";
    let shards = (0..16).map(|shard| (format!("/firms/{shard}"), Some("north".to_owned())));
    let names = [FIRM, NEIGHBOUR].map(|firm| (format!("/firms/{firm}"), None));
    firms.etcd().change(&shards.chain(names).collect::<Vec<_>>());
    let proxy = firms.proxy("one");
    assert_eq!(
        ["abc", "16"].map(|row| proxy.call("set", &format!("key={row}&to=south")).reason()),
        ["bad_row"; 2]
    );
    for number in ["0", "1", "15"] {
        let checked = proxy.call("check", &TO_SOUTH.replace(FIRM, number)).json();
        assert_eq!(checked["warning"].is_string(), checked["row"] != number, "{checked}");
    }
    proxy.call_ok("hold", TO_SOUTH);
    assert_eq!(proxy.call("set", "key=0-15&to=south").reason(), "row_on_hold");
    proxy.call_ok("cancel", TO_SOUTH);
    let (code, printed) = firms.run_mover(&proxy, "south", &[], "true");
    assert_eq!((code, proxy.server_of(FIRM)), (0, "south".to_owned()), "{printed}");
    let events = || run_ok(&["events", "--admin", &proxy.proxy.admin]);
    eventually("the event", || events().contains("was moved from north to south").then_some(()));
}

#[test]
#[ignore = "needs curl and etcd"]
fn hold_ends_the_websockets_and_event_streams_of_its_key_only() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let open = |path: &str, firm: &str, server: &str| {
        let fields = match path {
            "/socket" => "connection: upgrade\r\nupgrade: websocket",
            "/events" => "accept: text/event-stream\r\nconnection: close",
            _ => "accept: */*\r\nconnection: close",
        };
        let mut stream = TcpStream::connect(addr_of(&proxy.proxy.url)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nhost: a\r\nx-firm: {firm}\r\n{fields}\r\n\r\n").unwrap();
        let mut received = Vec::new();
        while !received.ends_with(server.as_bytes()) {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            received.push(byte[0]);
        }
        stream
    };
    let streams = ["/socket", "/events", "/typed-events"].map(|path| open(path, FIRM, "north"));
    let mut other = open("/socket", NEIGHBOUR, "north");
    let (code, printed) = firms.run_mover(&proxy, "south", &[], COPY);
    assert_eq!(code, 0, "{printed}");
    for mut stream in streams {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    open("/socket", FIRM, "south");
    other.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    other.read_exact(&mut [0; 12]).unwrap();
}

#[test]
#[ignore = "needs etcd"]
fn each_call_of_a_move_can_be_repeated_at_any_proxy() {
    let firms = Firms::in_etcd();
    let (one, two) = (firms.proxy("one"), firms.proxy("two"));
    for (end, other_end, server) in [("cancel", "switch", "north"), ("switch", "cancel", "south")] {
        let versions =
            [&one, &one, &two].map(|proxy| proxy.call("hold", TO_SOUTH).json()["version"].as_u64().unwrap());
        assert_eq!(versions, [versions[0]; 3]);
        assert_eq!(one.call("hold", &TO_SOUTH.replace("south", "closed")).reason(), "row_on_hold");
        [&one, &one, &two].iter().for_each(|proxy| proxy.call_ok(end, TO_SOUTH));
        assert_eq!(
            (two.call(other_end, TO_SOUTH).reason(), one.server_of(FIRM)),
            ("hold_ended".into(), server.into())
        );
    }
}

#[test]
#[ignore = "needs etcd"]
fn late_call_with_the_id_of_an_ended_hold_does_not_end_the_next_hold_of_the_same_mover() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let hold =
        || format!("{TO_SOUTH}&hold={}", proxy.call("hold", TO_SOUTH).json()["hold"].as_str().unwrap());
    let first = hold();
    proxy.call_ok("cancel", &first);
    let second = hold();
    assert_eq!(proxy.call("switch", &first).reason(), "hold_ended");
    // This repeat says that the first hold was cancelled.
    proxy.call_ok("cancel", &first);
    ["switch", "switch"].iter().for_each(|verb| proxy.call_ok(verb, &second));
    assert_eq!(
        (proxy.call("switch", &first).reason(), proxy.server_of(FIRM)),
        ("hold_ended".into(), "south".into())
    );
}

#[test]
#[ignore = "needs etcd"]
fn switch_is_refused_while_a_write_is_open_at_the_old_pool() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    std::thread::scope(|scope| {
        let open = scope.spawn(|| write(&proxy, "/poll", "entry"));
        eventually("the write", || (firms.north.gate.waiting() > 0).then_some(()));
        let hold = scope.spawn(|| proxy.call_ok("hold", TO_SOUTH));
        let records =
            serde_json::json!({ "key": "L2Zpcm1zLnByb3hpZXMv", "range_end": "L2Zpcm1zLnByb3hpZXMw" });
        eventually("the report in /firms.proxies/", || {
            let record = firms.etcd().call("/v3/kv/range", &records)["kvs"][0]["value"].as_str()?.to_owned();
            String::from_utf8(BASE64_STANDARD.decode(record).ok()?).ok()?.contains(" hold=").then_some(())
        });
        let refusal = proxy.call("switch", TO_SOUTH).reason();
        firms.north.gate.open();
        assert_eq!((refusal, open.join().unwrap()), ("not_quiet".into(), "north".into()));
        hold.join().unwrap();
    });
    proxy.call_ok("switch", TO_SOUTH);
}

#[test]
#[ignore = "needs curl and etcd"]
fn move_waits_for_a_write_from_before_reloads_to_other_sources() {
    let firms = Firms::in_etcd();
    let one = firms.proxy("one");
    std::thread::scope(|scope| {
        let open = scope.spawn(|| write(&one, "/poll", "entry"));
        eventually("the write", || (firms.north.gate.waiting() > 0).then_some(()));
        for (old, new) in [("/firms/", "/second/"), ("/second/", "/third/")] {
            firms
                .etcd()
                .change(&[FIRM, NEIGHBOUR].map(|firm| (format!("{new}{firm}"), Some("north".to_owned()))));
            reload_with(&firms, &one, old, new);
            wait_for_refusal(&one, "hold", "not_quiet", "open requests: 1");
        }
        firms.north.gate.open();
        assert_eq!(open.join().unwrap(), "north");
    });
    assert_eq!(firms.run_mover(&one, "south", &[], COPY).0, 0);
    assert_eq!(firms.south.entries(FIRM), ["entry"]);
}

#[test]
#[ignore = "needs etcd"]
fn check_is_refused_while_an_earlier_table_sends_the_key_to_the_old_pool() {
    let firms = Firms::in_etcd();
    let one = firms.proxy("one");
    let pins = firms.dir.path().join("pins.csv");
    fs::write(&pins, format!("{FIRM},north\n{NEIGHBOUR},south\n")).unwrap();
    let table = format!("tables: {{ pins: {{ file: '{}', unlisted: {{ table: firms }} }},", pins.display());
    reload_with(&firms, &one, "tables: {", &table);
    // No route asks that table yet.
    one.call_ok("check", TO_SOUTH);
    reload_with(&firms, &one, "table: firms }]", "table: pins }]");
    assert_eq!(one.call("check", TO_SOUTH).reason(), "earlier_table");
    one.call_ok("check", &TO_SOUTH.replace(FIRM, NEIGHBOUR));
}

#[test]
#[ignore = "needs etcd"]
fn move_waits_until_no_earlier_table_sends_the_key_to_the_old_pool() {
    let firms = Firms::in_etcd();
    let (one, two) = (firms.proxy("one"), firms.proxy("two"));
    let pins = firms.dir.path().join("pins.csv");
    fs::write(&pins, format!("{FIRM},north\n{NEIGHBOUR},south\na,north\n")).unwrap();
    let table = format!("tables: {{ pins: {{ file: '{}', unlisted: {{ table: firms }} }},", pins.display());
    reload_with(&firms, &one, "tables: {", &table);
    // No route asks that table yet.
    ["hold", "cancel"].iter().for_each(|verb| two.call_ok(verb, TO_SOUTH));
    reload_with(&firms, &one, "table: firms }]", "table: pins }]");
    wait_for_refusal(&two, "hold", "not_quiet", "an earlier table");
    two.call_ok("hold", &TO_SOUTH.replace(FIRM, NEIGHBOUR));
    std::thread::scope(|scope| {
        let hold = scope.spawn(|| two.call_ok("hold", TO_SOUTH));
        two.wait_for_status("baker-17 is on hold for at most 300s");
        assert_eq!(two.call("switch", TO_SOUTH).reason(), "not_quiet");
        assert_eq!(write(&one, "/", "entry"), "north");
        let next = firms.dir.path().join("next.csv");
        fs::write(&next, format!("{NEIGHBOUR},south\na,north\n")).unwrap();
        fs::rename(next, &pins).unwrap();
        hold.join().unwrap();
    });
    two.call_ok("switch", TO_SOUTH);
    assert_eq!(write(&one, "/", "entry"), "south");
}

#[test]
#[ignore = "needs etcd"]
fn repeated_switch_succeeds_at_a_proxy_with_late_rows() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let put = |key: &str, value: &str| firms.etcd().change(&[(key.to_owned(), Some(value.to_owned()))]);
    let hold: serde_json::Value = serde_json::from_str(&proxy.call("hold", TO_SOUTH).text()).unwrap();
    put("/firms.proxies/other", &format!("proxy answer={},ready", hold["hold"].as_str().unwrap()));
    assert_eq!(proxy.call("switch", TO_SOUTH).reason(), "not_quiet");
    // Another proxy switches, and the watch of this one misses that.
    proxy.relay.freeze();
    put(&format!("/firms/{FIRM}"), "south");
    (0..5).for_each(|_| pause());
    proxy.relay.thaw();
    proxy.call_ok("switch", TO_SOUTH);
}

#[test]
#[ignore = "needs curl and etcd"]
fn long_poll_is_sent_again_to_the_new_pool() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let url = format!("{}/poll", proxy.proxy.url);
    std::thread::scope(|scope| {
        let poll = scope.spawn(|| outcome(&Client::new().send("GET", &url, &[("x-firm", FIRM)], b"")));
        eventually("the poll at the old pool", || (firms.north.gate.waiting() > 0).then_some(()));
        let (code, printed) = firms.run_mover(&proxy, "south", &[], COPY);
        assert_eq!(code, 0, "{printed}");
        eventually("the poll at the new pool", || (firms.south.gate.waiting() > 0).then_some(()));
        [&firms.north, &firms.south].iter().for_each(|books| books.gate.open());
        assert_eq!(poll.join().unwrap(), "south");
    });
}

/// Ghostferry posts `{"Payload": …}` to a fixed URL, which may have a password, and accepts only 200.
#[test]
#[ignore = "needs curl and etcd"]
fn callbacks_in_the_form_of_ghostferry_move_a_key() {
    const TOKEN: &str = "0123456789abcdef";
    let firms = Firms::in_etcd();
    let token = firms.dir.path().join("token");
    fs::write(&token, TOKEN).unwrap();
    let settings = format!("admin: {{ token_file: '{}' }}\nhold: {{ time: 10m }}\n", token.display());
    let proxy = firms.proxy_with("one", &settings);
    let callback = |verb: &str| {
        let admin = proxy.proxy.admin.replace("://", &format!("://ghostferry:{TOKEN}@"));
        let mut curl = Command::new("curl");
        curl.args([
            "-s",
            "-w",
            "%{http_code}",
            "-H",
            "Content-Type: application/json",
            "-d",
            "{\"Payload\":\"\"}\n",
        ]);
        curl.arg(format!("{admin}/v1/tables/firms/{verb}?{TO_SOUTH}"));
        let printed = succeed(curl);
        assert!(printed.ends_with("\n200"), "{verb}: {printed}");
    };
    callback("hold");
    callback("cancel");
    assert_eq!(proxy.server_of(FIRM), "north");
    callback("hold");
    callback("switch");
    assert_eq!(proxy.server_of(FIRM), "south");
}

#[test]
#[ignore = "needs etcd"]
fn switch_to_another_pool_than_that_of_the_hold_is_refused() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    let to_north = TO_SOUTH.replace("south", "north");
    for (end, query, server) in [("cancel", &*to_north, "north"), ("switch", TO_SOUTH, "south")] {
        proxy.call_ok("hold", TO_SOUTH);
        assert_eq!(proxy.call("switch", &to_north).reason(), "other_pool");
        proxy.call_ok(end, query);
        assert_eq!(proxy.server_of(FIRM), server);
    }
    assert_eq!(proxy.call("switch", &to_north).reason(), "other_pool", "a repeat is refused, too");
}

#[test]
#[ignore = "needs etcd"]
fn set_and_remove_warn_of_an_overlap_or_a_gap_until_a_range_of_shards_is_split() {
    let mut firms = Firms::in_etcd();
    firms.table_settings = ", key: { hash: murmur2, mod: 16 }";
    let rows = [("0-15", Some("north".to_owned())), (FIRM, None), (NEIGHBOUR, None)];
    firms.etcd().change(&rows.map(|(row, pool)| (format!("/firms/{row}"), pool)));
    let proxy = firms.proxy("one");
    let warning = |verb, query| proxy.call(verb, query).json()["warning"].to_string();
    assert!(warning("set", "key=0-7&to=south").contains("has shard 0, too"));
    assert!(warning("remove", "key=0-15").contains("no row has shards 8-15"));
    assert_eq!(warning("set", "key=8-15&to=south"), "null");
    proxy.wait_for_server(FIRM, "south");
}

#[test]
#[ignore = "needs etcd"]
fn move_takes_the_row_that_the_requests_of_its_key_use_or_is_refused() {
    for (settings, rows) in
        [(", key: { hash: murmur2, mod: 12 }", ["0-3", "4-11"]), (", order: bytes", ["0", "n"])]
    {
        let mut firms = Firms::in_etcd();
        firms.table_settings = settings;
        let north = || Some("north".to_owned());
        let changes = [(rows[0], north()), (rows[1], north()), (FIRM, None), (NEIGHBOUR, None)];
        firms.etcd().change(&changes.map(|(row, pool)| (format!("/firms/{row}"), pool)));
        let proxy = firms.proxy("one");
        reload_with(&firms, &proxy, "X-Firm", "X-Firm, lower: true, part: { between: ['(', ')'] }");
        let check = |key: &str| proxy.call("check", &TO_SOUTH.replace(FIRM, key)).json();
        assert_eq!(rows.map(|row| check(row)["row"].clone()), rows);
        let spellings: [fn(&str) -> String; 2] = [str::to_uppercase, |key| format!("cart({key})")];
        for spell in spellings {
            let refused = ["smith", "baker", "young", "cato", "tanner", "wright"].map(|key| {
                let checked = check(&spell(key));
                let is_refused = checked["reason"] == "key_not_as_routed";
                assert!(is_refused || checked["row"] == check(key)["row"], "{key}: {checked}");
                is_refused
            });
            assert!(refused.contains(&true) && refused.contains(&false), "{settings}: {refused:?}");
        }
    }
}

#[test]
#[ignore = "needs etcd"]
fn alias_is_refused_if_its_source_would_trim_its_target() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    for space in ["%20", "%C2%A0", "%E3%80%80"] {
        assert_eq!(proxy.call("set", &format!("key=alias&to=%3D{FIRM}{space}")).reason(), "bad_query");
    }
}

#[test]
#[ignore = "needs etcd"]
fn command_that_leads_a_process_group_of_its_own_ends_with_its_move() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy("one");
    for (signal, code) in [("INT", Some(1)), ("KILL", None)] {
        let script =
            format!("exec timeout 600 sh -c \"sleep 0.2; kill -{signal} $PPID; sleep 5; echo alive\"");
        // On a busy machine, the hold can end first, or the mover can die before it has named the command to its guard.
        eventually("the end of the command", || {
            let output = finish(firms.mover(&proxy, "south", &["--hold-max", "2s"], &script));
            (output.status.code() == code && output.stdout.is_empty()).then_some(())
        });
    }
}

#[test]
#[ignore = "needs etcd"]
fn held_write_is_not_sent_after_its_client_has_left() {
    let firms = Firms::in_etcd();
    let proxy = firms.proxy_with("one", PATIENT);
    proxy.call_ok("hold", TO_SOUTH);
    for (framing, body) in [
        ("content-length: 2", "v1"),
        ("content-length: 30000", &"v".repeat(30_000)),
        ("transfer-encoding: chunked", "2\r\nv1\r\n0\r\n\r\n"),
    ] {
        let mut client = TcpStream::connect(addr_of(&proxy.proxy.url)).unwrap();
        write!(client, "POST / HTTP/1.1\r\nhost: a\r\nx-firm: {FIRM}\r\n{framing}\r\n\r\n{body}").unwrap();
        proxy.wait_for_metric("ringway_held_requests 1");
        drop(client);
        proxy.wait_for_metric("ringway_held_requests 0");
    }
    proxy.call_ok("switch", TO_SOUTH);
    assert_eq!(write(&proxy, "/", "v2"), "south");
    assert_eq!(firms.south.entries(FIRM), ["v2"]);
}

#[test]
#[ignore = "needs etcd"]
fn move_is_refused_while_a_proxy_finds_rows_in_another_way() {
    let mut firms = Firms::in_etcd();
    let one = firms.proxy("one");
    firms.table_settings = ", order: bytes";
    let two = firms.proxy("two");
    for proxy in [&one, &two] {
        let refusal = proxy.call("hold", TO_SOUTH).text();
        assert!(refusal.contains("has another `key` or `order`"), "{refusal}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn move_is_refused_until_a_restart_after_a_reload_has_led_a_route_to_its_table() {
    let firms = Firms::in_etcd();
    let mut one = firms.proxy("one");
    reload_with(&firms, &one, "table: firms }]", "pool: north }]");
    one.call_ok("check", TO_SOUTH);
    std::thread::scope(|scope| {
        let open = scope.spawn(|| write(&one, "/poll", "entry"));
        eventually("the write", || (firms.north.gate.waiting() > 0).then_some(()));
        reload_with(&firms, &one, "pool: north }]", "table: firms }]");
        reload_with(&firms, &one, "total: 1s", "total: 2s");
        let refusal = one.call("hold", TO_SOUTH).text();
        firms.north.gate.open();
        assert_eq!(open.join().unwrap(), "north");
        assert!(refusal.contains("run `ringway restart` there"), "{refusal}");
    });
    one.proxy.process.stop();
    firms.proxy("restarted").call_ok("hold", TO_SOUTH);
}
