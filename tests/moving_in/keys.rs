//! docs/guide/routing-keys.md.

use std::collections::BTreeSet;
use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::{Site, assert_route_refused, block, with_servers};
use crate::support::plain::Server;
use crate::support::{eventually, run, run_ok};

fn three() -> [Server; 3] {
    ["a", "b", "c"].map(Server::start)
}

#[test]
fn one_clock_reaches_one_machine_in_three_places_two_spellings_and_two_ports() {
    let (talk, web) = (
        ["a 8100", "b 8100", "c 8100"].map(Server::start),
        ["a 8101", "b 8101", "c 8101"].map(Server::start),
    );
    let site = Site::start(&with_servers(
        &with_servers(&block("guide/routing-keys.md", "yaml"), 8100, &talk),
        8101,
        &web,
    ));
    let mut machines = BTreeSet::new();
    for number in 0..100 {
        let (upper, lower) = (format!("9C:4F:AA:{number:02X}"), format!("9c:4f:aa:{number:02x}"));
        let talking =
            site.server_of(&format!("/talk?clock={}", lower.replace(':', "%3A")), &[("X-Clock", "")]);
        let machine = talking.strip_suffix(" 8100").unwrap().to_owned();
        assert_eq!(site.server_of("/talk", &[("Clock-Id", &upper)]), talking);
        assert_eq!(site.server_of("/talk", &[("X-Clock", &lower)]), talking);
        assert_eq!(site.server_of("/firmware", &[("Clock-Id", &upper)]), format!("{machine} 8101"));
        machines.insert(machine);
    }
    assert_eq!(machines.len(), 3);

    let [down, _b, _c] = web;
    drop(down);
    let status = |pool| run(&["status", "--pool", pool, "--admin", &site.proxy.admin]).status.success();
    eventually("status names the port that is down", || {
        site.server_of("/firmware", &[("X-Clock", "1")]);
        (!status("web")).then_some(())
    });
    assert!(status("talk"));
}

#[test]
fn joined_values_and_patterns_make_the_keys_that_the_page_says() {
    let servers = three();
    let site = Site::in_front_of(
        &servers,
        r#"routes:
  - { match: { path: /join }, key: { join: [{ query: brand }, { query: clock }], lower: true } }
  - { match: { path: /slow }, key: { query: id, pattern: "^((?:a+)+)b" } }
  - { key: { query: id, pattern: "^user-(\\d+)" } }"#,
    );
    let key = |target: &str| {
        let url = format!("{}{target}", site.proxy.url);
        let text = run_ok(&["explain", "--request", &url, "--admin", &site.proxy.admin]);
        text.lines().find_map(|line| line.strip_prefix("key     ")).unwrap().trim().to_owned()
    };
    let joined = ["ab&clock=c", "a&clock=bc", "a/b&clock=c", "a&clock=b/c", "a%252Fb&clock=c", "AB&clock=C"];
    let joined = joined.map(|query| key(&format!("/join?brand={query}")));
    assert_eq!((joined.iter().collect::<BTreeSet<_>>().len(), &joined[0]), (5, &joined[5]), "{joined:?}");
    assert_eq!(key("/?id=user-77-phone"), "77");
    for target in
        ["/join?brand=a", "/join?brand=a&clock=", "/?id=guest", &format!("/slow?id={}", "a".repeat(16_000))]
    {
        assert_eq!(site.get(target, &[]).reason(), "key_missing");
    }
    assert_eq!(site.get(&format!("/slow?id={}", "a".repeat(17_000)), &[]).reason(), "key_too_long");
}

fn token(claims: &str) -> String {
    format!("eyJhbGciOiJIUzI1NiJ9.{}.c2lnbmVk{}", URL_SAFE_NO_PAD.encode(claims), claims.len())
}

#[test]
fn renewed_token_keeps_its_user_at_one_server_and_is_in_no_log() {
    let servers = three();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let mut site = Site::in_front_of(
        &servers,
        &format!(
            "access_log: {{ to: {} }}\nroutes:\n  - {{ match: {{ path: /any }}, key: {{ token: sub }}, without_key: any }}\n  \
             - {{ key: [{{ header: X-User }}, {{ token: sub }}] }}",
            log.display()
        ),
    );
    let get = |target, authorization: &str| site.get(target, &[("Authorization", authorization)]);
    let server =
        |scheme: &str, claims: &str| super::name_in(&get("/", &format!("{scheme}{}", token(claims))));
    let renewed: BTreeSet<_> =
        (0..30).map(|n| server("Bearer ", &format!(r#"{{"exp":{n},"sub":"ann","jti":"j{n}"}}"#))).collect();
    assert_eq!(renewed, BTreeSet::from([site.server_of("/", &[("X-User", "ann")])]));
    assert!(renewed.contains(&server("bearer  ", r#"{"sub":"ann"}"#)));
    let users: Vec<_> = (0..300).map(|n| server("Bearer ", &format!(r#"{{"sub":"u{n}"}}"#))).collect();
    assert!(["a", "b", "c"].iter().all(|name| users.iter().filter(|server| server == name).count() > 60));
    let other = users.iter().position(|server| !renewed.contains(server)).unwrap();
    let both = [
        ("X-User", "ann"),
        ("Authorization", &format!("Bearer {}", token(&format!(r#"{{"sub":"u{other}"}}"#)))),
    ];
    assert!(renewed.contains(&site.server_of("/", &both)));

    let deep = "[".repeat(5_000);
    for keyless in ["opaque".to_owned(), token("{}"), token(r#"{"sub":[7]}"#), token("no JSON"), token(&deep)]
    {
        let refusal = get("/", &format!("Bearer {keyless}"));
        assert_eq!((refusal.status, refusal.reason().as_str()), (400, "key_missing"));
        assert!(
            refusal.text().contains("the claim `sub` of the bearer token") && !refusal.text().contains("eyJ")
        );
        assert_eq!(get("/any", &format!("Bearer {keyless}")).status, 200);
    }
    let long = token(&format!(r#"{{"sub":"ann","x":"{}"}}"#, "x".repeat(12_000)));
    assert_eq!(
        [get("/any", &format!("Bearer {long}")).status, get("/any", "Bearer eyJ.!!!.x").status],
        [200, 400]
    );
    let metrics = site.client.get(&format!("{}/metrics", site.proxy.admin)).text();
    site.proxy.process.stop();
    let lines = fs::read_to_string(log).unwrap();
    assert!(
        lines.lines().count() > 300 && ![lines, metrics, site.proxy.process.log()].concat().contains("eyJ")
    );
}

#[test]
fn invalid_keys_are_refused_with_their_cause() {
    for (key, words) in [
        (r#"{ query: a, pattern: "a+" }"#, "it has 0 groups"),
        (r#"{ query: a, pattern: "(a)\\1" }"#, "backreferences are not supported"),
        (r#"{ query: a, pattern: "((?:a{100}){100})" }"#, "size limit"),
        ("{ any: [{ query: a }], header: b }", "cannot stand beside `any`"),
        ("{ join: [{ query: a }, { sticky_cookie: b }] }", "cannot be joined"),
        ("{ join: [] }", "join"),
        ("{ join: [{ path: a }] }", "`match` has no `path`"),
    ] {
        assert_route_refused(&format!("key: {key}"), words);
    }
}
