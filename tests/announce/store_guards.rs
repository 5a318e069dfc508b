//! A store that is not what its pool expects loses no value, and serves no wrong one.

use std::fs;

use super::store::{
    BY_PATH, assert_served, configure, data, fill, founded, listed_by_find, numbered, places, settle, url,
    webdav,
};
use super::{Group, assert_has, outcome};
use crate::support::{Client, eventually};

#[test]
#[ignore = "needs nginx"]
fn store_that_does_not_fit_its_pool_is_refused_with_the_next_step() {
    let group = Group::new();
    let (stores, proxy) = founded(&group, 2, "", BY_PATH);
    fs::write(group.path("two-lines"), "a:b\nc:d\n").unwrap();
    let with_values = |options| {
        let store = webdav(&group, 3, options);
        let _ = fs::remove_dir_all(group.path("s3.state"));
        let _ = fs::remove_dir_all(data(&group, 3).join("ringway-marker"));
        fs::write(data(&group, 3).join("old"), "old").unwrap();
        store
    };
    for (options, expected_code, cause) in [
        ("", 5, "only a founder may bring values"),
        ("--founders s1,s2,s3", 5, "only a founder may bring values"),
        ("--pool other --founders s3", 5, "lists no name that begins with a dot"),
        ("--key /{id}/**", 5, "the pool has the key /{key...} (WebDAV without dot names)"),
        ("--store s3", 2, "needs --credentials"),
        ("--credentials two-lines", 2, "must have one line"),
        ("--evict-after 1m", 2, "cannot be used with"),
    ] {
        let (code, log) = outcome(&group, with_values(options));
        assert_has(&log, cause);
        assert_eq!(code, expected_code, "{options}");
    }
    assert_has(&outcome(&group, listed_by_find(&group, 3, "")).1, "this store has /{key...} (a command)");
    let mut shared = webdav(&group, 4, &format!("--serve {}", stores[0].port));
    shared.command.clear();
    assert_has(&outcome(&group, shared).1, "is s1 of the pool `blobs`");
    assert_has(
        &outcome(&group, group.companion(5, "blobs")).1,
        "runs with --store, and so must this backend",
    );
    proxy.wait_for_list("s1 s2");

    let client = Client::new();
    let companion = format!("http://{}", proxy.map()["nodes"][0]["data"].as_str().unwrap());
    let token = [("Ringway-Token", "00000000000000000000000000000000")];
    assert_eq!(client.send("POST", &format!("{companion}/ringway-marker"), &token, b"\x01\x01").status, 403);
    assert_eq!(client.send("DELETE", &url(&proxy, "ringway-marker/.id"), &[], b"").status, 403);
}

#[test]
#[ignore = "needs nginx"]
fn directory_above_the_keys_gets_501_at_every_owner_and_no_store_is_blamed() {
    let group = Group::new();
    let client = Client::new();
    let (mut stores, proxy) = founded(&group, 3, "", BY_PATH);
    fill(&proxy, &Vec::from_iter((0..20).map(|number| format!("directory-{number}/value"))));
    for method in ["DELETE", "PROPFIND"] {
        let status = |path: &str| client.send(method, &url(&proxy, path), &[("Depth", "1")], b"").status;
        for number in 0..20 {
            assert_eq!(status(&format!("directory-{number}")), 501, "{method} {number}");
        }
        assert_eq!(status("missing"), 404, "{method}");
    }
    let metrics = client.get(&format!("{}/metrics", proxy.admin)).text();
    let expected = metrics.lines().filter(|line| line.starts_with("ringway_requests_expected_errors_total"));
    assert_eq!(expected.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>(), 40);
    proxy.operate("status");

    // The stopped store has some of these directories, and the owners of their names have not.
    stores[2].stop();
    proxy.wait_for_list("s1 s2 s3:left");
    let companion = format!("http://{}", proxy.map()["nodes"][0]["data"].as_str().unwrap());
    let only_there = places(&group).into_iter().filter(|it| it.1 == [3]);
    std::thread::scope(|scope| {
        for (path, _) in only_there {
            let directory = format!("{companion}/{}", path.trim_end_matches("/value"));
            scope.spawn(move || assert_eq!(Client::new().send("DELETE", &directory, &[], b"").status, 503));
        }
    });
}

#[test]
#[ignore = "needs nginx"]
fn client_without_rights_cannot_tell_a_directory_from_a_missing_name() {
    let group = Group::new();
    let client = Client::new();
    fs::write(group.path("credentials"), "mover:secret\n").unwrap();
    fs::write(group.path("users"), "mover:{PLAIN}secret\n").unwrap();
    let mut store = webdav(&group, 1, "--founders s1 --credentials credentials");
    let guard = format!("auth_basic store; auth_basic_user_file {};", group.path("users").display());
    configure(&group, 1, "root data;", &format!("root data; {guard}"));
    store.start(&group);
    let proxy = group.proxy("p1", BY_PATH);
    proxy.wait_for_list("s1");
    settle(&proxy);
    let credentials = [("Authorization", "Basic bW92ZXI6c2VjcmV0")];
    assert_eq!(client.send("PUT", &url(&proxy, "directory/value"), &credentials, b"v").status, 201);
    for method in ["DELETE", "PROPFIND"] {
        let [existing, missing] = ["directory", "missing"].map(|path| {
            let response = client.send(method, &url(&proxy, path), &[], b"");
            (response.status, response.text())
        });
        assert_eq!(existing, missing, "{method}");
        assert_eq!(client.send(method, &url(&proxy, "directory"), &credentials, b"").status, 501, "{method}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn emptied_store_serves_nothing_and_returns_only_evicted_and_empty() {
    let group = Group::new();
    let client = Client::new();
    let (mut stores, proxy) = founded(&group, 2, "", BY_PATH);
    fill(&proxy, &numbered(20));
    let at = |number| Vec::from_iter(places(&group).into_iter().filter(|it| it.1 == [number]).map(|it| it.0));
    let (kept, lost) = (at(1), at(2));
    let disk = group.path("disk");
    fs::rename(data(&group, 2), &disk).unwrap();
    fs::create_dir(data(&group, 2)).unwrap();
    proxy.wait_for_status("s2 does not serve: the store has no marker");
    assert_eq!(client.get(&url(&proxy, &lost[0])).status, 503);
    stores[1].stop();
    for options in ["", "--dir other.state"] {
        assert_has(
            &outcome(&group, webdav(&group, 2, options)).1,
            "is not the one that has the values of s2",
        );
    }

    proxy.wait_for_list("s1 s2:left");
    proxy.operate("evict s2 --wait");
    assert_eq!(client.get(&url(&proxy, &lost[0])).status, 404);
    proxy.operate("activate s2");
    fs::rename(&disk, data(&group, 2)).unwrap();
    assert_has(&outcome(&group, webdav(&group, 2, "--dir other.state")).1, "so they are outdated");
    lost.iter().for_each(|path| fs::remove_file(data(&group, 2).join(path)).unwrap());
    let mut second = webdav(&group, 2, "--dir other.state");
    second.start(&group);
    proxy.wait_for_list("s1 s2");
    settle(&proxy);
    assert_served(&proxy, &kept);
}

#[test]
#[ignore = "needs nginx"]
fn former_owner_keeps_the_last_copies_of_an_evicted_stores_values() {
    let group = Group::new();
    let (mut stores, proxy) = founded(&group, 1, "--delete-after 1h", BY_PATH);
    fill(&proxy, &numbered(20));
    let mut second = webdav(&group, 2, "");
    second.start(&group);
    eventually("the second store owns its partitions", || {
        let view = Client::new().get(&format!("{}/v1/stores", proxy.admin)).json();
        (view["stores"][1]["partitions"].as_u64()? > 0 && view["stores"][0]["partitions_to_move"] == 0)
            .then_some(())
    });
    second.stop();
    // A source deletes nothing while its target is down.
    let both = Vec::from_iter(places(&group).into_iter().filter(|it| it.1 == [1, 2]).map(|it| it.0));
    assert!(!both.is_empty());
    proxy.wait_for_list("s1 s2:left");
    proxy.operate("evict s2 --wait");
    for path in both {
        assert_eq!(Client::new().get(&url(&proxy, &path)).status, 404);
        assert_eq!(
            fs::read_to_string(data(&group, 1).join("ringway-marker/evicted").join(&path)).unwrap(),
            path
        );
    }
    let mut third = webdav(&group, 3, "");
    third.start(&group);
    proxy.wait_for_list("s1 s3");
    stores[0].stop();
    let mut first = stores.remove(0).with("--delete-after 0s");
    first.start(&group);
    proxy.wait_for_list("s1 s3");
    proxy.operate("drain s1");
    proxy.wait_for_status("first save /ringway-marker/evicted");
}

#[test]
#[ignore = "needs nginx"]
fn companion_without_its_directory_serves_its_values_again() {
    let group = Group::new();
    let (mut stores, proxy) = founded(&group, 2, "", BY_PATH);
    let paths = numbered(20);
    fill(&proxy, &paths);
    stores[1].stop();
    fs::remove_dir_all(group.path("s2.state")).unwrap();
    stores[1].start(&group);
    proxy.wait_for_list("s1 s2");
    settle(&proxy);
    assert_served(&proxy, &paths);
    assert!(group.path("s2.state/store-ledger").exists());
}

#[test]
#[ignore = "needs nginx"]
fn target_that_refuses_or_alters_copies_pauses_the_move_and_nothing_is_deleted() {
    for (directives, cause) in [
        ("location /value { return 507; }", "at s2: the store is full"),
        ("location /value { limit_except GET { deny all; } }", "at s2: the store refuses the credentials"),
        ("location /value { sub_filter_types *; sub_filter value VALUE; }", "at s2: "),
    ] {
        let group = Group::new();
        let (_stores, proxy) = founded(&group, 1, "", BY_PATH);
        let paths = numbered(20);
        fill(&proxy, &paths);
        let mut second = webdav(&group, 2, "");
        configure(&group, 2, "root data;", &format!("root data; {directives}"));
        second.start(&group);
        assert_has(&proxy.wait_for_status(cause), "a move of s1 waits");
        assert_served(&proxy, &paths);
        assert!(paths.iter().all(|path| places(&group)[path].contains(&1)), "{directives}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn store_that_cannot_leave_fails_its_companion_and_is_named() {
    let group = Group::new();
    let (mut stores, proxy) = founded(&group, 2, "--leave --leave-timeout 1s", BY_PATH);
    proxy.operate("pause");
    eventually("the pause has spread", || {
        Client::new().get(&format!("{}/v1/stores", proxy.admin)).json()["is_paused"].as_bool()?.then_some(())
    });
    let process = stores[1].process.as_mut().unwrap();
    process.signal("TERM");
    assert_eq!(process.wait().code(), Some(1));
    process.log_with("--leave-timeout has passed");
    proxy.wait_for_status("s2 has stopped before it was empty");
}
