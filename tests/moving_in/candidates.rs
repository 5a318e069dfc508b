//! docs/guide/health-checks.md, "Failover order and backup pools", also for sticky cookies.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ringway_choice::outlier::SPARED_AFTER;

use super::{Site, echoing, name_in};
use crate::support::plain::{Server, list, ok};
use crate::support::{Answer, Client, eventually, free_port, now};

type Log = Arc<Mutex<Vec<&'static str>>>;

/// A server that responds to `/broken` with 503, and writes its name into the log for each such request.
fn half_broken(name: &'static str, log: &Log) -> Server {
    let log = Arc::clone(log);
    let respond = move |request: &str| {
        if !request.contains("/broken") {
            return ok(name, "Cache-Control: public, max-age=9\r\n");
        }
        log.lock().unwrap().push(name);
        format!("HTTP/1.1 503 No\r\ncontent-length: {}\r\n\r\n{name}", name.len())
    };
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

fn cookie_of(answer: &Answer) -> String {
    answer.header("set-cookie").split(';').next().unwrap().to_owned()
}

#[test]
fn read_tries_every_server_once_and_then_the_backup_while_a_write_stays_with_its_owner() {
    let log = Log::default();
    let (servers, spare) = (["a", "b", "c"].map(|name| half_broken(name, &log)), echoing("spare"));
    let site = Site::in_front_of(
        &servers,
        &format!(
            "cluster: {{ replicas: 1 }}\nupstream: {{ retries: 2 }}\npools: {{ spare: ['{}'] }}\n\
             routes: [{{ key: {{ query: k }}, retry_on: [503], backup: spare, errors_expected: true }}]",
            spare.address
        ),
    );
    let asked = || std::mem::take(&mut *log.lock().unwrap());
    assert_eq!(site.server_of("/broken?k=1", &[]), "spare");
    let mut names = asked();
    let owner = names[0];
    names.sort_unstable();
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(site.client.put(&format!("{}/broken?k=1", site.proxy.url), b"value").text(), owner);
    assert_eq!(asked().into_iter().collect::<BTreeSet<_>>(), [owner].into());
}

#[test]
fn client_gets_the_last_response_if_the_backup_is_dead() {
    let servers = [half_broken("a", &Log::default())];
    let lines = format!(
        "pools: {{ spare: ['127.0.0.1:{}'] }}\nroutes: [{{ key: {{ host: true }}, retry_on: [503], backup: spare }}]",
        free_port()
    );
    let answer = Site::in_front_of(&servers, &lines).get("/broken", &[]);
    assert_eq!((answer.status, answer.text().as_str()), (503, "a"));
}

#[test]
fn errors_of_its_server_end_no_session() {
    let log = Log::default();
    let servers = ["a", "b", "c"].map(|name| half_broken(name, &log));
    let site = Site::in_front_of(
        &servers,
        "outlier: { failures: 1 }\nroutes: [{ key: { sticky_cookie: visit }, retry_on: [503], busy: { above: 1.25 } }]",
    );
    let first = site.get("/", &[]);
    let cookie = cookie_of(&first);
    for path in ["/broken"; 30].into_iter().chain(["/"]) {
        let answer = site.get(path, &[("Cookie", &cookie)]);
        assert!(answer.text() == first.text() && !answer.headers.contains_key("set-cookie"));
    }
    assert!(!site.get("/broken", &[]).headers.contains_key("set-cookie"));
}

#[test]
fn session_keeps_one_server_in_the_backup() {
    let spares = ["x", "y", "z"].map(echoing);
    let site = Site::start(&format!(
        "pools:\n  own: ['127.0.0.1:{}']\n  spare:\n   list:\n{}\
         routes: [{{ key: {{ sticky_cookie: visit }}, pool: own, backup: spare }}]\n",
        free_port(),
        list(&spares.each_ref())
    ));
    let server_of_user = |_| {
        let first = site.get("/", &[]);
        (0..5).for_each(|_| {
            assert_eq!(site.server_of("/", &[("Cookie", &cookie_of(&first))]), name_in(&first))
        });
        name_in(&first)
    };
    assert_eq!((0..50).map(server_of_user).collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn cookies_of_two_pools_do_not_replace_each_other_and_have_their_attributes() {
    let [shop, blog] = ["shop", "blog"].map(|name| half_broken(name, &Log::default()));
    let site = Site::start(&format!(
        "pools: {{ shop: ['{}'], blog: ['{}'] }}\nroutes:\n  - {{ match: {{ path: '/shop/**' }}, pool: shop, key: \
         {{ sticky_cookie: {{ name: visit, path: /shop, same_site: none, partitioned: true, private: true }} }} }}\n  \
         - {{ pool: blog, key: {{ sticky_cookie: visit }} }}\n",
        shop.address, blog.address
    ));
    let [of_shop, of_blog] = ["/shop/", "/"].map(|path| site.get(path, &[]));
    assert!(cookie_of(&of_shop).starts_with("visit-shop=") && cookie_of(&of_blog).starts_with("visit-blog="));
    assert!(
        of_shop.header("set-cookie").ends_with("; Path=/shop; HttpOnly; SameSite=None; Secure; Partitioned")
    );
    assert_eq!(
        [&of_shop, &of_blog].map(|it| it.header("cache-control")),
        ["private, max-age=9", "public, max-age=9"]
    );
    let both = format!("{}; {}", cookie_of(&of_shop), cookie_of(&of_blog));
    assert!(
        ["/shop/", "/"]
            .iter()
            .all(|path| !site.get(path, &[("Cookie", &both)]).headers.contains_key("set-cookie"))
    );
}

/// A server that breaks the connection for each path with `/cut`.
fn cutting(name: &'static str) -> Server {
    let respond = move |request: &str| {
        if request.contains("/cut") { "no HTTP\r\n\r\n".to_owned() } else { ok(name, "") }
    };
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

#[test]
fn page_without_a_response_ends_no_session_of_a_server_that_responds() {
    // Only checks that need a response can tell many broken pages from a broken server.
    for (health, pages) in [("", 1), ("  health: { path: /healthz, timeout: 30s }\n", 5)] {
        let servers = ["a", "b", "c"].map(cutting);
        let site =
            Site::in_front_of(&servers, &format!("{health}routes: [{{ key: {{ sticky_cookie: visit }} }}]"));
        let users: Vec<_> = (0..15).map(|_| site.get("/", &[])).collect();
        let (mut numbers, start) = (0.., now());
        eventually("the servers have failed for longer than the proxy waits", || {
            for (user, number) in users.iter().zip(&mut numbers) {
                site.get(&format!("/cut{}", number % pages), &[("Cookie", &cookie_of(user))]);
            }
            (start.elapsed() > SPARED_AFTER * 5 / 4).then_some(())
        });
        users
            .iter()
            .for_each(|user| assert_eq!(site.server_of("/", &[("Cookie", &cookie_of(user))]), user.text()));
    }
}

#[test]
fn session_leaves_a_server_that_responds_to_nothing() {
    let (log, is_broken) = (Log::default(), Arc::new(AtomicBool::new(false)));
    let breaks = Arc::clone(&is_broken);
    let respond =
        move |_: &str| if breaks.load(Ordering::SeqCst) { "no HTTP\r\n\r\n".to_owned() } else { ok("a", "") };
    let servers =
        [Server::answering("a", ([127, 0, 0, 1], 0).into(), Arc::new(respond)), half_broken("b", &log)];
    let site = Site::in_front_of(&servers, "routes: [{ key: { sticky_cookie: visit } }]");
    let cookie =
        cookie_of(&std::iter::repeat_with(|| site.get("/", &[])).find(|it| it.text() == "a").unwrap());
    is_broken.store(true, Ordering::SeqCst);
    let served = |path| Some(site.get(path, &[("Cookie", &cookie)])).filter(|answer| answer.text() == "b");
    assert!(!eventually("the one page is served", || served("/")).0.headers.contains_key("set-cookie"));
    assert_ne!(cookie_of(&eventually("a second page is served", || served("/other")).0), cookie);
}

#[test]
fn drained_server_keeps_its_sessions_while_new_users_get_the_backup() {
    let ([drained, other], spare) = (["a", "b"].map(echoing), echoing("spare"));
    let site = Site::start(&format!(
        "backends:\n  list:\n{}pools: {{ spare: ['{}'] }}\nroutes: [{{ key: {{ sticky_cookie: visit }}, backup: spare }}]\n",
        list(&[&drained, &other]),
        spare.address
    ));
    let cookie =
        cookie_of(&std::iter::repeat_with(|| site.get("/", &[])).find(|it| name_in(it) == "a").unwrap());
    site.edit(
        &format!("\"{}\"", drained.address),
        &format!("{{ address: '{}', drain: true }}", drained.address),
    );
    drop(other);
    site.wait_until_down("b");
    eventually("new users get the backup", || (site.server_of("/", &[]) == "spare").then_some(()));
    assert_eq!(site.server_of("/", &[("Cookie", &cookie)]), "a");
}

#[test]
fn users_of_different_workers_get_different_keys() {
    let servers = [echoing("a")];
    let site =
        Site::in_front_of(&servers, "edge: { workers: 4 }\nroutes: [{ key: { sticky_cookie: visit } }]");
    assert_eq!(
        (0..60).map(|_| cookie_of(&Client::new().get(&site.proxy.url))).collect::<BTreeSet<_>>().len(),
        60
    );
}
