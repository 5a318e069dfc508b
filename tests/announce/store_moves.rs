//! Companions with `--store` move the values of unchanged servers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use super::store::{
    BY_PATH, assert_served, data, fill, founded, listed_by_find, numbered, places, settle, url, webdav,
};
use super::{Companion, Group, Proxy, assert_has, words};
use crate::support::{Client, Process, addr_of, encode, eventually, ringway};

/// Starts an audited load with keys of its own.
fn audit(group: &Group, proxy: &Proxy) -> Process {
    let name = format!("load-{}", proxy.name);
    let load = format!(
        "load --target {}/{name}/{{key}} --audit --rate 100 --keys 40 --delete-ratio 0.1 --duration 30m --json {name}.json",
        proxy.url
    );
    let mut command = ringway();
    command.current_dir(group.dir.path()).args(words(&load));
    let process = Process::start_without_ready_file(command, group.dir.path(), &name, &[]);
    eventually("the load writes", || places(group).keys().any(|path| path.starts_with(&name)).then_some(()));
    process
}

#[track_caller]
fn assert_only_at_owners(group: &Group, proxy: &Proxy, paths: &[String]) {
    let places = places(group);
    let explain = format!("{}/v1/explain", proxy.admin);
    let keys = Vec::from_iter(paths.iter().map(|path| encode(path))).join("\n");
    let owners =
        Client::new().send("POST", &explain, &[("Content-Type", "text/plain")], keys.as_bytes()).json();
    for (at, path) in paths.iter().enumerate() {
        let stores = Vec::from_iter(places[path].iter().map(|number| format!("s{number}")));
        assert_eq!(stores, [owners[at]["owners"][0]["id"].as_str().unwrap()], "{path}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn join_weight_and_drain_move_the_values_and_fail_no_request() {
    let group = Group::new();
    let (mut stores, first) = founded(&group, 3, "", BY_PATH);
    let proxies = [first, group.proxy("p2", BY_PATH)];
    proxies[1].wait_for_list("s1 s2 s3");
    settle(&proxies[1]);
    let mut paths = numbered(100);
    let long = vec!["x".repeat(249); 4].join("/");
    paths
        .extend((0..10).flat_map(|number| [format!("a b/100% + ü/名前{number}"), format!("{long}{number}")]));
    fill(&proxies[0], &paths);
    let mut loads = proxies.each_ref().map(|proxy| audit(&group, proxy));

    proxies[0].operate("pause");
    for store in &stores {
        let has_paused = || store.process.as_ref().unwrap().log().contains("pause of moves");
        eventually("the pause has reached the companion", || has_paused().then_some(()));
    }
    stores.push(webdav(&group, 4, ""));
    stores[3].start(&group);
    proxies[1].wait_for_status("moves are paused: 4");
    assert_served(&proxies[1], &paths);
    assert!(places(&group).values().all(|stores| !stores.contains(&4)));
    proxies[1].operate("resume");
    settle(&proxies[1]);
    assert_only_at_owners(&group, &proxies[1], &paths);

    proxies[0].operate("plan --weight s2=2 --commit --wait");
    assert_only_at_owners(&group, &proxies[0], &paths);
    assert_has(&proxies[1].operate("drain s1 --wait"), "s1 is drained");
    assert!(places(&group).values().all(|stores| !stores.contains(&1)));
    let metrics = Client::new().get(&format!("{}/metrics", proxies[1].admin)).text();
    let value =
        |name| metrics.lines().find(|it| it.starts_with(name) && it.contains("s1"))?.rsplit(' ').next();
    assert_eq!(value("ringway_backend_partitions{"), Some("0"));
    assert_ne!(value("ringway_backend_copied_values_total").unwrap(), "0");
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(include_str!("../../docs/reference/metrics.md").contains(&format!("`{name}`")), "{name}");
    }
    stores.remove(0).stop();
    proxies[0].wait_for_list("s2 s3 s4");
    settle(&proxies[0]);
    for (load, proxy) in loads.iter_mut().zip(&proxies) {
        load.signal("INT");
        load.wait();
        let report = fs::read(group.path(&format!("load-{}.json", proxy.name))).unwrap();
        let report: Value = serde_json::from_slice(&report).unwrap();
        assert!(report["ok"].as_u64().unwrap() > 100, "{report}");
        assert_eq!(
            ["errors", "lost", "stale", "phantom"].map(|kind| report[kind].as_u64()),
            [Some(0); 4],
            "{report}"
        );
    }

    stores.iter_mut().for_each(Companion::kill);
    stores.iter_mut().for_each(|store| store.start(&group));
    eventually("the restarted stores serve", || {
        paths.iter().all(|path| Client::new().get(&url(&proxies[0], path)).status != 503).then_some(())
    });
    assert_served(&proxies[0], &paths);
    assert_only_at_owners(&group, &proxies[0], &paths);
}

#[test]
#[ignore = "needs nginx"]
fn directory_under_one_key_moves_whole_and_returns_with_a_store_that_has_left() {
    let group = Group::new();
    let client = Client::new();
    // Its key is another one, so most requests are forwarded.
    let (mut stores, proxy) = founded(&group, 2, "--key /users/{id}/**", BY_PATH);
    let send =
        |method, path: &str, headers: &[(&str, &str)]| client.send(method, &url(&proxy, path), headers, b"");
    let paths = Vec::from_iter((0..20).map(|user| format!("users/{user}/docs/a")));
    for user in 0..20 {
        for collection in ["", "docs/", "docs/empty/"] {
            assert_eq!(send("MKCOL", &format!("users/{user}/{collection}"), &[]).status, 201);
        }
    }
    fill(&proxy, &paths);
    assert_eq!(send("PROPFIND", "users/", &[("Depth", "1")]).status, 501);
    assert_eq!(send("DELETE", "users", &[]).status, 501);
    eventually("the second hop is a finding", || {
        assert_served(&proxy, &paths);
        proxy.operate("status").contains("second hop").then_some(())
    });

    stores[1].stop();
    let mut second = stores.pop().unwrap().with("--leave");
    second.start(&group);
    second.stop();
    assert_eq!(fs::read_dir(data(&group, 2).join("users")).unwrap().count(), 0);
    for user in 0..20 {
        assert_eq!(send("DELETE", &format!("users/{user}/docs/empty/"), &[]).status, 204);
        assert_eq!(send("MKCOL", &format!("users/{user}/new/"), &[]).status, 201);
    }
    second.start(&group);
    proxy.wait_for_list("s1 s2");
    settle(&proxy);
    assert!(places(&group).values().any(|stores| *stores == [2]));
    assert_served(&proxy, &paths);
    for user in 0..20 {
        assert_has(&send("PROPFIND", &format!("users/{user}/"), &[("Depth", "1")]).text(), "/new");
        assert!(
            !send("PROPFIND", &format!("users/{user}/docs/"), &[("Depth", "1")]).text().contains("empty")
        );
    }
}

#[test]
#[ignore = "needs nginx"]
#[expect(clippy::disallowed_methods, reason = "the clients are slow on purpose")]
fn renames_and_overlapping_uploads_do_not_keep_their_key_from_moving() {
    let group = Group::new();
    let (_stores, proxy) = founded(&group, 2, "--key /{id}/**", BY_PATH);
    let client = Client::new();
    assert_eq!(client.send("MKCOL", &url(&proxy, "7/"), &[], b"").status, 201);
    let paths = Vec::from_iter(numbered(20).iter().map(|name| format!("7/{name}")));
    fill(&proxy, &paths);
    let owner = places(&group)[&paths[0]][0];
    let is_drained = AtomicBool::new(false);
    let upload = |number: u32| {
        thread::sleep(Duration::from_millis(500) * number);
        while !is_drained.load(Ordering::Relaxed) {
            let mut stream = TcpStream::connect(addr_of(&proxy.url)).unwrap();
            let head =
                format!("PUT /7/upload-{number} HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n");
            stream.write_all(head.as_bytes()).unwrap();
            for _ in 0..10 {
                thread::sleep(Duration::from_millis(100));
                stream.write_all(&[b'x'; 10_000]).unwrap();
            }
            let mut start = [0; 11];
            stream.read_exact(&mut start).unwrap();
            assert_eq!(&start, b"HTTP/1.1 20");
        }
    };
    let rename = || {
        while !is_drained.load(Ordering::Relaxed) {
            assert_eq!(client.put(&url(&proxy, "7/new"), b"7/saved").status, 201);
            assert_eq!(
                client.send("MOVE", &url(&proxy, "7/new"), &[("Destination", "/7/saved")], b"").status,
                204
            );
            thread::sleep(Duration::from_millis(200));
        }
    };
    let drain = thread::scope(|scope| {
        scope.spawn(|| upload(0));
        scope.spawn(|| upload(1));
        scope.spawn(rename);
        eventually("both uploads run", || places(&group).contains_key("7/upload-1").then_some(()));
        let drain = scope.spawn(|| proxy.operate(&format!("drain s{owner} --wait"))).join();
        is_drained.store(true, Ordering::Relaxed);
        drain
    });
    assert_has(&drain.unwrap(), "is drained");
    assert_served(&proxy, &[paths, vec!["7/saved".to_owned()]].concat());
    assert!(places(&group).iter().all(|(path, stores)| path != "7/new" && *stores == [3 - owner]));
}

#[test]
#[ignore = "needs nginx"]
fn founders_with_stray_values_serve_only_after_the_operators_decision() {
    let group = Group::new();
    let mut stores = [1, 2].map(|number| listed_by_find(&group, number, "--founders s1,s2"));
    let mut paths = numbered(30);
    paths.push(".hidden".to_owned());
    for (at, path) in paths.iter().enumerate() {
        fs::write(data(&group, 1 + at % 2).join(path), path).unwrap();
    }
    for number in [1, 2] {
        fs::write(data(&group, number).join("twice"), "twice").unwrap();
        fs::write(data(&group, number).join("differs"), format!("s{number}")).unwrap();
    }
    let before = places(&group);
    stores.iter_mut().for_each(|store| store.start(&group));
    let proxy = group.proxy("p1", BY_PATH);
    proxy.wait_for_status("`--strays move`");
    assert_eq!(places(&group), before);

    let restart = |stores: [Companion; 2], action: &str| {
        let mut stores = stores.map(|store| store.with(&format!("--strays {action}")));
        stores.iter_mut().for_each(Companion::stop);
        stores.iter_mut().for_each(|store| store.start(&group));
        stores
    };
    let stores = restart(stores, "move");
    proxy.wait_for_status("other values: 1, such as /differs");
    eventually("the other strays have moved", || (places(&group)["twice"].len() == 1).then_some(()));
    paths.push("twice".to_owned());
    eventually("both founders are done", || {
        let view = Client::new().get(&format!("{}/v1/stores", proxy.admin)).json();
        view["stores"].as_array()?.iter().any(|store| store["problem"].is_null()).then_some(())
    });
    assert_eq!(places(&group)["differs"], [1, 2]);

    let _stores = restart(stores, "delete");
    settle(&proxy);
    assert_served(&proxy, &paths);
    paths.push("differs".to_owned());
    assert_only_at_owners(&group, &proxy, &paths);
}
