//! docs/guide/recipes.md, and the files of other proxies.

use std::collections::BTreeSet;

use super::behind_a_proxy::{open_websocket, tour_server};
use super::{Site, assert_refused, block, echoing, replaced, with_servers};
use crate::support::raw;

#[test]
fn members_of_a_room_meet_at_one_server() {
    let servers = ["r1", "r2", "r3"].map(tour_server);
    let site = Site::start(&with_servers(&block("guide/recipes.md#WebSocket rooms", "yaml"), 8000, &servers));
    let meeting_place = |number| {
        let server = open_websocket(&site.proxy.url, &format!("/rooms/Alto{number}/ws"));
        assert_eq!(site.server_of(&format!("/rooms/alto{number}/score"), &[]), server);
        assert_eq!(site.server_of(&format!("/?room=ALTO{number}"), &[]), server);
        server
    };
    assert_eq!((0..30).map(meeting_place).collect::<BTreeSet<_>>().len(), 3);
    assert_eq!(site.get("/style.css", &[]).status, 200);
}

#[test]
fn each_url_has_one_cache_and_the_origin_serves_without_caches() {
    let (caches, origin) = (["c1", "c2", "c3"].map(echoing), echoing("origin"));
    let file = with_servers(&block("guide/recipes.md#Sharded HTTP caches", "yaml"), 6081, &caches);
    let site = Site::start(&replaced(&file, &[("10.0.2.1:8000", &origin.address.to_string())]));
    let cache_of = |number| {
        let target = format!("/pictures/{number}.jpg?w=80");
        let cache = site.server_of(&target, &[]);
        let purge = format!("PURGE {target} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
        assert!(raw(&site.proxy.url, purge.as_bytes()).contains(&format!("\r\n\r\n{cache}\n")));
        cache
    };
    assert_eq!((0..40).map(cache_of).collect::<BTreeSet<_>>(), ["c1", "c2", "c3"].map(String::from).into());
    drop(caches);
    assert_eq!(site.server_of("/pictures/1.jpg", &[]), "origin");
}

#[test]
fn check_recognises_the_files_of_other_proxies_and_names_a_page() {
    let envoy = "admin: {}\nstatic_resources:\n  listeners: []\n".to_owned();
    let traefik = "http:\n  routers:\n    web: { service: web }\n".to_owned();
    let ours = ["nginx", "HAProxy", "Caddy"]
        .map(|name| (name, block("guide/behind-a-proxy.md", &name.to_lowercase())));
    for (name, file) in ours.into_iter().chain([("Envoy", envoy), ("Traefik", traefik)]) {
        for file in [file.clone(), format!("\u{feff}{}", file.replace('\n', "\r\n"))] {
            assert_refused(&file, &format!("this is a configuration file of {name}"));
            assert_refused(&file, "docs/guide/migrating.md");
        }
    }
}
