//! Stores and caches keep their keys through joins, drains and restarts.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::{Companion, Group, Proxy, assert_has, example, words};
use crate::support::{Client, Finally, Process, eventually, ringway};

const STORE: &str =
    "pools: { blobs: { gossip: GROUP, replicas: 1, misses: {}, upstream: { total_timeout: 2m } } }
routes: [{ match: { path: '/kv/{key}' }, key: { path: key }, pool: blobs }]";
/// Keys that are written once, and that no client asks for until the end.
const COLD_KEYS: usize = 200;

fn store(group: &Group, number: usize, proxies: &[Proxy]) -> Companion {
    let mut companion = group.companion(number, "blobs");
    let (program, Companion { name, port, .. }) = (example("own-store/store.py"), &companion);
    companion.command = words(&format!("python3 {program} {name} {port} {name}.values"));
    companion.command.extend(proxies.iter().map(|proxy| proxy.admin.clone()));
    companion
}

/// The store of each cold key.
fn places(group: &Group) -> BTreeMap<String, Vec<usize>> {
    let mut places: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for number in 1..=4 {
        let files = fs::read_dir(group.path(&format!("s{number}.values"))).into_iter().flatten().flatten();
        let keys = files.filter_map(|file| Some(file.file_name().to_str()?.strip_prefix('k')?.to_owned()));
        keys.for_each(|key| places.entry(key).or_default().push(number));
    }
    places
}

/// Waits until both proxies have this list, and each key is at its owner alone. Returns the digest of their maps.
fn settle(group: &Group, proxies: &[Proxy; 2], list: &str) -> String {
    let [digest, of_other] = proxies.each_ref().map(|proxy| proxy.wait_for_list(list));
    assert_eq!(digest, of_other);
    eventually("each key is at its owner", || {
        let (keys, places): (Vec<_>, Vec<_>) = places(group).into_iter().unzip();
        let url = format!("{}/v1/explain", proxies[0].admin);
        let owners = Client::new()
            .send("POST", &url, &[("Content-Type", "text/plain")], keys.join("\n").as_bytes())
            .json();
        let is_at_owner = |(place, owner): (&Vec<usize>, &Value)| {
            place.len() == 1 && owner["owners"][0]["id"] == format!("s{}", place[0])
        };
        places.iter().zip(owners.as_array()?).all(is_at_owner).then_some(())
    });
    digest
}

/// Starts an audited load with keys of its own.
fn audit(group: &Group, proxy: &Proxy) -> Process {
    let name = format!("load-{}", proxy.name);
    let load = format!(
        "load --target {}/kv/{name}-{{key}} --audit --rate 40 --keys 40 --delete-ratio 0.1 --duration 30m --json {name}.json",
        proxy.url
    );
    let mut command = ringway();
    command.current_dir(group.dir.path()).args(words(&load));
    let process = Process::start_without_ready_file(command, group.dir.path(), &name, &[]);
    eventually("the load writes", || places(group).keys().any(|key| key.starts_with(&name)).then_some(()));
    process
}

#[test]
#[ignore = "needs Python"]
fn example_store_loses_no_key_in_a_join_a_drain_restarts_and_kills() {
    let (group, client) = (Group::new(), Client::new());
    let mut proxies = [group.proxy("p1", STORE), group.proxy("p2", STORE)];
    let mut stores: Vec<_> = (1..=4).map(|number| store(&group, number, &proxies)).collect();
    stores[..3].iter_mut().for_each(|store| store.start(&group));
    proxies.iter().for_each(|proxy| _ = proxy.wait_for_list("s1 s2 s3"));
    let cold = |proxy: &Proxy, number: usize| format!("{}/kv/cold-{number}", proxy.url);
    for number in 0..COLD_KEYS {
        assert_eq!(client.put(&cold(&proxies[0], number), number.to_string().as_bytes()).status, 200);
    }
    let mut loads = proxies.each_ref().map(|proxy| audit(&group, proxy));

    stores[3].start(&group);
    settle(&group, &proxies, "s1 s2 s3 s4");
    assert_has(&proxies[1].operate("drain s3 --wait"), "s3 is drained");
    settle(&group, &proxies, "s1 s2 s3:leaving s4");
    stores.remove(2).stop();
    let digest = settle(&group, &proxies, "s1 s2 s4");
    let cold_places =
        || places(&group).into_iter().filter(|(key, _)| key.starts_with("cold")).collect::<Vec<_>>();
    let before = cold_places();

    for store in &mut stores {
        store.stop();
        let list = "s1 s2 s4".replace(&store.name, &format!("{}:left", store.name));
        assert_eq!(proxies[0].wait_for_list(&list), digest);
        let (key, _) = before.iter().find(|(_, place)| format!("s{}", place[0]) == store.name).unwrap();
        assert_eq!(client.put(&format!("{}/kv/{key}", proxies[0].url), b"astray").status, 503);
        store.start(&group);
        assert_eq!(settle(&group, &proxies, "s1 s2 s4"), digest);
    }
    for store in &mut stores[..2] {
        store.kill();
        store.start(&group);
    }
    stores.iter_mut().for_each(Companion::kill);
    proxies.iter_mut().for_each(|proxy| proxy.process.take().unwrap().kill());
    // The first server to return does not get all keys.
    stores[1].start(&group);
    proxies.iter_mut().for_each(|proxy| proxy.start(&group));
    assert_eq!(proxies[0].wait_for_list("s1:dead s2 s4:dead"), digest);
    [0, 2].into_iter().for_each(|at| stores[at].start(&group));
    assert_eq!(settle(&group, &proxies, "s1 s2 s4"), digest);

    assert_eq!(cold_places(), before);
    for number in 0..COLD_KEYS {
        let value = eventually("the key is served", || {
            Some(client.get(&cold(&proxies[1], number))).filter(|it| it.status != 503)
        });
        assert_eq!(value.0.text(), number.to_string());
    }
    for (load, proxy) in loads.iter_mut().zip(&proxies) {
        load.signal("INT");
        load.wait();
        let json = fs::read(group.path(&format!("load-{}.json", proxy.name))).unwrap();
        let result: Value = serde_json::from_slice(&json).unwrap();
        println!(
            "{}: {} requests, {} errors, {} lost",
            proxy.name, result["requests"], result["errors"], result["lost"]
        );
        assert!(result["ok"].as_u64().unwrap() > 100, "{result}");
        assert_eq!(
            ["lost", "stale", "phantom"].map(|kind| result[kind].as_u64()),
            [Some(0); 3],
            "{}",
            result["audit"]
        );
    }
}

#[test]
#[ignore = "needs Python"]
fn store_that_leaves_hands_its_values_over_and_returns_at_its_next_start() {
    let (group, client) = (Group::new(), Client::new());
    let proxies = [group.proxy("p1", STORE), group.proxy("p2", STORE)];
    let mut stores = [1, 2].map(|number| store(&group, number, &proxies).with("--leave"));
    for store in &mut stores {
        store
            .options
            .extend(["--handed-over".to_owned(), format!("test -z \"$(ls {}.values)\"", store.name)]);
        store.start(&group);
    }
    proxies[0].wait_for_list("s1 s2");
    (0..50).for_each(|key| assert_eq!(client.put(&format!("{}/kv/{key}", proxies[0].url), b"1").status, 200));
    let both = settle(&group, &proxies, "s1 s2");
    stores[1].stop();
    assert_eq!(places(&group).into_values().collect::<Vec<_>>(), [[1]; 50]);
    proxies[0].wait_for_list("s1");

    // The last server has nobody to give its keys to.
    stores[0].stop();
    proxies[0].wait_for_list("s1:left");
    stores.iter_mut().for_each(|store| store.start(&group));
    assert_eq!(settle(&group, &proxies, "s1 s2"), both);
    assert_eq!(places(&group).len(), 50);
}

#[test]
#[ignore = "needs Python"]
fn rolling_restart_of_caches_fails_no_request_and_moves_no_key() {
    let group = Group::new();
    let mut caches = [1, 2, 3].map(|number| group.cache(number, "default", "--grace 1h"));
    let proxy =
        group.proxy("p1", "backends: { gossip: GROUP, failover: true }\nroutes: [{ key: { target: true } }]");
    let (digest, is_over) = (proxy.wait_for_list("s1 s2 s3"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _over = Finally(&is_over);
        scope.spawn(|| {
            let client = Client::new();
            for key in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let response = client.get(&format!("{}/{key}", proxy.url));
                assert_eq!(response.status, 200, "{}", response.text());
                crate::support::pause();
            }
        });
        for cache in &mut caches {
            cache.process.as_ref().unwrap().signal("TERM");
            let list = "s1 s2 s3".replace(&cache.name, &format!("{}:left", cache.name));
            assert_eq!(proxy.wait_for_list(&list), digest);
            proxy
                .wait_for_status(&format!("{} has stopped, and other backends get its requests", cache.name));
            // The second signal ends the grace time.
            cache.stop();
            cache.start(&group);
            assert_eq!(proxy.wait_for_list("s1 s2 s3"), digest);
        }
    });
}

#[test]
#[ignore = "needs Python"]
fn restarted_proxy_finds_the_values_of_stores_that_hand_nothing_over() {
    let (group, client) = (Group::new(), Client::new());
    let mut proxy = group.proxy("p1", STORE);
    // These stores ask a proxy that does not run.
    let mut stores: Vec<_> = (1..=4).map(|number| store(&group, number, &[Proxy::new("absent")])).collect();
    stores[0].start(&group);
    proxy.wait_for_list("s1");
    let urls: Vec<_> = (0..30).map(|key| format!("{}/kv/{key}", proxy.url)).collect();
    urls.iter().for_each(|url| assert_eq!(client.put(url, b"1").status, 200));
    proxy.process.take().unwrap().stop();
    stores[1..].iter_mut().for_each(|store| store.start(&group));
    proxy.start(&group);
    proxy.wait_for_list("s1 s2 s3 s4");
    urls.iter().for_each(|url| assert_eq!(Client::new().get(url).text(), "1"));
}

#[test]
#[ignore = "needs Python"]
fn example_store_keeps_no_partial_value_and_hands_nothing_over_once_evicted() {
    let group = Group::new();
    let proxies = [group.proxy("p1", STORE)];
    let [mut first, mut second] = [1, 2].map(|number| store(&group, number, &proxies));
    first.start(&group);
    second.start(&group);
    for rest in ["Content-Length: 9\r\n\r\nhalf", "Transfer-Encoding: chunked\r\n\r\n"] {
        let mut stream = TcpStream::connect(("127.0.0.1", first.port)).unwrap();
        write!(stream, "PUT /kv/partial HTTP/1.1\r\n{rest}").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 4"), "{rest}: {response}");
    }
    second.stop();
    proxies[0].wait_for_list("s1 s2:left");
    proxies[0].operate("evict s2 --wait");
    fs::write(group.path("s2.values/kdeleted"), "outdated").unwrap();
    second.spawn(&group).log_with("s2 is not listed");
    assert_eq!(places(&group), BTreeMap::from([("deleted".to_owned(), vec![2])]));
}
